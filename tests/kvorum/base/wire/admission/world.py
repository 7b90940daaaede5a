"""A real server, with its pool and connections, on virtual time. Its clients obey flow control, and its handlers queue
their calls for a backend that completes them at a given rate."""

import asyncio
import time
from collections import Counter, deque
from dataclasses import dataclass
from functools import partial
from struct import iter_unpack
from types import SimpleNamespace
from unittest.mock import patch

from kvorum.base.protocol import methods
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.accounts import CONNECTION_BYTES, CONNECTIONS
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.admission.watches import WaitingWatches, watch_bytes
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.limits import KIB, MIB, ServerLimits
from kvorum.base.wire.server import Server
from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import WatchRequest
from tests.fakes import Clock
from tests.kvorum.base.wire.peer import data, message, request_fields, split

POOL_BYTES = 16 * MIB
STEP_S = 0.05
READ_BYTES = 8 * KIB
"""A socket read. It is scaled down like the pool and the backend."""

RESPONSE_BYTES = 64 * KIB
TIMED_OUT = (Code.DEADLINE_EXCEEDED, "the client has given up")


@dataclass
class Request:
    path: str
    unsent: memoryview
    deadline: float
    window: int
    is_stream: bool
    responses: int = 0


class Client:
    """It is also the transport of its connection. `outcomes` counts (path, code, text)."""

    def __init__(self, world, tenant="", *, is_relay=False, send_rate=1e9, reads=True):
        self.world, self.is_relay, self.send_rate, self.reads = world, is_relay, send_rate, reads
        self.account = world.pool.ledger.new_account()
        self.account.move_to(tenant)
        self.account.charge(CONNECTION_BYTES, CONNECTIONS)
        world.pool.connections += 1
        self.outcomes, self.open, self.stream_id = Counter(), {}, -1
        self.window, self.stream_window, self.allowance = 65_535, 65_535, send_rate * STEP_S
        self.is_paused = self.was_paused = False
        self._decoder, self._received = hpack.Decoder(64 * KIB), bytearray()
        self.socket = bytearray(frames.PREFACE + frames.settings({frames.IS_RELAY: int(is_relay)}))
        self.protocol = GrpcProtocol(world.server, self, world.clock.now)
        self.protocol.connection.out.append(self.protocol.connection.windows.grow())  # as with TLS
        world.clients.append(self)

    def call(self, path, request=b"", timeout_s=None, *, is_stream=False, sent_bytes=None):
        """With `sent_bytes`, the client stalls after that much of the request."""
        self.stream_id += 2
        extra = [] if timeout_s is None else [(b"grpc-timeout", b"%dm" % (1000 * timeout_s))]
        block = hpack.encode_stateless(request_fields(path, extra))
        self.socket += frames.frame(frames.HEADERS, frames.END_HEADERS, self.stream_id, block)
        unsent = memoryview(b"" if is_stream else message(request))[:sent_bytes]
        deadline = self.world.clock.now + (timeout_s or 1e9)
        opened = Request(path, unsent, deadline, self.stream_window, is_stream or sent_bytes is not None)
        self.open[self.stream_id] = opened
        self._send(self.stream_id, opened)
        return opened

    def write_message(self, stream, request):
        stream.unsent = memoryview(bytes(stream.unsent) + message(request))

    def count(self, path=None):
        return sum(path in (None, request.path) for request in self.open.values())

    def errors(self):
        return {outcome: count for outcome, count in self.outcomes.items() if outcome[1]}

    def step(self):
        self._receive()
        self.allowance = self.send_rate * STEP_S
        for stream_id, request in list(self.open.items()):
            if request.deadline <= self.world.clock.now:
                self.socket += frames.rst_stream(stream_id, frames.ErrorCode.CANCEL)
                self._end(stream_id, *TIMED_OUT)
            elif request.unsent:
                self._send(stream_id, request)
        for _ in range(64):
            if not self.socket or self.is_paused:
                break
            read = bytes(self.socket[:READ_BYTES])
            del self.socket[:READ_BYTES]
            self.protocol.data_received(read)

    def _send(self, stream_id, request):
        while (size := int(min(len(request.unsent), 16 * KIB, self.window, request.window, self.allowance))) > 0:
            piece, request.unsent = request.unsent[:size], request.unsent[size:]
            self.socket += data(stream_id, bytes(piece), end=not (request.unsent or request.is_stream))
            self.window, request.window, self.allowance = (
                self.window - size,
                request.window - size,
                self.allowance - size,
            )

    def _receive(self):
        received, self._received = split(bytes(self._received)), bytearray()
        for frame in received:
            request = self.open.get(frame.stream_id)
            if frame.kind == frames.SETTINGS and not frame.flags:
                window = dict(iter_unpack(">HI", frame.payload)).get(frames.INITIAL_WINDOW_SIZE, self.stream_window)
                for other in self.open.values():
                    other.window += window - self.stream_window
                self.stream_window = window
            elif frame.kind == frames.PING and not frame.flags:
                self.socket += frames.ping(frame.payload, ack=True)
            elif frame.kind == frames.WINDOW_UPDATE and not frame.stream_id:
                self.window += frame.number
            elif frame.kind == frames.DATA and frame.payload and self.reads:
                size = len(frame.payload)
                self.socket += frames.window_update(0, size) + frames.window_update(frame.stream_id, size)
            if request is not None:
                self._on_stream_frame(frame, request)

    def _on_stream_frame(self, frame, request):
        if frame.kind == frames.WINDOW_UPDATE:
            request.window += frame.number
        elif frame.kind == frames.DATA:
            request.responses += 1
        elif frame.kind == frames.RST_STREAM:
            self._end(frame.stream_id, Code.UNAVAILABLE, "reset")
        elif frame.kind == frames.HEADERS and frame.flags & frames.END_STREAM:
            fields = dict(self._decoder.fields(self._decoder.decode(frame.payload)))
            text = codec.decode_status_message(fields.get(b"grpc-message", b""))
            self._end(frame.stream_id, int(fields[b"grpc-status"]), text)

    def _end(self, stream_id, code, text):
        self.outcomes[self.open.pop(stream_id).path, code, text] += 1

    def close(self):
        self.protocol.connection_lost(None)
        self.account.charge(-CONNECTION_BYTES, CONNECTIONS)
        self.world.pool.connections -= 1
        self.world.clients.remove(self)

    # The transport.

    def get_extra_info(self, name):
        return {"account": self.account, "peername": ("192.0.2.1", 1)}.get(name)

    def write(self, output):
        self._received += output

    def writelines(self, pieces):
        self.write(b"".join(pieces))

    def pause_reading(self):
        self.is_paused = self.was_paused = True

    def resume_reading(self):
        self.is_paused = False

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, **_limits):
        pass


