"""Slow clients and request floods: buffering is bounded, and no event is lost."""

import gc

import pytest

from kvorum.base.protocol.watch_replies import CHUNK_BYTES
from kvorum.pb.rpc_pb2 import WatchResponse
from kvorum.server.watch.stream import MAX_PENDING, MAX_PENDING_BYTES
from tests.node.watch.assembly import Client, World


def read_all(world: World, client: Client) -> list[WatchResponse]:
    """Reads until nothing comes any more."""
    replies = client.take()
    while True:
        world.run()
        more = client.take()
        if not more:
            return replies
        replies += more


def by_watch(replies: list[WatchResponse]) -> dict[int, list[int]]:
    revisions: dict[int, list[int]] = {}
    for reply in replies:
        revisions.setdefault(reply.watch_id, []).extend(event.kv.mod_revision for event in reply.events)
    return revisions


@pytest.mark.parametrize("watches", [1, 40, 300])
@pytest.mark.parametrize("value_bytes", [10, 5000])
def test_unread_stream_buffers_at_most_one_delivery_past_high_water_mark(watches: int, value_bytes: int) -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=10_000)
    other = world.fronts[0].open(mark_bytes=1 << 40)
    for _ in range(watches):
        client.create()
    other.create()
    world.run()
    read_all(world, client)
    expected = []
    for _ in range(100):
        expected.append(world.put(value=b"v" * value_bytes))
        world.run()
    one_delivery = max(CHUNK_BYTES, 200 + value_bytes)
    assert client.max_buffered_bytes <= 10_000 + one_delivery
    assert client.largest_send_bytes <= one_delivery
    assert by_watch(other.take()[1:]) == {0: expected}, "the other stream did not wait"
    assert by_watch(read_all(world, client)) == dict.fromkeys(range(watches), expected)
    at = world.put()
    assert by_watch(read_all(world, client)) == {number: [at] for number in range(watches)}
    assert world.registry.watchers == 2 and world.registry.unsynced_count == 0


def slow_catch_up(world: World, streams: int, watches: int) -> list[Client]:
    """Opens streams that fall a few revisions behind, and then accept the catch-up for only some of their watches."""
    front = world.fronts[0]
    clients = [front.open(mark_bytes=10_000) for _ in range(streams)]
    for client in clients:
        for _ in range(watches):
            client.create()
    world.run()
    for client in clients:
        read_all(world, client)
    for _ in range(20):
        world.put(value=b"v" * 1000)
    world.run()
    for client in clients:
        client.take()
    world.run()
    return clients


def test_partly_sent_catch_up_is_buffered_once_for_all_streams_and_not_refetched() -> None:
    world = World()
    clients = slow_catch_up(world, 5, 40)
    front = world.fronts[0]
    assert 19_000 < front.deliveries.retained_bytes < 25_000
    position = front.deliveries_link.outlet.position
    replies = [read_all(world, client) for client in clients]
    assert front.deliveries_link.outlet.position - position < 5 * 40 * 100, "nothing comes twice from watch"
    assert front.deliveries.retained_bytes == 0
    for reply in replies:
        got = by_watch(reply)
        assert len(got) == 40 and all(revisions[-1] == 21 for revisions in got.values())


@pytest.mark.parametrize("release_by", ["cancel", "end", "read"])
def test_buffered_catch_up_is_freed_on_cancel_close_or_read(release_by: str) -> None:
    world = World()
    (client,) = slow_catch_up(world, 1, 40)
    deliveries = world.fronts[0].deliveries
    assert deliveries.retained_bytes
    if release_by == "cancel":
        for watch_id in range(40):
            client.cancel(watch_id)
        read_all(world, client)
    elif release_by == "end":
        assert client.handler is not None
        client.handler.on_cancel(None)
    else:
        read_all(world, client)
    assert deliveries.retained_bytes == 0


def test_catch_up_over_buffer_limit_is_dropped_without_losing_events() -> None:
    world = World()
    world.fronts[0].deliveries.max_retained_bytes = 10_000
    (client,) = slow_catch_up(world, 1, 40)
    assert world.fronts[0].deliveries.retained_bytes == 0
    got = by_watch(read_all(world, client))
    assert all(revisions[-1] == 21 for revisions in got.values())


def test_paused_stream_is_unregistered_from_watch_process() -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=100)
    client.create()
    world.run()
    client.take()
    world.put(value=b"v" * 200)
    world.run()
    assert world.registry.watchers == 0
    position = world.fronts[0].deliveries_link.outlet.position
    for _ in range(50):
        world.put()
        world.run()
    assert world.fronts[0].deliveries_link.outlet.position == position
    assert len(by_watch(read_all(world, client))[0]) == 51


def test_paused_watch_may_be_canceled_and_its_id_used_again() -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=100)
    for _ in range(3):
        client.create()
    world.run()
    client.take()
    world.put(value=b"v" * 200)
    world.run()
    first = client.take()
    client.cancel(1)
    client.create(watch_id=1)
    world.put()
    replies = first + read_all(world, client)
    world.put()
    replies += read_all(world, client)
    assert by_watch(replies)[0] == by_watch(replies)[2] == [2, 3, 4]
    ones = [reply for reply in replies if reply.watch_id == 1]
    controls = [reply for reply in ones if reply.created or reply.canceled]
    assert [(reply.created, reply.canceled) for reply in controls] == [(False, True), (True, False)]
    after = ones[ones.index(controls[1]) + 1 :]
    assert by_watch(after) == {1: [revision for revision in (3, 4) if revision > controls[1].header.revision]}


