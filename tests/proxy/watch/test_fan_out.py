"""A large cohort's direct writes give the same bytes, windows and counters as the normal send path."""

import socket
import weakref
from functools import partial
from select import EPOLLOUT
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from kvorum.base.protocol.methods import WATCH
from kvorum.base.wire.grpc.fan_out import write_each
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.server import Server
from kvorum.base.wire.transport.socket_transport import SocketTransport
from kvorum.errors import PERMISSION_DENIED
from kvorum.pb.rpc_pb2 import WatchCancelRequest, WatchCreateRequest, WatchRequest
from kvorum.proxy.watch import cohort, fan_out
from kvorum.proxy.watch.fan_out import QUIET_ITERATIONS
from tests.kvorum.base.wire.peer import Peer, data, message, request_fields, split
from tests.proxy.watch.assembly import ProxyWorld

CLIENTS = 20
KEY = b"k"


class Client(Peer):
    """A connection with one watch, on a real transport. Its socket accepts `free_bytes`, and records them."""

    def __init__(self, fleet):
        super().__init__()
        self.writes, self.free_bytes = [], 1 << 40
        sock = Mock(spec=socket.socket, send=self._send, sendmsg=lambda pieces: self._send(b"".join(pieces)))
        sock.fileno.return_value = -1
        self.transport = SocketTransport(Mock(pool=fleet.world.pools.memory), sock, ("127.0.0.1", 1), Mock())
        self.protocol = GrpcProtocol(fleet.server, self.transport, 0.0)
        self.transport.set_protocol(self.protocol)
        self.core = self.protocol.connection
        self.send(frames.PREFACE, frames.settings({}), frames.SETTINGS_ACK)
        self.open(1)

    def _send(self, output):
        accepted = bytes(output[: self.free_bytes])
        if not accepted:
            raise BlockingIOError
        self.free_bytes -= len(accepted)
        self.writes.append(accepted)
        return len(accepted)

    def send(self, *parts):
        self.protocol.data_received(b"".join(parts))

    def open(self, stream_id, extra=()):
        self.send(self.headers(stream_id, request_fields(WATCH, extra)))
        self.watch(stream_id)

    def watch(self, stream_id):
        self.request(stream_id, create_request=WatchCreateRequest(key=KEY))

    def request(self, stream_id, **fields):
        self.send(data(stream_id, message(WatchRequest(**fields).SerializeToString())))

    def grant(self, size):
        self.send(*[frames.window_update(stream_id, size) for stream_id in (0, *self.core.streams)])

    def state(self):
        windows = [stream.send_window for stream in self.core.streams.values()]
        sent = self.transport._tracked_bytes, self.transport._untracked_bytes
        return b"".join(self.writes), windows, self.core.sent_data_bytes, self.core.sent_writes, sent


class Fleet:
    """A proxy's hub behind a real server, with an event loop that the test steps."""

    def __init__(self, monkeypatch):
        world = self.world = ProxyWorld()
        self.soon = []
        loop = SimpleNamespace(call_soon=self.soon.append)
        for module in ("server", "grpc.server_protocol"):
            monkeypatch.setattr(f"kvorum.base.wire.{module}.asyncio", SimpleNamespace(get_running_loop=lambda: loop))
        streams = {WATCH: partial(world.hub.open_stream, world.resolve)}
        self.server = Server(unary={}, streams=streams, pool=world.pools.memory)
        self.clients = [Client(self) for _ in range(CLIENTS)]
        self.direct_writes = 0
        monkeypatch.setattr("kvorum.proxy.watch.fan_out.write_each", self._write_each)
        self.run()

    def _write_each(self, streams, framed, messages):
        skipped = write_each(streams, framed, messages)
        self.direct_writes += len(streams) - len(skipped)
        return skipped

    def run(self):
        self.world.run()
        while self.soon:
            self.soon.pop(0)()
            self.world.settle()

    def put(self, events=1, size=3_000):
        """The events reach the proxy in one iteration."""
        for _ in range(events):
            self.world.put(KEY, bytes(size))
            self.world.member.run_member_only()
        self.run()


def other_output(client):
    client.core.streams[1].send(b"earlier")


def fill_socket(client):
    client.free_bytes = 4_000
    client.grant(1 << 20)


def use_connection_window(client):
    client.send(frames.window_update(1, 1 << 20))


def use_gzip(client):
    client.send(frames.rst_stream(1, frames.ErrorCode.CANCEL))
    client.open(3, [(b"grpc-encoding", b"gzip")])


def set_window(size):
    return lambda client: client.send(frames.settings({frames.INITIAL_WINDOW_SIZE: size}))


