"""Windows over a long link and in a burst, with the h2 library as the peer that checks them."""

import pytest

from kvorum.base.protocol.methods import LOCK, PUT
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.waiters import MAX_POLL_S
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import UnaryClientCall
from kvorum.base.wire.grpc.server_connection import ServerConnection
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import KIB, MIB, ClientLimits, ServerLimits
from kvorum.base.wire.peer import Peer, Session
from tests.fakes import Clock, pool_on
from tests.kvorum.base.wire.peer import ClientPeer, InterleavingClient, ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo


class Member:
    """Holds the calls that its handlers get, until `respond`. Its limits are a sixteenth of the defaults."""

    def __init__(self, **limits):
        self.held = []
        self.peak_bytes = 0
        scaled = {"connection_window_bytes": MIB, "throttle_bytes": MIB, "unfinished_bytes": 4 * MIB}
        limits = ServerLimits(**{"max_stream_window_bytes": 2 * MIB, **scaled, **limits})
        unary = dict.fromkeys((PUT, LOCK), self.hold)
        self.clock = Clock()
        self.pool = pool_on(self.clock)
        self.shared = ServerPeer(unary=unary, streams={"/t.S/Echo": Echo}, limits=limits, pool=self.pool).shared

    def connect(self):
        peer = Peer("", session=Session(self.pool.ledger.new_account()))
        client = InterleavingClient(ServerConnection(self.shared, lambda _: None, 1000.0, peer))
        client.round_trip()
        return client

    def hold(self, call, _head, request):
        self.held.append((call, len(request)))
        self.peak_bytes = max(self.peak_bytes, sum(size for *_, size in self.held))

    def respond(self):
        held, self.held = self.held, []
        for call, _ in held:
            call.reply(b"")
        self.clock.advance(MAX_POLL_S)


@pytest.fixture(autouse=True)
def scaled_admission(monkeypatch):
    monkeypatch.setattr(shares, "clients", 16 * MIB)


def finish(member, clients, calls, respond_every=1):
    """Returns the number of round trips until each client has this many statuses."""
    for number in range(1, 200):
        for client in clients:
            client.round_trip()
        if all(len(client.statuses) == calls for client in clients):
            return number
        member.clock.advance(MAX_POLL_S)
        if number % respond_every == 0:
            member.respond()
    raise AssertionError("deadlock")


def round_trips_to_deliver(member, client, size_bytes):
    client.start(size_bytes)
    for number in range(1, 50):
        client.round_trip()
        if member.held:
            member.respond()
            return number
    raise AssertionError("not delivered")


def test_first_large_request_takes_two_round_trips_and_later_ones_take_one():
    member = Member(connection_window_bytes=16 * MIB)
    client = member.connect()
    assert [round_trips_to_deliver(member, client, 1_000_000) for _ in range(3)] == [2, 1, 1]


def test_window_is_extended_by_the_announced_message_size_when_growth_is_disabled():
    member = Member(connection_window_bytes=16 * MIB, max_stream_window_bytes=0)
    client = member.connect()
    assert [round_trips_to_deliver(member, client, 1_000_000) for _ in range(2)] == [2, 2]


@pytest.mark.slow
@pytest.mark.parametrize("respond_every", [1, 7])
@pytest.mark.parametrize(("calls", "size_bytes"), [(8, 1_500_000), (100, 100 * KIB), (500, 20 * KIB)])
def test_interleaved_burst_succeeds_within_the_memory_limits(calls, size_bytes, respond_every):
    member = Member()
    client = member.connect()
    for _ in range(calls):
        client.start(size_bytes)
    finish(member, [client], calls, respond_every)
    assert set(client.statuses.values()) == {0}
    assert member.peak_bytes <= 8 * MIB
    assert client.core.windows.unfinished_bytes == 0 and client.core.windows.stream_window >= 65_535


@pytest.mark.slow
def test_bursts_of_several_connections_share_the_limit_on_executing_writes():
    member = Member()
    clients = [member.connect() for _ in range(6)]
    for client in clients:
        for _ in range(5):
            client.start(500 * KIB)
    finish(member, clients, 5, respond_every=3)
    assert {status for client in clients for status in client.statuses.values()} == {0}
    assert member.peak_bytes <= 8 * MIB


