"""The memory budgets of a server's clients: who waits, who is rejected, and that every byte is returned."""

from functools import partial

import pytest

from kvorum.base.protocol.methods import HEALTH_CHECK, KEEP_ALIVE, LOCK, PUT, RANGE, WATCH
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.budgets.clients import CALL_BYTES, PRESSURE_S, STREAM_BYTES
from kvorum.base.wire.budgets.output import IDLE_SWEEP_S
from kvorum.base.wire.budgets.requests import STALL_TICKS, RequestBudget, Reservation
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import KIB, MIB
from kvorum.errors import REQUEST_TOO_MANY_REQUESTS, Code
from tests.fakes import Clock, budgets_on
from tests.kvorum.base.wire.peer import Output, ServerPeer, body, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo


class Server:
    """Its unary handlers never respond."""

    def __init__(self):
        self.clock = Clock()
        self.budgets = budgets_on(self.clock)
        self.handled = []

    def connect(self):
        unary = dict.fromkeys(
            (PUT, RANGE, LOCK, HEALTH_CHECK), lambda *call: self.handled.append((call[0].connection, call[0].id))
        )
        return ServerPeer(unary=unary, streams=dict.fromkeys((WATCH, KEEP_ALIVE), Echo), budgets=self.budgets).started()

    def announce(self, size_bytes, path=PUT):
        """A client that has sent only the start of a request."""
        peer = self.connect()
        peer.feed(peer.headers(1, request_fields(path)), data(1, codec.pack_prefix(0, size_bytes) + bytes(100)))
        return peer


@pytest.fixture
def server(monkeypatch):
    for name, size_bytes in {"requests": 2 * MIB, "input": 128 * KIB, "calls": 100 * CALL_BYTES}.items():
        monkeypatch.setattr(shares, name, size_bytes)
    monkeypatch.setattr(shares, "connections", 16 * STREAM_BYTES)
    return Server()


def executing(path, size_bytes):
    def start(server):
        peer = server.connect()
        peer.feed(peer.request(1, bytes(size_bytes), path))
        return peer

    return start


def waiting(server):
    holder, peer = server.announce(MIB), server.announce(MIB)
    assert server.budgets.requests.has_waiters
    holder.core.on_connection_lost("closed")
    return peer


def responding(server):
    peer = executing(RANGE, 10)(server)
    peer.calls[1].begin_reply(2 * MIB)
    peer.calls[1].reply_piece(memoryview(bytes(MIB)), False)
    peer.drain()
    server.budgets.output.track(Output(peer))
    server.clock.advance(IDLE_SWEEP_S)
    assert server.budgets.output.used_bytes
    return peer


STATES = {
    "small write": executing(PUT, 10),
    "medium read": executing(RANGE, 5000),
    "large write": executing(PUT, 40_000),
    "large read": executing(RANGE, 40_000),
    "half received": lambda server: server.announce(MIB),
    "waiting": waiting,
    "responding": responding,
    "half received on a stream": lambda server: server.announce(MIB, WATCH),
}


def fail(peer):
    stream = peer.core.streams[1]
    stream.end(Code.INTERNAL, "") if stream.route.is_endless else stream.fail(Code.INTERNAL, "")


