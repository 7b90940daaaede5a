"""Large replies on real connection cores: which reads wait, and what the other calls of a connection notice."""

from collections.abc import Hashable

import pytest

from kvorum.wire import frames
from kvorum.wire.limits import MIB, ServerLimits
from kvorum.wire.reply_budget import (
    BUDGET_BYTES,
    CEILING_FACTOR,
    CLIENT_BYTES,
    EXEMPT_REPLY_BYTES,
    MAX_WAITING,
    POLL_S,
    SLOTS,
    SLOW_READER_S,
    STALL_S,
    STREAM_BYTES,
    ReplyBudget,
)
from tests.fakes import Clock
from tests.kvorum.wire.peer import ServerPeer, request_fields, reset
from tests.kvorum.wire.serving import Echo

REPLY = memoryview(bytes(2 * CLIENT_BYTES))


def unread_reply(limits: ServerLimits | None = None) -> ServerPeer:
    """A client that has not read the large reply to its call 1."""
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}, streams={"/t.S/Stream": Echo}, limits=limits).started()
    peer.feed(peer.request(1))
    peer.core.begin_reply(1, len(REPLY))
    peer.core.reply_piece(1, REPLY, True)
    peer.taken()
    return peer


def read(peer: ServerPeer, size_bytes: int) -> None:
    peer.feed(frames.window_update(0, size_bytes), frames.window_update(1, size_bytes))


class World:
    def __init__(self) -> None:
        self.clock = Clock()
        self.budget = ReplyBudget(self.clock.call_later, self.clock.time)
        self.started: list[Hashable] = []

    def request(self, client: Hashable, sink: object = None) -> bool:
        def start() -> bool:
            self.started.append(client)
            return True

        return self.budget.add_waiter(client, sink or client, start)

    def unread(self, tenant: str | None = None) -> ServerPeer:
        peer = unread_reply()
        self.budget.track_reply(tenant or peer.core, peer.core, 1)
        return peer

    def fill(self, factor: int = CEILING_FACTOR) -> list[ServerPeer]:
        return [
            self.unread() for _ in range(max(BUDGET_BYTES // CLIENT_BYTES, factor * BUDGET_BYTES // len(REPLY) + 1))
        ]


@pytest.fixture
def world() -> World:
    return World()


def test_clients_take_turns(world: World) -> None:
    for client in "aaabbbc":
        world.request(client)
    assert len(world.started) == SLOTS
    for number in range(7):
        world.budget.release(world.started[number])
    assert world.started == list("abcabab")


def test_a_read_whose_caller_has_gone_takes_no_slot(world: World) -> None:
    world.budget.add_waiter("a", None, lambda: False)
    assert world.budget.acquire("a", None)
    assert not world.budget.acquire("a", None)


def test_the_waiting_reads_of_a_client_are_bounded(world: World) -> None:
    assert sum(world.request("a") for _ in range(MAX_WAITING + 5)) == MAX_WAITING + 1
    assert world.request("b")


def test_a_client_that_stops_reading_delays_only_itself(world: World) -> None:
    peer = world.unread()
    world.request(peer.core)
    world.request("other")
    world.clock.advance(3 * STALL_S)
    assert world.started == ["other"]
    assert peer.taken() == []
    read(peer, CLIENT_BYTES)
    world.clock.advance(POLL_S)
    assert world.started == ["other", peer.core]


def test_stalled_clients_that_fill_the_budget_lose_as_many_replies_as_needed(world: World) -> None:
    first, *others = world.fill()
    world.request("other")
    assert not world.started
    world.clock.advance(2 * STALL_S)
    assert world.started == ["other"]
    assert reset(first.taken(), 1) == frames.ErrorCode.ENHANCE_YOUR_CALM
    assert first.core.queued_bytes == 0
    assert all(peer.core.queued_bytes for peer in others)


def test_slow_clients_keep_their_replies(world: World) -> None:
    peers = world.fill()
    world.request("other")
    for _ in range(4):
        world.clock.advance(STALL_S / 2)
        for peer in peers:
            read(peer, MIB // 2)
    assert not world.started
    peers[0].core.on_connection_lost("gone")
    world.clock.advance(POLL_S)
    assert world.started == ["other"]


def test_a_stalled_connection_does_not_starve_its_tenant(world: World) -> None:
    world.unread("tenant")
    world.request("tenant")
    assert not world.started
    world.clock.advance(2 * STALL_S)
    assert world.started == ["tenant"]


def test_one_reply_above_the_queue_limit_does_not_refuse_other_calls() -> None:
    peer = unread_reply(ServerLimits(queued_bytes=MIB))
    assert peer.feed(peer.request(3)) == []
    peer.core.reply(3, bytes(2 * MIB))
    peer.taken()
    assert reset(peer.feed(peer.request(5)), 5) == frames.ErrorCode.REFUSED_STREAM


def test_streams_get_a_bounded_share_of_a_socket_that_a_reply_fills() -> None:
    peer = unread_reply()
    peer.feed(*(peer.headers(stream_id, request_fields("/t.S/Stream")) for stream_id in (3, 5)))
    peer.core.set_congested(True)
    assert peer.core.streams[3].writable
    peer.core.streams[3].send(bytes(peer.core.limits.high_water_bytes))
    assert not peer.core.streams[5].writable


@pytest.mark.parametrize("tenant", [None, "tenant"])
def test_slow_readers_do_not_block_a_connection_with_nothing_unsent(world: World, tenant: str | None) -> None:
    slow, *_ = [world.unread(tenant)] if tenant else world.fill(1)
    idle = ServerPeer().core
    assert world.budget.has_capacity(tenant or idle, idle, EXEMPT_REPLY_BYTES)
    assert not world.budget.has_capacity(tenant or slow.core, slow.core, EXEMPT_REPLY_BYTES)
    world.request(tenant or slow.core, slow.core)
    world.request(tenant or idle, idle)
    assert not world.started
    world.clock.advance(SLOW_READER_S + 2 * POLL_S)
    world.budget.release(tenant or idle)
    assert world.started == [tenant or idle]


def test_open_streams_count_until_they_end_and_are_not_stalled_without_data(world: World) -> None:
    peer = ServerPeer(streams={"/t.S/Stream": Echo}).started()
    for stream_id in range(1, 2 * CLIENT_BYTES // STREAM_BYTES, 2):
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Stream")))
        world.budget.track_reply("tenant", peer.core, stream_id, STREAM_BYTES)
    world.request("tenant", peer.core)
    world.clock.advance(2 * STALL_S)
    assert not world.started
    peer.core.streams[1].end(0, "")
    world.clock.advance(POLL_S)
    assert world.started == ["tenant"]