@pytest.mark.slow
def test_compressed_writes_wait_without_being_decompressed():
    member = Member()
    client = member.connect()
    for _ in range(40):
        stream_id = client.h2.get_next_available_stream_id()
        client.h2.send_headers(stream_id, request_fields(PUT, [(b"grpc-encoding", b"gzip")]))
        client.unsent[stream_id] = memoryview(codec.frame_gzip(bytes(MIB)))
    finish(member, [client], 40)
    assert set(client.statuses.values()) == {0} and member.peak_bytes <= 8 * MIB


def throttled_client(member):
    client = member.connect()
    ids = [client.start(500 * KIB) for _ in range(20)]
    for _ in range(15):
        client.round_trip()
    assert client.unsent and client.core.windows.stream_window == KIB
    return client, ids


def test_small_request_does_not_wait_behind_a_throttled_burst():
    member = Member()
    client, _ = throttled_client(member)
    small = client.start(10_000)
    client.round_trip()
    client.round_trip()
    assert (member.held[-1][0].id, member.held[-1][1]) == (small, 10_000)


def test_cancelled_throttled_writes_release_their_memory_and_queue_position():
    member = Member()
    client, ids = throttled_client(member)
    for stream_id in ids[:-1]:
        client.h2.reset_stream(stream_id)
        client.unsent.pop(stream_id, None)
    finish(member, [client], 1)
    assert (client.statuses, client.core.windows.unfinished_bytes) == ({ids[-1]: 0}, 0)


def test_blocked_lock_calls_do_not_throttle_writes():
    member = Member()
    client = member.connect()
    for path in (*[LOCK] * 3, PUT):
        client.start(MIB, path)
    for _ in range(20):
        client.round_trip()
        member.clock.advance(MAX_POLL_S)
    assert len(member.held) == 4


def test_complete_message_without_end_stream_counts_against_the_buffer_limit():
    peer = ServerPeer(limits=ServerLimits(unfinished_bytes=25_000)).started()
    for stream_id in (1, 3, 5):
        output = peer.feed(peer.headers(stream_id, request_fields()), data(stream_id, message(bytes(10_000))))
    assert peer.status(output[0]) == (8, "grpc: too many unfinished messages on the connection")
    assert peer.core.windows.unfinished_bytes == 20_010


def client_after(round_trip_s, **limits):
    peer = ClientPeer(ClientLimits(**limits))
    peer.now += round_trip_s
    return peer.started()


@pytest.mark.parametrize(("round_trip_s", "window"), [(0.0004, 256 * KIB), (1 / 64, 8 * MIB), (0.08, 16 * MIB)])
def test_client_window_follows_the_round_trip_time(round_trip_s, window):
    assert client_after(round_trip_s).core.windows.stream_window == window


def respond(peer, stream_id, size_bytes, sent_bytes):
    """Starts a call, and feeds it the first part of its response."""
    peer.core.start(UnaryClientCall("/t.S/Get", (), None, b"", lambda *_: None), peer.now)
    peer.drain()
    head = peer.headers(stream_id, [(b":status", b"200"), (b"content-type", b"application/grpc")])
    body = message(bytes(size_bytes))
    return peer.feed(head, *[data(stream_id, body[at : at + 16 * KIB]) for at in range(0, sent_bytes, 16 * KIB)])


def test_client_opens_the_window_for_a_whole_announced_response():
    (update,) = respond(client_after(0), 1, 5 * MIB, 256 * KIB)
    assert (update.kind, update.number) == (frames.WINDOW_UPDATE, 5 * MIB + 5 - 256 * KIB)


def test_client_shrinks_stream_windows_while_buffered_bytes_exceed_the_limit():
    peer = client_after(0.08, throttle_bytes=MIB)
    respond(peer, 1, 5 * MIB, 2 * MIB)
    assert peer.core.windows.stream_window == 256 * KIB
    assert peer.core.streams[1].recv_window == 3 * MIB + 5
    peer.feed(frames.rst_stream(1, 8))
    assert peer.core.windows.stream_window == 16 * MIB
