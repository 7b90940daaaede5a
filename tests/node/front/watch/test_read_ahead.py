"""A few gRPC streams may queue several slices of history."""

import pytest

from kvorum.base.protocol import methods
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.output import SWEEP_S
from kvorum.base.wire.grpc.codec import MessageReader
from kvorum.base.wire.http2 import frames
from kvorum.node.front.watch.deliveries import READ_AHEAD_BYTES, READ_AHEAD_STREAMS
from kvorum.node.watch.catchup import SLICE_BYTES
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest, WatchResponse
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.node.watch.assembly import World


def stalled_watch(world: World, *, runs: bool = True, watch_id: int = 0) -> ServerPeer:
    service = world.fronts[0].service
    peer = ServerPeer(streams={methods.WATCH: service.open}, pool=service.deliveries.pool).started(
        {frames.INITIAL_WINDOW_SIZE: 0}
    )
    create = WatchRequest(create_request=WatchCreateRequest(key=b"k", start_revision=1, watch_id=watch_id))
    peer.feed(peer.headers(1, request_fields(methods.WATCH)), data(1, message(create.SerializeToString())))
    if runs:
        world.run()
    return peer


def read_all(world: World, peer: ServerPeer) -> list[WatchResponse]:
    reader = MessageReader(1 << 30, gzip=False)
    while output := peer.feed(frames.window_update(0, 1 << 18), frames.window_update(1, 1 << 18)):
        reader.feed(b"".join(frame.payload for frame in output if frame.kind == frames.DATA))
        world.run()
    return list(map(WatchResponse.FromString, iter(reader.next, None)))


def read_revisions(world: World, peer: ServerPeer) -> list[int]:
    return [event.kv.mod_revision for response in read_all(world, peer) for event in response.events]


@pytest.mark.slow
def test_history_read_ahead_is_bounded_and_loses_no_events() -> None:
    world = World()
    revisions = [world.put(value=bytes(READ_AHEAD_BYTES // 50)) for _ in range(100)]
    world.run()
    *first, last = [stalled_watch(world) for _ in range(READ_AHEAD_STREAMS + 1)]
    assert all(READ_AHEAD_BYTES <= peer.core.queued_bytes < READ_AHEAD_BYTES + 2 * SLICE_BYTES for peer in first)
    assert last.core.queued_bytes < 2 * SLICE_BYTES
    assert read_revisions(world, last) == read_revisions(world, first[0]) == revisions
    world.pass_time(SWEEP_S)
    assert stalled_watch(world).core.queued_bytes >= READ_AHEAD_BYTES, "a drained stream frees its slot"


def test_progress_response_follows_queued_history() -> None:
    world = World()
    revisions = [world.put(value=bytes(READ_AHEAD_BYTES // 50)) for _ in range(45)]
    world.run()
    peer = stalled_watch(world, runs=False)
    for _ in range(4):
        world.step_apply()
        world.step_watch()
        world.step_front()
    assert 0 < peer.core.queued_bytes < 2 * SLICE_BYTES and not peer.core.streams[1].writable
    peer.feed(data(1, message(WatchRequest(progress_request={}).SerializeToString())))
    world.run()
    last = read_all(world, peer)[-1]
    assert (last.watch_id, last.header.revision) == (-1, revisions[-1])


@pytest.mark.parametrize("has_distinct_ids", [False, True])
def test_watchers_that_catch_up_together_stay_within_the_pool(has_distinct_ids, monkeypatch):
    monkeypatch.setattr(shares, "clients", 8 * SLICE_BYTES)
    world = World()
    revisions = [world.put(value=bytes(SLICE_BYTES // 10)) for _ in range(10)]
    world.run()
    peers = [stalled_watch(world, runs=False, watch_id=number * has_distinct_ids) for number in range(40)]
    world.run()
    pieces = [piece for peer in peers for piece in peer.core.streams[1].queue or ()]
    assert SLICE_BYTES <= sum({id(piece): len(piece) for piece in pieces}.values()) <= shares.clients + SLICE_BYTES
    assert read_revisions(world, peers[0]) == revisions