def test_paused_watch_is_cancelled_if_its_revision_is_compacted() -> None:
    world = World(ring_bytes=0)
    client = world.fronts[0].open(mark_bytes=100)
    client.create(watch_id=3)
    world.run()
    client.take()
    at = world.put(value=b"v" * 200)
    world.run()
    world.put()
    world.compact(world.put())
    replies = read_all(world, client)
    assert [event.kv.mod_revision for reply in replies for event in reply.events] == [at]
    assert (replies[-1].watch_id, replies[-1].canceled, replies[-1].compact_revision) == (3, True, at + 2)


@pytest.mark.parametrize("keys", [1, 3000], ids=["ring", "large"])
def test_C9_paused_watch_survives_compaction_while_its_events_are_in_memory(keys: int) -> None:
    world = World(ring_bytes=10_000)
    names = [b"k%d" % number for number in range(keys)]
    world.txn(*[(name, b"old") for name in names])
    client = world.fronts[0].open(mark_bytes=100)
    client.create(b"k", b"m", prev_kv=True)
    world.run()
    world.put(b"l", b"v" * 200)
    world.run()
    deleted = world.txn(*[(name, None) for name in names])
    world.put(b"other")
    world.compact(last := world.put(b"l"))
    world.run()
    late = world.fronts[0].open()
    late.create(b"k", b"m", prev_kv=True, start_revision=deleted)
    events = [event for reply in read_all(world, client) for event in reply.events][1:]
    assert [(event.kv.mod_revision, event.prev_kv.value) for event in events] == [
        *[(deleted, b"old")] * keys,
        (last, b"v" * 200),
    ]
    assert late.take()[-1].compact_revision == last


def test_W14_compacted_start_revision_is_cancelled_also_on_a_paused_stream() -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=100)
    client.create()
    world.run()
    start = world.put(value=b"v" * 200)
    world.compact(world.put())
    client.create(start_revision=start, watch_id=7)
    assert [reply.compact_revision for reply in read_all(world, client) if reply.watch_id == 7] == [0, start + 1]


def test_C9_watch_on_idle_key_survives_compaction_on_paused_stream() -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=100)
    client.create(b"rests")
    client.create(b"k")
    world.run()
    client.take()
    for _ in range(20):
        world.put(b"other")
    world.run()
    world.compact(world.store.revision)
    world.put(value=b"v" * 200)  # pauses the stream
    world.run()
    read_all(world, client)
    at = world.put(b"rests")
    assert by_watch(read_all(world, client)) == {0: [at]}


def test_stream_closing_during_fan_out_does_not_affect_other_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    clients = [world.fronts[0].open() for _ in range(5)]
    for client in clients:
        for _ in range(1 + clients.index(client) % 2):
            client.create()
    world.run()
    for client in clients:
        client.take()
    for breaking in (clients[2], clients[3]):

        def send_framed(_framed: bytes, _messages: int, breaking: Client = breaking) -> None:
            handler, breaking.handler = breaking.handler, None
            if handler is not None:  # as the wire does when a queue overflows: once
                handler.on_cancel(None)

        monkeypatch.setattr(breaking, "send_framed", send_framed)
    world.put()
    world.run()
    world.put()
    world.run()
    assert [len(client.take()) for client in clients] == [2, 4, 0, 0, 2]
    assert world.registry.watchers == 3


def test_stream_pauses_reading_at_pending_request_limit() -> None:
    world = World()
    client = world.fronts[0].open()
    for number in range(1000):
        if number % 3:
            client.create()
        else:
            client.progress()
    assert not client.reading
    assert len(world.fronts[0].deliveries._pending_markers) == MAX_PENDING
    assert len(client.held) == 1000 - MAX_PENDING
    world.run()
    assert client.reading and not client.held
    assert len([reply for reply in client.take() if reply.created]) == 666


def test_stream_pauses_reading_at_pending_request_bytes_limit() -> None:
    world = World()
    client = world.fronts[0].open()
    for _ in range(10):
        client.create(b"k" * (MAX_PENDING_BYTES // 3))
    assert len(client.held) == 7
    world.run()
    assert len([reply for reply in client.take() if reply.created]) == 10


def test_unwritable_stream_pauses_reading() -> None:
    world = World()
    client = world.fronts[0].open(mark_bytes=100)
    client.create()
    world.run()
    client.take()
    world.put(value=b"v" * 200)
    world.run()
    for _ in range(10):
        client.create()
    assert len(client.held) == 9
    client.take()
    world.run()
    assert len(read_all(world, client)) + len(client.replies) >= 10
    assert client.reading


@pytest.mark.parametrize("mark_bytes", [1 << 20, 100])
def test_closed_watch_streams_leave_no_reference_cycles(mark_bytes: int) -> None:
    world = World(ring_bytes=2000)
    long_lived = world.fronts[0].open(mark_bytes=1 << 40)
    long_lived.create()
    world.run()
    gc.collect()
    gc.disable()
    try:
        for _ in range(20):
            start = world.put()
            client = world.fronts[0].open(mark_bytes=mark_bytes)
            client.create()
            client.create(b"a", b"z", start_revision=start)
            client.create(start_revision=1 << 40)
            client.progress()
            world.run()
            world.put(value=b"v" * 200)
            world.run()
            client.take()
            client.cancel(0)
            world.run()
            assert client.handler is not None
            client.handler.on_cancel(None)
            client.handler = None
            world.run()
        found = gc.collect()
    finally:
        gc.enable()
    assert found == 0