ENDINGS = {
    "error": fail,
    "reset": lambda peer: peer.feed(frames.rst_stream(1, frames.ErrorCode.CANCEL)),
    "deadline": lambda peer: peer.core.expire(peer.core.streams[1]),
    "disconnect": lambda peer: peer.core.on_connection_lost("closed"),
    "protocol violation": lambda peer: (peer.feed(data(0, b"x")), peer.core.on_connection_lost("closed")),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("state", STATES)
def test_every_budget_returns_to_zero(server, state, ending):
    peer = STATES[state](server)
    assert any(server.budgets.usage().values())
    ENDINGS[ending](peer)
    server.clock.advance(2 * IDLE_SWEEP_S)
    assert not any(server.budgets.usage().values()) and not server.budgets.requests.has_waiters


@pytest.mark.parametrize("size_bytes", [10, 5000, 40_000])
def test_response_frees_the_request(server, size_bytes):
    executing(PUT, size_bytes)(server).calls[1].reply(b"")
    assert not any(server.budgets.usage().values())


def test_stalled_sender_is_rejected_only_while_another_request_waits(server):
    stalled = server.announce(MIB)
    server.clock.advance(10 * STALL_TICKS)
    assert 1 in stalled.core.streams
    waiter = server.announce(MIB)
    server.clock.advance(STALL_TICKS + 1)
    assert stalled.status(stalled.drain()[0]) == REQUEST_TOO_MANY_REQUESTS
    waiter.drain()
    waiter.feed(body(1, bytes(MIB - 100)))
    assert server.handled == [(waiter.core, 1)]


def test_slow_sender_keeps_its_reservation(server):
    slow, _ = server.announce(MIB), server.announce(MIB)
    for _ in range(10):
        server.clock.advance(STALL_TICKS - 1)
        slow.feed(data(1, bytes(16_384)))
    assert 1 in slow.core.streams


def test_excess_input_is_rejected_while_small_calls_and_a_proxys_connection_are_read(server):
    server.announce(MIB)
    peers = [server.announce(MIB) for _ in range(4)]
    outputs = [peer.feed(*[data(1, bytes(16_000))] * 3) for peer in peers]
    assert (
        peers[-1].status(next(frame for frame in outputs[-1] if frame.kind == frames.HEADERS))
        == REQUEST_TOO_MANY_REQUESTS
    )
    assert peers[0].core.may_pause_reading
    peers[0].feed(frames.settings({frames.IS_RELAY: 1}))
    assert not peers[0].core.may_pause_reading
    small = server.connect()
    small.feed(small.headers(1, request_fields(PUT)), data(1, message(b"abc")[:6]), data(1, b"bc", end=True))
    assert server.handled == [(small.core, 1)]


def test_busy_clients_and_lock_waiters_are_rejected_before_others_and_health_checks_never(server):
    busy = server.connect()
    output = busy.feed(*(busy.request(2 * number + 1, b"", RANGE) for number in range(200)))
    assert len(server.handled) == 75 and busy.status(output[0]) == REQUEST_TOO_MANY_REQUESTS
    executing(LOCK, 0)(server)
    assert len(server.handled) == 75
    for _ in range(40):
        executing(RANGE, 0)(server)
    assert len(server.handled) == 99
    executing(HEALTH_CHECK, 0)(server)
    assert len(server.handled) == 100


def test_keep_alive_stream_is_accepted_when_watch_streams_are_rejected(server):
    peer = server.connect()
    output = peer.feed(*(peer.headers(2 * number + 1, request_fields(WATCH)) for number in range(20)))
    code, text = peer.status(output[0])
    assert code == Code.UNAVAILABLE and "--memory-limit" in text
    assert not server.budgets.admits_connection()
    peer.feed(peer.headers(41, request_fields(KEEP_ALIVE)))
    assert 41 in peer.core.streams


def test_large_write_of_an_idle_tenant_overtakes_those_of_a_busy_one(server):
    requests, started = RequestBudget(server.clock.call_later), []
    for call, tenant in enumerate("aaabb"):
        reservation = Reservation(tenant, MIB // 2, partial(started.append, call), lambda: None, pytest.fail)
        started.extend([call] * requests.reserve(call, reservation))
    assert started == [0, 1, 3]
    for call in (0, 3):
        requests.release(call)
    server.clock.advance(0)
    assert started == [0, 1, 3, 4]


def test_pressure_is_reported_only_while_it_is_sustained(server):
    def pressure_after(seconds):
        for _ in range(int(seconds)):
            server.clock.advance(1)
            server.budgets.tick()
        return [labels[0] for labels, value in server.budgets.metrics()["kvorum_memory_pressure"] if value]

    executing(PUT, 40_000)(server)
    waiter = server.announce(MIB)
    assert pressure_after(PRESSURE_S / 2) == []
    assert pressure_after(PRESSURE_S) == ["requests"]
    waiter.core.on_connection_lost("closed")
    assert pressure_after(4) == []
