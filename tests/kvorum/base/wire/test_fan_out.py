"""Fan-out: writing one message directly to many sockets, interleaved with the connections' other output."""

import random
import socket
import struct
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from kvorum.base.wire.grpc.fan_out import write_each
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.limits import ServerLimits
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields
from tests.kvorum.base.wire.serving import Echo, Serving
from tests.virtual_time import LOOPS
from tests.waiting import DEADLINE_S

PATH = "/t.S/Told"


class Watcher:
    """A client with one stream whose response has started, and the socket to it."""

    def __init__(self) -> None:
        self.streams: list[ServerStream] = []
        self.peer = ServerPeer(streams={PATH: self.open}).started()
        self.server_socket, self.socket = socket.socketpair()
        for end in (self.server_socket, self.socket):
            end.setblocking(False)
        self.peer.core.transport = Mock(write=self.server_socket.sendall)
        self.peer.shared.flush_count = 1
        self.start(1)
        self.stream = self.streams[0]

    def open(self, stream: ServerStream, head: Head) -> Echo:
        self.streams.append(stream)
        return Echo(stream, head)

    def start(self, stream_id: int) -> None:
        self.peer.feed(self.peer.headers(stream_id, request_fields(PATH)), data(stream_id, message(b"hello")))

    def received(self) -> bytes:
        try:
            return self.socket.recv(1 << 20)
        except BlockingIOError:
            return b""


@pytest.fixture
def watchers() -> Iterator[list[Watcher]]:
    created = [Watcher() for _ in range(3)]
    yield created
    for watcher in created:
        watcher.server_socket.close()
        watcher.socket.close()


def test_fan_out_writes_one_frame_per_stream_and_updates_windows_and_counters(watchers: list[Watcher]) -> None:
    watchers[1].start(3)
    before = [
        (watcher.stream.send_window, watcher.peer.core.sent_data_bytes, watcher.peer.core.sent_writes)
        for watcher in watchers
    ]
    streams = [watchers[0].stream, watchers[1].streams[1], watchers[2].stream]
    assert write_each(streams, message(b"a") + message(b"b"), 2) == []
    for watcher, stream, (window, sent_bytes, writes) in zip(watchers, streams, before, strict=True):
        assert watcher.received() == data(stream.id, message(b"a") + message(b"b"))
        assert stream.send_window == window - 12
        assert watcher.peer.core.sent_data_bytes == sent_bytes + 12
        assert watcher.peer.core.sent_writes == writes + 1
        assert watcher.peer.shared.sent_bytes == 12 + frames.HEADER_SIZE
        assert watcher.peer.drain() == []


def use_window(window: int) -> Callable[[Watcher], None]:
    def send(watcher: Watcher) -> None:
        watcher.stream.send(b"x" * (window - watcher.peer.core.sent_data_bytes - 5))
        watcher.peer.drain()

    return send


def exceed_iteration_budget(watcher: Watcher) -> None:
    watcher.peer.feed(*[frames.window_update(stream_id, 1 << 30) for stream_id in (0, 1)])
    watcher.stream.send(b"x" * (1 << 21))
    watcher.peer.core.take_output()


def open_new_stream(watcher: Watcher) -> None:
    watcher.peer.feed(watcher.peer.headers(3, request_fields(PATH)))
    watcher.stream = watcher.streams[1]


def end(watcher: Watcher) -> None:
    watcher.stream.end()
    watcher.peer.drain()


def write_before(watcher: Watcher) -> None:
    watcher.start(3)
    assert write_each(watcher.streams[1:], message(b"first"), 1) == []
    assert watcher.received() == data(3, message(b"first"))


def disconnect(watcher: Watcher) -> None:
    watcher.peer.core.on_connection_lost("closed")


@pytest.mark.parametrize(
    "prepare",
    [
        pytest.param(lambda watcher: watcher.stream.send(b"x"), id="other output waits"),
        pytest.param(disconnect, id="the connection is closed"),
        pytest.param(lambda watcher: watcher.peer.core.set_congested(True), id="the socket takes nothing"),
        pytest.param(write_before, id="the connection had a write in this turn"),
        pytest.param(use_window(65_535 - 8), id="the window is too small"),
        pytest.param(use_window(65_535 + 1), id="the window is spent"),
        pytest.param(exceed_iteration_budget, id="the stream has a queue"),
        pytest.param(open_new_stream, id="there are no headers yet"),
        pytest.param(lambda watcher: watcher.peer.core.throttle(watcher.stream), id="the stream is throttled"),
        pytest.param(end, id="the stream has ended"),
    ],
)
def test_fan_out_skips_streams_that_cannot_be_written_directly(
    watchers: list[Watcher], prepare: Callable[[Watcher], None]
) -> None:
    prepare(watchers[1])
    windows = [watcher.stream.send_window for watcher in watchers]
    assert write_each([watcher.stream for watcher in watchers], message(b"more"), 1) == [1]
    assert [bool(watcher.received()) for watcher in watchers] == [True, False, True]
    assert [before - watcher.stream.send_window for before, watcher in zip(windows, watchers, strict=True)] == [9, 0, 9]


