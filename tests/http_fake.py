"""An HTTP/1.1 exchange without a connection, and services that record their calls."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, cast

import orjson
from google.protobuf.message import Message

from kvorum.base.wire.exchange import Fields
from kvorum.base.wire.grpc.server_connection import CancelReason
from kvorum.base.wire.peer import Peer


class FakeExchange:
    """Records the response: `status`, `reply_headers`, `chunks`, and whether it is `finished`."""

    whole_body: bytes | None = None
    is_finite = False

    def __init__(self, method: str, target: str, headers: dict[str, str] | None = None) -> None:
        self.method = method
        self.target = target
        self.peer = Peer("192.0.2.1:4711")
        self.headers = [(name.lower().encode(), value.encode()) for name, value in (headers or {}).items()]
        self.writable = True
        self.on_disconnect: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None
        self.body_readers: tuple[Callable[[bytes], None], Callable[[], None]] | None = None
        self.paused = False
        self.status: int | None = None
        self.reply_headers: dict[str, str] = {}
        self.chunks: list[bytes] = []
        self.chunked = False
        self.finished = False
        self.disconnected = False
        self.has_body = False
        self.switched: asyncio.Protocol | None = None

    @property
    def ended(self) -> bool:
        return self.finished or self.disconnected

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        assert self.body_readers is None
        self.body_readers = (on_chunk, on_end)

    def pause_reading(self) -> None:
        assert not self.paused
        self.paused = True

    def resume_reading(self) -> None:
        assert self.paused
        self.paused = False

    def respond(self, status: int, headers: Fields, body: bytes) -> None:
        if not self.disconnected:
            self.start(status, headers)
            self.chunked = False
            self.chunks.append(body)
            self.finish()

    def start(self, status: int, headers: Fields) -> None:
        if self.disconnected:
            return
        assert self.status is None, "responded twice"
        self.status = status
        self.chunked = True
        self.reply_headers = {name.decode().lower(): value.decode() for name, value in headers}
        assert len(self.reply_headers) == len(headers), "duplicate header"

    def write(self, chunk: bytes) -> None:
        if self.disconnected:
            return
        assert self.status is not None and not self.finished
        self.chunks.append(chunk)

    def finish(self) -> None:
        if self.disconnected:
            return
        assert self.status is not None and not self.finished
        self.finished = True
        self._release()

    def switch(self, headers: Fields, protocol: asyncio.Protocol) -> bool:
        if self.has_body:
            return False
        self.start(101, headers)
        self.switched = protocol
        self._release()
        self.transport = FakeTransport()
        protocol.connection_made(cast(asyncio.Transport, self.transport))
        return True

    def _release(self) -> None:
        self.on_disconnect = self.on_writable = self.body_readers = None

    # the client's side, for tests

    def body(self, *chunks: bytes, end: bool = True) -> None:
        """Sends the request body, and by default ends it. Chunks after the response are dropped."""
        for chunk in chunks:
            if self.body_readers is not None:
                self.body_readers[0](chunk)
        if end and self.body_readers is not None:
            self.body_readers[1]()

    def disconnect(self) -> None:
        assert not self.finished
        self.disconnected = True
        on_disconnect = self.on_disconnect
        self._release()
        if on_disconnect is not None:
            on_disconnect()

    @property
    def reply(self) -> bytes:
        return b"".join(self.chunks)

    @property
    def json(self) -> Any:
        return orjson.loads(self.reply)

    @property
    def lines(self) -> list[Any]:
        """The reply as a stream's lines."""
        assert self.reply == b"" or self.reply.endswith(b"\n")
        return [orjson.loads(line) for line in self.reply.splitlines()]


class FakeTransport:
    """The transport of an upgraded connection; records writes and state changes."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.unsent_bytes = 0
        self.paused = False
        self.closed = False
        self.aborted = False

    def write(self, data: bytes) -> None:
        assert not self.is_closing()
        self.written += data

    def get_extra_info(self, _name: str) -> None:
        return None

    def get_write_buffer_size(self) -> int:
        return self.unsent_bytes

    def pause_reading(self) -> None:
        assert not self.paused
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    def is_closing(self) -> bool:
        return self.closed or self.aborted

    def close(self) -> None:
        self.closed = True

    def abort(self) -> None:
        self.aborted = True


def run_inline[T](work: Callable[[], T], done: Callable[[T], None]) -> None:
    """Stands in for a worker thread, and runs the job at once."""
    done(work())


class ManualThread:
    """A worker thread whose jobs wait until the test runs them."""

    def __init__(self) -> None:
        self.pending: list[tuple[Callable[[], Any], Callable[[Any], None]]] = []

    def run[T](self, work: Callable[[], T], done: Callable[[T], None]) -> None:
        self.pending.append((work, done))

    def run_next(self) -> None:
        work, done = self.pending.pop(0)
        done(work())


class FakeUnary:
    """A unary handler that responds at once with `response`: a message, an error, or None to leave the call pending."""

    def __init__(self, request_type: type[Message]) -> None:
        self.request_type = request_type
        self.response: Message | tuple[int, str] | None = None
        self.calls: list[tuple[Any, int, Any, Message]] = []

    def __call__(self, call, head: Any, message: bytes) -> None:
        self.calls.append((call, head, self.request_type.FromString(message)))
        if isinstance(self.response, tuple):
            call.fail(*self.response)
        elif self.response is not None:
            call.reply(self.response.SerializeToString())

    @property
    def only_request(self) -> Any:
        (call,) = self.calls
        return call[2]


class FakeStreams:
    """A stream handler that records its callbacks: ("message", request), ("half_close",), ("cancel", reason), ..."""

    def __init__(self, request: type[Message]) -> None:
        self.request = request
        self.events: list[tuple[Any, ...]] = []
        self.stream: Any = None
        self.head: Any = None
        self.message_hook: Callable[[Any], None] = lambda _request: None

    def __call__(self, stream: Any, head: Any) -> FakeStreams:
        self.stream = stream
        self.head = head
        return self

    def on_message(self, message: bytes) -> None:
        request = self.request.FromString(message)
        self.events.append(("message", request))
        self.message_hook(request)

    def on_half_close(self) -> None:
        self.events.append(("half_close",))

    def on_cancel(self, reason: CancelReason) -> None:
        self.events.append(("cancel", reason))

    def on_writable(self) -> None:
        self.events.append(("writable",))

    @property
    def requests(self) -> list[Any]:
        return [event[1] for event in self.events if event[0] == "message"]