class Echo:
    """Responds to each message of a stream. A watch is created once it fits, and stays until its stream closes."""

    def __init__(self, pool, stream, _head):
        self.stream, self.size_bytes = stream, 0
        self.waiting = WaitingWatches(pool.waiters, stream.account, self._serve)

    def on_message(self, request):
        if not self.waiting.hold(WatchRequest.FromString(request), request):
            self._serve(request)
        elif self.waiting.is_full:
            self.stream.pause_reading()

    def _serve(self, request):
        if WatchRequest.FromString(request).HasField("create_request"):
            self.size_bytes += watch_bytes(b"", b"")
            self.stream.account.charge(watch_bytes(b"", b""), CONNECTIONS)
        self.stream.send(b"")

    def on_cancel(self, _reason):
        self.waiting.close()
        self.stream.account.charge(-self.size_bytes, CONNECTIONS)

    def on_writable(self):
        pass


class World:
    """The backend serves the connections in turn. A context manager, because it replaces the clock."""

    def __init__(self, calls_per_s):
        self.clock, self.clients, self.calls_per_s = Clock(), [], calls_per_s
        self.backlog, self.peak_bytes, self._steps = {}, 0, 0
        later = self.clock.call_later
        loop = SimpleNamespace(call_later=later, call_soon=partial(later, 0), time=self.clock.time)
        loop.call_at = lambda at, callback: later(at - self.clock.now, callback)
        self._patches = [
            patch.object(asyncio, "get_running_loop", lambda: loop),
            patch.object(time, "monotonic", self.clock.time),
            patch.object(shares, "clients", POOL_BYTES),
            patch.object(Server, "suspend_ticks", lambda *_: None),  # `step` ticks every connection itself
        ]

    def __enter__(self):
        for each in self._patches:
            each.start()
        self.pool = MemoryPool(self.clock.call_later, self.clock.time)
        streams = dict.fromkeys((methods.WATCH, methods.KEEP_ALIVE), partial(Echo, self.pool))
        unary = dict.fromkeys((*methods.UNARY, methods.HEALTH_CHECK), self._handle)
        limits = ServerLimits(max_stream_window_bytes=2 * MIB, keepalive_min_time_s=None, high_water_bytes=64 * KIB)
        self.server = Server(unary=unary, streams=streams, limits=limits, pool=self.pool)
        return self

    def __exit__(self, *_):
        for each in self._patches:
            each.stop()

    def _handle(self, call, head, request):
        if head.path == methods.RANGE and request:
            self.pool.output.run(call.account, RESPONSE_BYTES, lambda: call.reply(bytes(RESPONSE_BYTES)))
        elif head.path in (methods.RANGE, methods.HEALTH_CHECK):
            call.reply(b"")
        else:
            self.backlog.setdefault(call.connection, deque()).append((call, request))

    def held_bytes(self):
        """The requests that the server holds, counted without the pool."""
        executing = sum(len(request) for calls in self.backlog.values() for _, request in calls)
        return executing + sum(client.protocol.connection.windows.unfinished_bytes for client in self.clients)

    def step(self):
        for client in self.clients:
            client.step()
        self.peak_bytes = max(self.peak_bytes, self.pool.ledger.used_bytes)
        for _ in range(round(self.calls_per_s * STEP_S)):
            if self.backlog:
                calls = self.backlog.pop(connection := next(iter(self.backlog)))
                calls.popleft()[0].reply(b"")
                self.backlog.update({connection: calls} if calls else {})
        self.clock.advance(STEP_S)
        self._steps += 1
        if self._steps % round(1 / STEP_S) == 0:
            self.pool.tick()
            for client in self.clients:
                client.protocol.tick(self.clock.now)