def test_fan_out_allows_one_direct_write_per_connection_per_loop_iteration(watchers: list[Watcher]) -> None:
    for turn in (1, 2):
        watchers[0].peer.shared.flush_count = turn
        assert write_each([watchers[0].stream], message(b"x"), 1) == []
        assert write_each([watchers[0].stream], message(b"x"), 1) == [0]


def test_fan_out_skips_messages_larger_than_one_frame(watchers: list[Watcher]) -> None:
    assert write_each([watcher.stream for watcher in watchers], b"x" * 16_385, 1) == [0, 1, 2]
    assert write_each([watcher.stream for watcher in watchers], b"x" * 16_384, 1) == []


class Reader:
    """A client that reads only on demand, and checks that the server respects the flow control windows."""

    def __init__(self, port: int, window: int) -> None:
        self.socket = socket.socket()
        self.socket.settimeout(DEADLINE_S)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 15)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.connect(("127.0.0.1", port))
        self.granted = {0: frames.DEFAULT_WINDOW, 1: window}
        peer = ServerPeer()  # only for its encoder
        self.socket.sendall(frames.PREFACE + frames.settings({frames.INITIAL_WINDOW_SIZE: window}))
        if window > frames.DEFAULT_WINDOW:
            self.grant(0, window - frames.DEFAULT_WINDOW)
        self.socket.sendall(peer.headers(1, request_fields(PATH)) + data(1, message(b"hello")))
        self.unread = b""
        self.numbers: list[int] = []
        self.messages = b""

    def grant(self, stream_id: int, size: int) -> None:
        self.granted[stream_id] += size
        self.socket.sendall(frames.window_update(stream_id, size))

    def read_until(self, number: int) -> None:
        """Reads messages, replenishing the windows, until the one with this number has arrived."""
        while not self.numbers or self.numbers[-1] < number:
            received = self.socket.recv(1 << 16)
            assert received, "the server closed the connection"
            self.unread += received
            while len(self.unread) >= 9:
                size = int.from_bytes(self.unread[:3], "big")
                if len(self.unread) < 9 + size:
                    break
                if self.unread[3] == frames.DATA:
                    self._take(self.unread[9 : 9 + size])
                self.unread = self.unread[9 + size :]

    def _take(self, payload: bytes) -> None:
        self.granted = {stream_id: left - len(payload) for stream_id, left in self.granted.items()}
        assert min(self.granted.values()) >= 0
        for stream_id in self.granted:
            self.grant(stream_id, len(payload))
        self.messages += payload
        while len(self.messages) >= 5 and len(self.messages) >= 5 + (size := int.from_bytes(self.messages[1:5], "big")):
            if size > 8:  # else it is the greeting
                self.numbers.append(struct.unpack_from(">Q", self.messages, 5)[0])
            self.messages = self.messages[5 + size :]


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("window", [20_000, 1 << 30])
def test_slow_client_gets_all_fan_out_messages_in_order(loop: str, window: int) -> None:
    """This holds for direct and for queued writes, wherever windows and the socket split the messages."""
    streams: list[ServerStream] = []

    def open_stream(stream: ServerStream, head: Head) -> Echo:
        streams.append(stream)
        return Echo(stream, head)

    rng = random.Random(window)
    sent = 0
    direct_writes = 0

    def run_iteration() -> bool:
        """Runs one loop iteration with up to three messages. Returns whether the stream is still writable."""
        nonlocal sent, direct_writes
        server = serving.server
        server.defer_flush()
        for _ in range(rng.choice((1, 1, 1, 3))):
            sent += 1
            framed = message(struct.pack(">Q", sent) + b"x" * rng.choice((1, 300, 300, 16_000, 16_000, 40_000)))
            if rng.random() < 0.2 or write_each(streams, framed, 1):
                streams[0].send_framed(framed, 1)
            else:
                direct_writes += 1
        server.flush()
        return streams[0].writable

    limits = ServerLimits(unsent_bytes=1 << 15)  # so that the socket is soon full
    with Serving(streams={PATH: open_stream}, loop=loop, limits=limits) as serving:
        reader = Reader(serving.port, window)
        serving.wait(lambda: bool(streams) and streams[0].response_started)
        for _ in range(20):
            while serving.call(run_iteration):
                pass
            reader.read_until(sent)
            serving.wait(lambda: streams[0].writable)
        assert reader.numbers == list(range(1, sent + 1))
        assert direct_writes
        reader.socket.close()
