"""The memory budget for large responses, on real connections: which reads wait, and the effect on other calls."""

from collections.abc import Hashable
from math import inf
from unittest.mock import Mock

import pytest

from kvorum.base.protocol import methods
from kvorum.base.protocol.methods import WATCH
from kvorum.base.protocol.ranges import LINEARIZABLE_PROBE
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.output import FULL_STALL_S, IDLE_SWEEP_S, SHARED_STALL_S, SHORT_SWEEP_S, STALL_S
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.reply_budget import (
    CLIENT_BYTES,
    MAX_WAITING,
    MEDIUM_REPLY_BYTES,
    POLL_S,
    RESERVATION_S,
    SLOTS,
    ReplyBudget,
    reply_shared,
)
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import MIB, ServerLimits
from kvorum.base.wire.peer import Peer, Session
from kvorum.errors import RESPONSE_NOT_READ
from tests.fakes import Clock, Responses, pool_on
from tests.kvorum.base.wire.peer import Output, ServerPeer, request_fields, reset
from tests.kvorum.base.wire.serving import Echo

REPLY_BYTES = 2 * CLIENT_BYTES
STREAM_BYTES = 8 * MIB
POOL_BYTES = 220 * MIB
SHORT_BYTES = 0.775 * POOL_BYTES
"""Here the large responses of small accounts wait."""


def unread_reply(limits: ServerLimits | None = None, piece_bytes: int = REPLY_BYTES) -> ServerPeer:
    """A client that has not read the large response on stream 1."""
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}, streams={"/t.S/Stream": Echo}, limits=limits).started()
    peer.feed(peer.request(1))
    peer.calls[1].begin_reply(REPLY_BYTES)
    for end in range(piece_bytes, REPLY_BYTES + 1, piece_bytes):
        peer.calls[1].reply_piece(memoryview(bytes(piece_bytes)), end == REPLY_BYTES)
    peer.drain()
    return peer


def read(peer: ServerPeer, size_bytes: int) -> None:
    peer.feed(frames.window_update(0, size_bytes), frames.window_update(1, size_bytes))


def on(connection=None):
    """A new call on this connection, or else a JSON call."""
    call = Responses()()
    if connection is not None:
        call.connection, call.peer = connection, connection.peer
    return call


