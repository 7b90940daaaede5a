"""A client, its socket and a cluster around a real server connection, on virtual time."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf
from unittest.mock import Mock

from kvorum.base.protocol.methods import PUT
from kvorum.base.wire.admission.shedding import DELAY_PING
from kvorum.base.wire.http2 import frames, hpack
from tests.kvorum.base.wire.peer import ServerPeer, data, message, request_fields

STEP_S = 0.005
READ_FRAMES = 4
REJECTION_COST = 0.1
"""The CPU of a rejection, as a part of that of a call."""


@dataclass
class Load:
    starts: list[float]
    timeout_s: float = 1.0
    latency_s: Callable[[float], float] = lambda _at: 0.0
    """The time that disks and other members take for a call that the server reads then. Calls complete in order."""
    cost_s: Callable[[float], float] = lambda _at: 0.01
    """The server's own CPU for a call."""
    repeats: int = 0
    """So many times, the client starts another call when one ends, even with an error."""
    path: str = PUT
    request: bytes = b""
    is_stream: bool = False
    is_relay: bool = False


class Run:
    """`in_time` and `rejected` are the start times of those calls. A server sheds no call that has no deadline."""

    def __init__(self, load, *, sends_deadline=True):
        self.load, self.now, self.repeats = load, 0.0, load.repeats
        self.in_time, self.rejected = [], []
        self.socket, self.executing, self.open = deque(), deque(), {}
        self.events = [(at, 0) for at in sorted(load.starts)]
        """The client's timers: the start of a call, or the deadline of a stream."""
        self.stream_id = -1
        timeout = [(b"grpc-timeout", b"%dm" % (1000 * load.timeout_s))] * sends_deadline
        self.block = hpack.encode_stateless(request_fields(load.path, timeout))
        peer = self.peer = ServerPeer(**{"streams" if load.is_stream else "unary": {load.path: self.execute}})
        self.epoch, self.handler, peer.shared.clock = peer.now, Mock(), lambda: peer.now
        peer.started({frames.IS_RELAY: 1} if load.is_relay else None).feed(frames.window_update(0, 1 << 30))
        peer.core.trust()  # the flood budgets have their own tests
        while self.events:
            self.run_client()
            self.run_server()
        assert not peer.core.closed

    def execute(self, call, *_request):
        self.now += self.load.cost_s(self.now)
        self.executing.append((self.now + self.load.latency_s(self.now), call))
        return self.handler

    def run_client(self):
        while self.events and self.events[0][0] <= self.now:
            at, stream_id = heappop(self.events)
            if not stream_id:
                stream_id = self.stream_id = self.stream_id + 2
                self.open[stream_id] = at
                headers = frames.frame(frames.HEADERS, frames.END_HEADERS, stream_id, self.block)
                self.socket.append(headers + data(stream_id, message(self.load.request), end=True))
                heappush(self.events, (at + self.load.timeout_s, stream_id))
            elif stream_id in self.open:
                self.end(stream_id, [], at)
                if not self.load.is_relay:
                    self.socket.append(frames.rst_stream(stream_id, frames.ErrorCode.CANCEL))

    def end(self, stream_id, outcomes, at):
        if stream_id in self.open:
            outcomes.append(self.open.pop(stream_id))
            if self.repeats:
                self.repeats -= 1
                heappush(self.events, (at, 0))

    def run_server(self):
        peer = self.peer
        peer.now = self.epoch + self.now
        while self.executing and self.executing[0][0] <= self.now:
            call = self.executing.popleft()[1]
            call.end() if self.load.is_stream else call.reply(b"")
            self.end(call.id, self.in_time, self.now)
        if not self.socket:
            due = (queue[0][0] if queue else inf for queue in (self.events, self.executing))
            self.now = max(self.now + STEP_S, min(due))
            return
        peer.core.take_output()
        read = [self.socket.popleft() for _ in range(min(READ_FRAMES, len(self.socket)))]
        peer.core.on_socket_read(bool(self.socket), peer.now)
        for frame in peer.feed(*read):
            if frame.payload == DELAY_PING:
                self.socket.append(frames.ping(DELAY_PING, ack=True))
            elif frame.kind == frames.HEADERS:
                self.now += REJECTION_COST * self.load.cost_s(self.now)
                self.end(frame.stream_id, self.rejected, self.now)


def steady(rate, seconds, since=0.0):
    return [since + number / rate for number in range(round(rate * seconds))]


def episodes(usual, unusual, length_s, every_s):
    """A function of the time that has the unusual value at the end of each period."""
    return lambda at: unusual if at % every_s >= every_s - length_s else usual