STATES = {
    "stream window is used up": lambda client: client.send(frames.window_update(0, 1 << 20)),
    "connection window is used up": use_connection_window,
    "SETTINGS shrink the window": set_window(8_000),
    "SETTINGS make the window negative": set_window(0),
    "socket is full": fill_socket,
    "other output waits": other_output,
    "gzip": use_gzip,
    "second watch": lambda client: client.watch(1),
    "second stream": lambda client: client.open(3),
    "watch is canceled": lambda client: client.request(1, cancel_request=WatchCancelRequest()),
    "stream is reset": lambda client: client.send(frames.rst_stream(1, frames.ErrorCode.CANCEL)),
    "client is denied": lambda client: client.core.deny(PERMISSION_DENIED),
    "connection is lost": lambda client: client.protocol.connection_lost(None),
}


@pytest.mark.slow
@pytest.mark.parametrize("state", STATES)
def test_direct_writes_equal_the_normal_path(state):
    def result(min_streams):
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(cohort, "MIN_BATCH_STREAMS", min_streams)
            fleet = Fleet(monkeypatch)
            special, *others = fleet.clients
            for client in others:
                client.grant(1 << 20)
            fleet.put()
            STATES[state](special)
            for _ in range(20):
                fleet.put(size=16_000)
            stalled = special.state()
            special.free_bytes = 1 << 40
            special.transport.on_events(EPOLLOUT)
            special.grant(1 << 20)
            fleet.run()
            fleet.put()
            assert sum(frame.kind == frames.DATA for frame in split(others[0].state()[0])) == 1 + 22
            counters = fleet.server.bytes_sent, fleet.server.routes[WATCH].sent, fleet.world.hub.metrics()
            return fleet.direct_writes, (stalled, [client.state() for client in fleet.clients], counters)

    (direct_writes, direct), (none, normal) = result(cohort.MIN_BATCH_STREAMS), result(CLIENTS + 2)
    assert direct_writes >= 22 * (CLIENTS - 1) and not none
    assert direct == normal


def test_bursts_share_writes_and_later_single_events_are_direct_again(monkeypatch):
    fleet = Fleet(monkeypatch)
    for client in fleet.clients:
        client.writes.clear()
    for events in (10, 10, 1, 10, *[1] * QUIET_ITERATIONS):
        fleet.put(events, size=100)
    assert {len(client.writes) for client in fleet.clients} == {2 + 3 + QUIET_ITERATIONS}
    assert fleet.direct_writes == CLIENTS
    fleet.put()
    assert fleet.direct_writes == 2 * CLIENTS


@pytest.mark.parametrize(
    ("has_tenants", "max_streams", "direct_writes"),
    [(False, CLIENTS - 1, CLIENTS), (True, CLIENTS, CLIENTS), (True, CLIENTS - 1, 0)],
)
def test_large_cohort_is_buffered_only_where_there_are_tenants(monkeypatch, has_tenants, max_streams, direct_writes):
    monkeypatch.setattr(fan_out, "MAX_DIRECT_STREAMS", max_streams)
    fleet = Fleet(monkeypatch)
    fleet.server.tenant_input = SimpleNamespace(has_tenants=has_tenants)
    for client in fleet.clients:
        client.writes.clear()
    fleet.put()
    assert fleet.direct_writes == direct_writes
    assert [len(client.writes) for client in fleet.clients] == [1] * CLIENTS


def test_stream_that_joins_gets_later_events_and_one_that_leaves_is_released(monkeypatch):
    fleet = Fleet(monkeypatch)
    fleet.put()
    joined = Client(fleet)
    fleet.run()
    fleet.put()
    assert joined.writes[-1] == fleet.clients[0].writes[-1]
    handler = weakref.ref(joined.core.streams[1].handler)
    joined.protocol.connection_lost(None)
    fleet.run()
    assert handler() is None


def test_streams_of_one_connection_share_a_write(monkeypatch):
    fleet = Fleet(monkeypatch)
    client = fleet.clients[0]
    client.open(3)
    fleet.run()
    client.writes.clear()
    fleet.put()
    assert [[frame.stream_id for frame in split(output)] for output in client.writes] == [[1, 3]]


def test_direct_writes_continue_beyond_the_limit_of_one_iteration(monkeypatch):
    fleet = Fleet(monkeypatch)
    for client in fleet.clients:
        client.grant(1 << 30)
    events = fleet.server.limits.turn_bytes // 16_000 + 10
    for _ in range(events):
        fleet.put(size=16_000)
    assert fleet.direct_writes >= (events - 1) * CLIENTS
    assert all(client.core.sent_data_bytes > events * 16_000 for client in fleet.clients)