class BudgetHarness:
    def __init__(self) -> None:
        self.clock = Clock()
        self.pool = pool_on(self.clock)
        self.budget = ReplyBudget(self.clock.call_later, self.pool.output)
        self.started: list[Hashable] = []

    def request(self, client: Hashable, connection: object = None, dropped_bytes: float = inf) -> bool:
        def start() -> bool:
            self.started.append(client)
            return True

        connection = connection or (None if isinstance(client, str) else client)
        return self.budget.add_waiter(client, on(connection), start, dropped_bytes)

    def unread(self, tenant: str | None = None) -> ServerPeer:
        peer = unread_reply()
        self.budget.track_reply(tenant or peer.core, peer.core.streams[1], REPLY_BYTES)
        self.measure(peer)
        return peer

    def measure(self, peer: ServerPeer) -> None:
        self.budget.output.track(Output(peer), REPLY_BYTES)
        self.clock.advance(POLL_S)

    def fill(self) -> list[ServerPeer]:
        """Beyond the level at which large responses wait, by less than one of them."""
        return [self.unread() for _ in range(int(SHORT_BYTES) // REPLY_BYTES + 1)]


@pytest.fixture
def harness(monkeypatch) -> BudgetHarness:
    """All connections and calls of the test use its pool."""
    monkeypatch.setattr(shares, "clients", POOL_BYTES)
    harness = BudgetHarness()
    monkeypatch.setattr("tests.kvorum.base.wire.peer.pool_on", lambda: harness.pool)
    monkeypatch.setattr(Responses, "peer", Peer("", session=Session(harness.pool.account)))
    return harness


def test_waiting_large_reads_are_started_round_robin_across_clients(harness: BudgetHarness) -> None:
    for client in "aaabbbc":
        harness.request(client)
    assert len(harness.started) == SLOTS
    for number in range(7):
        harness.budget.release(harness.started[number])
    assert harness.started == list("abcabab")


def test_cancelled_large_read_does_not_occupy_a_slot(harness: BudgetHarness) -> None:
    harness.budget.add_waiter("a", on(), lambda: False)
    assert harness.budget.acquire("a", on())
    assert not harness.budget.acquire("a", on())


@pytest.mark.slow
def test_waiting_large_reads_per_client_are_bounded(harness: BudgetHarness) -> None:
    assert sum(harness.request("a") for _ in range(MAX_WAITING + 5)) == MAX_WAITING + 1
    assert harness.request("b")


@pytest.mark.slow
def test_client_that_stops_reading_delays_only_its_own_large_reads(harness: BudgetHarness) -> None:
    peer = harness.unread()
    harness.request(peer.core)
    harness.request("other")
    harness.clock.advance(3 * STALL_S)
    assert harness.started == ["other"]
    assert peer.drain() == []
    read(peer, CLIENT_BYTES)
    harness.clock.advance(POLL_S)
    assert harness.started == ["other", peer.core]


@pytest.mark.slow
def test_stalled_responses_are_reset_only_as_needed_to_free_the_memory_budget(harness: BudgetHarness) -> None:
    first, *others = harness.fill()
    harness.request("other")
    assert not harness.started
    harness.clock.advance(2 * STALL_S)
    assert harness.started == ["other"]
    assert first.status(first.drain()[-1]) == RESPONSE_NOT_READ
    assert first.core.queued_bytes == 0
    assert harness.pool.ledger.short_bytes > sum(peer.core.queued_bytes for peer in others) > POOL_BYTES / 2


@pytest.mark.slow
def test_full_pool_resets_stalled_clients_quickly_and_spares_a_reader(harness) -> None:
    reader = unread_reply(piece_bytes=MIB)  # so that reading frees memory
    others = [unread_reply() for _ in range(POOL_BYTES // REPLY_BYTES + 1)]
    for peer in (reader, *others):
        harness.measure(peer)
    for _ in range(8):
        read(reader, MIB // 4)
        harness.clock.advance(FULL_STALL_S / 4)
    assert reader.core.queued_bytes and 0 < sum(not peer.core.queued_bytes for peer in others) <= 3


@pytest.mark.slow
def test_slow_but_progressing_clients_keep_their_large_responses(harness: BudgetHarness) -> None:
    peers = harness.fill()
    harness.request("other")
    for _ in range(4):
        harness.clock.advance(STALL_S / 2)
        for peer in peers:
            read(peer, MIB // 2)
    assert not harness.started
    peers[0].core.on_connection_lost("gone")
    harness.clock.advance(SHORT_SWEEP_S + POLL_S)
    assert harness.started == ["other"]


def test_stalled_connection_does_not_starve_other_reads_of_its_tenant(harness: BudgetHarness) -> None:
    harness.unread("tenant")
    harness.unread("tenant")
    harness.request("tenant")
    assert not harness.started
    harness.clock.advance(2 * STALL_S)
    assert harness.started == ["tenant"]


def test_one_response_above_the_queue_limit_does_not_block_other_calls() -> None:
    peer = unread_reply(ServerLimits(queued_bytes=MIB))
    assert peer.feed(peer.request(3)) == []
    peer.calls[3].reply(bytes(2 * MIB))
    peer.drain()
    assert reset(peer.feed(peer.request(5)), 5) == frames.ErrorCode.REFUSED_STREAM


@pytest.mark.parametrize(
    ("path", "request_", "is_served"),
    [
        (methods.KEEP_ALIVE, b"", True),
        (methods.AUTHENTICATE, b"user", True),
        (methods.RANGE, LINEARIZABLE_PROBE, True),
        (methods.RANGE, b"\n\x06health", True),
        (methods.STATUS, b"", True),
        (methods.ALARM, b"", True),
        (methods.ALARM, b"\x08\x01", False),
        (methods.RANGE, b"\n\x05other", False),
    ],
)
def test_unread_responses_refuse_no_renewal_login_or_probe(path: str, request_: bytes, is_served: bool) -> None:
    unary = dict.fromkeys(("/t.S/Echo", path), lambda *_: None)
    peer = ServerPeer(unary=unary, limits=ServerLimits(queued_bytes=MIB)).started()
    peer.feed(peer.request(1), peer.request(3))
    for stream_id in (1, 3):
        peer.calls[stream_id].reply(bytes(2 * MIB))
    peer.drain()
    peer.feed(peer.request(5, request_, path))
    assert (5 in peer.calls) == is_served


def test_streams_get_a_bounded_share_of_a_socket_filled_by_a_large_response() -> None:
    peer = unread_reply()
    peer.feed(*(peer.headers(stream_id, request_fields("/t.S/Stream")) for stream_id in (3, 5)))
    peer.core.set_congested(True)
    assert peer.core.streams[3].writable
    peer.core.streams[3].send(bytes(peer.core.limits.high_water_bytes))
    assert not peer.core.streams[5].writable


@pytest.mark.parametrize("tenant", [None, "tenant"])
def test_slow_readers_do_not_block_reads_on_a_connection_without_unsent_data(
    harness: BudgetHarness, tenant: str | None
) -> None:
    slow, *_ = [harness.unread(tenant)] if tenant else [harness.unread(), harness.unread()]
    idle = ServerPeer().core
    assert harness.budget.has_capacity(tenant or idle, on(idle), MEDIUM_REPLY_BYTES)
    assert not harness.budget.has_capacity(tenant or slow.core, on(slow.core), MEDIUM_REPLY_BYTES)
    harness.request(tenant or slow.core, slow.core)
    harness.request(tenant or idle, idle)
    read(slow, MIB // 4)
    harness.clock.advance(2 * POLL_S)
    harness.budget.release(tenant or idle)
    assert harness.started == [tenant or idle]


def test_waiting_medium_read_starts_at_the_level_that_admits_new_ones(harness: BudgetHarness) -> None:
    harness.budget.output.charge(harness.pool.account, int(SHORT_BYTES) + MIB)
    assert harness.budget.has_capacity("new", on(), MEDIUM_REPLY_BYTES)
    harness.request("large", dropped_bytes=MEDIUM_REPLY_BYTES + 1)
    harness.request("medium", dropped_bytes=MEDIUM_REPLY_BYTES)
    assert harness.started == ["medium"]


def test_waiting_medium_and_large_reads_take_turns(harness: BudgetHarness) -> None:
    for client in "abcd":
        harness.request(client, dropped_bytes=MIB)
    for client in "XY":
        harness.request(client)
    for number in range(4):
        harness.budget.release(harness.started[number])
    assert harness.started == list("abXcYd")


def test_new_medium_reads_of_a_proxy_pass_its_waiting_ones_only_with_ample_capacity(harness: BudgetHarness) -> None:
    proxy, other_proxy = (ServerPeer().started({frames.IS_RELAY: 1}).core for _ in range(2))
    for _ in range(2):
        harness.request("shop", proxy, MIB)
    assert harness.budget.has_capacity("shop", on(proxy), MIB)
    harness.budget.output.charge(harness.pool.account, int(SHORT_BYTES) + MIB)
    assert not harness.budget.has_capacity("shop", on(proxy), MIB)
    assert harness.budget.has_capacity("blog", on(proxy), MIB)
    assert harness.budget.has_capacity("shop", on(other_proxy), MIB)
    harness.budget.release("shop")
    assert harness.budget.has_capacity("shop", on(proxy), MIB)


@pytest.mark.slow
def test_client_that_keeps_up_gets_further_medium_replies_before_one_that_does_not(harness: BudgetHarness) -> None:
    quick, slow = unread_reply(piece_bytes=MIB), harness.unread()
    read(quick, REPLY_BYTES - MIB)
    harness.budget.track_reply(quick.core, quick.core.streams[1], MIB)
    for fill, expected in ((0.5, True), (0.8, False)):
        harness.budget.output.charge(harness.pool.account, int(fill * POOL_BYTES) - harness.pool.ledger.used_bytes)
        assert harness.budget.has_capacity(quick.core, on(quick.core), MIB) == expected
        assert not harness.budget.has_capacity(slow.core, on(slow.core), MIB)


class Lister:
    """A connection whose reads have replies of 1 MiB."""

    def __init__(self, harness: BudgetHarness, client: str, *, is_relay: bool = True) -> None:
        self.harness, self.client, self.stream_id = harness, client, -1
        self.peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started({frames.IS_RELAY: int(is_relay)})
        self.started: list[tuple[int, bool]] = []

    def open(self) -> int:
        self.stream_id += 2
        self.peer.feed(self.peer.request(self.stream_id))
        return self.stream_id

    def defer(self, stream_id: int, size_bytes: float = MIB) -> None:
        def start(has_slot: bool) -> bool:
            self.started.append((stream_id, has_slot))
            return True

        assert self.harness.budget.defer(self.client, self.peer.calls[stream_id], size_bytes, start)

    def wait(self, count: int) -> Lister:
        for _ in range(count):
            self.defer(self.open())
        self.harness.clock.advance(2 * POLL_S)
        return self

    def reply(self, stream_id: int) -> None:
        self.peer.calls[stream_id].reply(bytes(MIB))
        self.harness.budget.track_reply(self.client, self.peer.core.streams[stream_id], MIB)
        self.peer.drain()
        self.harness.budget.output.track(Output(self.peer), REPLY_BYTES)

    def read(self, stream_id: int) -> None:
        self.peer.feed(frames.window_update(0, 2 * MIB), frames.window_update(stream_id, 2 * MIB))
        while self.peer.core.has_more_output:
            self.peer.core.refill_output()
            self.peer.drain()


@pytest.mark.parametrize("is_relay", [False, True])
@pytest.mark.parametrize("outcome", ["read", "small", "error", "reset", "disconnect"])
def test_medium_reads_start_together_and_every_outcome_frees_their_reservations(harness, outcome, is_relay) -> None:
    lister = Lister(harness, "shop", is_relay=is_relay).wait(60)
    assert lister.started == [(stream_id, False) for stream_id in range(1, 2 * CLIENT_BYTES // MIB, 2)]
    for stream_id, _ in lister.started:  # it grows meanwhile
        if outcome == "read":
            assert harness.budget.may_send("shop", lister.peer.core.streams[stream_id], MIB)
            lister.reply(stream_id)
            lister.read(stream_id)
        elif outcome == "small":
            lister.peer.calls[stream_id].reply(b"")
        elif outcome == "error":
            lister.peer.calls[stream_id].fail(2, "failed")
        elif outcome == "reset":
            lister.peer.feed(frames.rst_stream(stream_id, frames.ErrorCode.CANCEL))
        else:
            lister.peer.core.on_connection_lost("closed")
        harness.clock.advance(POLL_S)
    assert len(lister.started) == 60 and 60 * POLL_S < RESERVATION_S  # so none has lapsed
    harness.clock.advance(IDLE_SWEEP_S)
    assert (harness.budget._unsent, harness.budget._reserved_bytes, harness.pool.usage()["responses"]) == ({}, 0, 0)


@pytest.mark.slow
def test_reads_that_are_stuck_with_reservations_delay_other_clients_only_briefly(harness: BudgetHarness) -> None:
    stuck = [Lister(harness, f"stuck {number}").wait(100) for number in range(10)]
    assert sum(len(lister.started) for lister in stuck) * MIB <= POOL_BYTES / 2
    assert harness.budget.has_capacity("other", on(ServerPeer().core), MEDIUM_REPLY_BYTES)
    other = Lister(harness, "other").wait(1)
    harness.clock.advance(2 * RESERVATION_S)
    assert other.started


def test_long_queue_of_reads_that_wait_again_when_they_start_is_served_without_recursion(harness) -> None:
    lister = Lister(harness, "shop")
    stream_ids = [lister.open() for _ in range(500)]
    harness.budget.output.charge(harness.pool.account, POOL_BYTES)
    for stream_id in stream_ids:
        harness.budget.defer(
            "shop", lister.peer.core.streams[stream_id], MIB, lambda _, n=stream_id: lister.defer(n, inf)
        )
    for _ in range(500):
        harness.clock.advance(2 * POLL_S)
        harness.budget.release("shop")
    assert lister.started == [(stream_id, True) for stream_id in range(1, 1000, 2)]


def test_read_that_outgrows_its_reservation_gives_it_up_and_gets_a_slot(harness: BudgetHarness) -> None:
    lister = Lister(harness, "shop").wait(1)
    harness.budget.output.charge(harness.pool.account, POOL_BYTES)
    assert harness.budget.may_send("shop", lister.peer.core.streams[1], MIB + 1)
    assert not harness.budget.may_send("shop", lister.peer.core.streams[1], 2 * MIB)
    lister.defer(1, 2 * MIB)
    harness.clock.advance(2 * POLL_S)
    assert lister.started == [(1, False), (1, True)] and not harness.budget._reserved_bytes


@pytest.mark.slow
@pytest.mark.parametrize("readers", [25, 100])
def test_medium_reads_that_keep_a_proxy_busy_do_not_starve_its_large_read(harness, readers) -> None:
    lister, unread = Lister(harness, "shop"), []

    def list_once() -> None:
        if harness.budget.may_send("shop", lister.peer.core.streams[(stream_id := lister.open())], MIB):
            lister.started.append((stream_id, False))
        else:
            lister.defer(stream_id)
        send_started()

    def send_started() -> None:
        while lister.started:
            unread.append(lister.started.pop(0)[0])
            lister.reply(unread[-1])

    for _ in range(readers):
        list_once()
    harness.request("shop", lister.peer.core)
    assert not harness.started
    for _ in range(10):
        lister.read(unread.pop(0))
        list_once()
        harness.clock.advance(2 * POLL_S)
        send_started()
    assert harness.started == ["shop"]


def test_idle_open_streams_hold_memory_budget_until_they_end_and_are_not_reset(harness: BudgetHarness) -> None:
    peer = ServerPeer(streams={"/t.S/Stream": Echo}).started()
    for stream_id in range(1, 2 * CLIENT_BYTES // STREAM_BYTES, 2):
        peer.feed(peer.headers(stream_id, request_fields("/t.S/Stream")))
        harness.budget.track_reply("tenant", peer.core.streams[stream_id], 0, STREAM_BYTES)
    harness.request("tenant", peer.core)
    harness.clock.advance(2 * STALL_S)
    assert not harness.started
    peer.core.streams[1].end(0, "")
    harness.clock.advance(POLL_S)
    assert harness.started == ["tenant"]


def unread_shared(harness: BudgetHarness, body: bytes) -> ServerPeer:
    """A client that has not read the shared body on stream 1."""
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started()
    peer.feed(peer.request(1))
    assert harness.budget.can_share(peer.core, peer.core.streams[1], body)
    harness.budget.send_shared(peer.core, peer.core.streams[1], b"head", body)
    peer.drain()
    harness.measure(peer)
    return peer


@pytest.mark.parametrize("size_bytes", [0, 100, 60_000])
def test_shared_reply_is_the_prefix_followed_by_the_body(size_bytes: int) -> None:
    body = bytes(range(100)) * (size_bytes // 100)
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started()
    peer.feed(peer.request(1))
    reply_shared(peer.core.streams[1], b"head", body)
    received = b"".join(frame.payload for frame in peer.drain() if frame.kind == frames.DATA)
    assert received == codec.frame(b"head" + body)
    assert not peer.core.streams
    sink = Responses()
    reply_shared(sink(7), b"head", body)
    assert sink.responses == [(7, b"head" + body)]


def test_shared_body_is_not_copied_and_counts_once_for_all_slow_readers(harness: BudgetHarness) -> None:
    body = bytes(CLIENT_BYTES)
    peers = [unread_shared(harness, body) for _ in range(2 * POOL_BYTES // len(body))]
    assert all(peer.core.streams[1].queue[0].obj is body for peer in peers)
    harness.request("other")
    assert harness.started == ["other"]


def test_shared_body_counts_until_its_last_reader_has_finished(harness: BudgetHarness) -> None:
    bodies = [bytes(REPLY_BYTES) for _ in range(4)]
    readers = [[unread_shared(harness, body) for _ in range(3)] for body in bodies]
    for peer in readers[0]:
        assert not harness.budget.can_share("other", on(), bytes(CLIENT_BYTES))
        peer.core.on_connection_lost("closed")
        harness.clock.advance(IDLE_SWEEP_S)
    assert harness.budget.can_share("other", on(), bytes(CLIENT_BYTES))


def test_gzip_and_json_calls_need_capacity_for_their_copy_of_a_shared_body(harness: BudgetHarness) -> None:
    body = bytes(2 * MEDIUM_REPLY_BYTES)
    unread_shared(harness, body)
    peer = ServerPeer(unary={"/t.S/Echo": lambda *_: None}).started()
    peer.feed(peer.request(1), peer.headers(3, request_fields(extra=[(b"grpc-encoding", b"gzip")])))
    harness.fill()
    assert harness.budget.can_share(peer.core, peer.core.streams[1], body)
    assert not harness.budget.can_share(peer.core, peer.core.streams[3], body)
    assert not harness.budget.can_share("json", on(), body)


@pytest.mark.parametrize("is_relay", [False, True])
@pytest.mark.parametrize("path", [WATCH, "/t.S/Stream"])
def test_only_a_proxys_watch_backlog_leaves_its_calls_and_medium_replies_unaffected(harness, path, is_relay):
    routes = {"unary": {"/t.S/Echo": lambda *_: None}, "streams": {path: lambda *_: Mock()}}
    peer = ServerPeer(**routes, limits=ServerLimits(queued_bytes=CLIENT_BYTES)).started({frames.IS_RELAY: is_relay})
    peer.feed(*(peer.headers(stream_id, request_fields(path)) for stream_id in range(1, 61, 2)))
    for stream in peer.core.streams.values():
        stream.send(bytes(MIB))
    peer.feed(peer.request(61))
    is_served = is_relay and path == WATCH
    assert (61 in peer.core.streams) == is_served
    assert harness.budget.has_capacity("shop", on(peer.core), MIB) == is_served


@pytest.mark.slow
def test_clients_stall_later_if_the_kernel_hides_their_progress(harness: BudgetHarness, monkeypatch) -> None:
    backlogs = Output.backlogs
    monkeypatch.setattr(Output, "backlogs", lambda self: [one._replace(is_coarse=True) for one in backlogs(self)])
    peers = harness.fill()
    harness.clock.advance(2 * STALL_S)
    assert all(peer.core.queued_bytes for peer in peers)
    harness.clock.advance(SHARED_STALL_S)
    assert not all(peer.core.queued_bytes for peer in peers)


def test_newest_read_of_a_connection_starts_first_after_an_older_one_was_abandoned() -> None:
    harness, started = BudgetHarness(), []
    for number in range(4):
        call = Mock(ServerCall, connection=None, account=on().account, is_closed=number == 1)
        harness.budget.add_waiter("a", call, lambda n=number, call=call: started.append(n) or not call.is_closed)
    harness.budget.release("a")
    assert started == [0, 1, 3]
