"""Plain HTTP requests over HTTP/2, which browsers and curl negotiate on a TLS listener.

The exchange has the interface of `Http1Exchange`, so that one handler serves both.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, Protocol

from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.dates import http_date
from kvorum.base.wire.grpc.head import HttpRequest
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.routes import CancelReason

if TYPE_CHECKING:
    import asyncio

    from kvorum.base.wire.grpc.server_connection import ServerConnection

Headers = Sequence[tuple[bytes, bytes]]

_CONNECTION_FIELDS: Final = frozenset((b"connection", b"keep-alive", b"transfer-encoding", b"upgrade"))
"""Connection-specific fields, valid in HTTP/1.1 but forbidden in HTTP/2 (RFC 9113, section 8.2.2)."""


class Http2Handler(Protocol):
    def handle(self, exchange: Http2Exchange) -> None:
        """Called once per request, when its headers arrive. The handler may respond now or later."""


class HeldBody:
    """Body chunks that the handler has not read yet, bounded by the stream's window."""

    __slots__ = ("held_bytes", "parts")

    missing_bytes = 0
    """A body has no messages to complete."""

    def __init__(self) -> None:
        self.parts: list[bytes] = []
        self.held_bytes = 0


class Http2Exchange(Stream):
    """One request and its reply; see `Http1Exchange`. The stream is not read before `stream_body`."""

    __slots__ = (
        "_connection",
        "_on_chunk",
        "_on_end",
        "headers",
        "is_finite",
        "method",
        "on_disconnect",
        "on_writable",
        "peer",
        "reader",
        "slot",
        "started",
        "target",
    )

    whole_body = None

    def __init__(self, connection: ServerConnection, stream_id: int, request: HttpRequest) -> None:
        super().__init__(stream_id, connection.peer_initial_window, connection.windows.stream_window)
        self._connection = connection
        # The connection's own peer must live as long as this copy, or `Server.check_clients` loses track of it.
        self.peer = connection.peer.for_http()
        self.method = request.method.decode("latin-1")
        self.target = request.target.decode("latin-1")
        self.headers: list[tuple[bytes, bytes]] = list(request.fields)
        """Names in lower case; `host` is the request's authority."""
        self.on_disconnect: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None
        self.started = self.is_finite = False
        self.reading = False
        self.reader = HeldBody()
        self.slot = 0  # the handler enforces any deadline
        self._on_chunk: Callable[[bytes], None] | None = None
        self._on_end: Callable[[], None] | None = None

    @property
    def account(self) -> Account:
        return self.peer.session.account

    @property
    def response_started(self) -> bool:
        return self.started

    @property
    def ended(self) -> bool:
        return self.local_closed or self.tail is not None

    @property
    def writable(self) -> bool:
        """False above the high-water mark or while the socket is full; `on_writable` is then called later."""
        if self.ended or self.throttled:
            return False
        if self._connection.congested:
            self._connection.throttle(self)
            return False
        return True

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        if not self.ended:  # otherwise nothing would release the callbacks
            self._on_chunk = on_chunk
            self._on_end = on_end
            self.resume_reading()

    def pause_reading(self) -> None:
        """Pauses delivery of the body; at most one stream window is buffered."""
        self.reading = False

    def resume_reading(self) -> None:
        if self._on_chunk is not None and not self.reading:
            self.reading = True
            self._deliver_buffered()
            if self.reading and not self.remote_closed:
                self._connection.replenish(self)

    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        if not self.ended:
            self.start(status, [*headers, (b"content-length", b"%d" % len(body))])
            self.write(body)
            self.finish()

    def start(self, status: int, headers: Headers) -> None:
        if self.ended:
            return
        assert not self.started
        self.started = True
        fields = [(b":status", b"%d" % status), (b"date", http_date(time.time()))]
        fields += [(name.lower(), value) for name, value in headers if name.lower() not in _CONNECTION_FIELDS]
        self._connection.send_http_headers(self, hpack.encode_stateless(fields))

    def write(self, chunk: bytes) -> None:
        if self.ended or not chunk or self.method == "HEAD":
            return
        connection = self._connection
        if self.queued_bytes and self.queued_bytes + len(chunk) > connection.limits.stream_queue_bytes:
            self._abort()
        else:
            connection.send_data(self, chunk)

    def finish(self) -> None:
        if not self.ended:
            self._release()
            self._connection.send_tail(self, frames.head(frames.DATA, frames.END_STREAM, self.id, 0))

    def abort(self) -> None:
        """Resets the stream, which tells the client that the response is incomplete. Calls `on_disconnect`."""
        if not self.ended:
            self._abort()

    def switch(self, _headers: Headers, _protocol: asyncio.Protocol) -> bool:
        """Always False: HTTP/2 has no upgrade, and WebSocket over HTTP/2 (RFC 8441) is not supported."""
        return False

    # For the connection.

    def on_data(self, connection: ServerConnection, data: bytes, start: int, end: int, end_stream: bool) -> None:
        if start == end or self.ended:
            pass
        elif self.reading and not self.reader.parts and self._on_chunk is not None:
            self._on_chunk(data[start:end])
        else:
            self.reader.parts.append(data[start:end])
            self.reader.held_bytes += end - start
            if not connection.input_budget.count(self.account, end - start):
                self._abort()
        if end_stream:
            self._deliver_buffered()

    def on_end_without_data(self, connection: ServerConnection) -> None:
        self._deliver_buffered()

    def on_aborted(self, connection: ServerConnection, reason: CancelReason) -> None:
        on_disconnect = self.on_disconnect
        self._release()
        if on_disconnect is not None:
            on_disconnect()

    def _deliver_buffered(self) -> None:
        held = self.reader
        while self.reading and held.parts and self._on_chunk is not None:
            part = held.parts.pop(0)
            held.held_bytes -= len(part)
            self._connection.on_input_freed(self, len(part))
            self._on_chunk(part)
        if self.reading and self.remote_closed and not held.parts:
            on_end, self._on_chunk, self._on_end = self._on_end, None, None
            if on_end is not None:
                on_end()

    def drop_response(self) -> None:
        """As `abort`, also for a response that is finished but not sent."""
        if not self.local_closed:
            self._abort()

    def _abort(self) -> None:
        """Aborts an exchange that exceeds the input or output buffer limit."""
        on_disconnect = self.on_disconnect
        self._release()
        self._connection.reset_http(self, ErrorCode.ENHANCE_YOUR_CALM)
        if on_disconnect is not None:
            on_disconnect()

    def _release(self) -> None:
        self.on_disconnect = self.on_writable = self._on_chunk = self._on_end = None


class DiscardedRequest(Stream):
    """The rest of an HTTP request whose response is complete. It is read so that a malformed end is still reported,
    for at most half a window and until the next tick."""

    __slots__ = ()

    response_started = True
    reader = None
    slot = 0

    def __init__(self, stream_id: int, recv_window: int) -> None:
        super().__init__(stream_id, 0, recv_window)
        self.local_closed = True
        self.reading = False
        self.tail = b""

    def on_data(self, connection: ServerConnection, data: bytes, start: int, end: int, end_stream: bool) -> None:
        if end_stream or self.recv_window < connection.windows.stream_window >> 1:
            connection.stop_request(self)
        if end_stream:  # curl 7.88 notices that its own frame has closed the stream only when further input arrives
            connection.send_control(frames.ping(bytes(8), ack=False))

    def on_end_without_data(self, connection: ServerConnection) -> None:
        connection.stop_request(self)

    def on_aborted(self, connection: ServerConnection, reason: CancelReason) -> None:
        """No handler is waiting."""


class RequestBodies:
    """A connection's state for request bodies that gRPC's framing does not cover."""

    __slots__ = ("has_discarded", "has_served_http", "remaining_bytes")

    def __init__(self) -> None:
        self.remaining_bytes: dict[int, int] = {}
        """The bytes still to come of each request with a content-length."""
        self.has_discarded = False
        """Whether a `DiscardedRequest` was opened since the last tick."""
        self.has_served_http = False
        """If so, a request may be discarded at any time."""

    def count(self, stream_id: int, size_bytes: int, end_stream: bool) -> bool:
        """Counts request data against its content-length. False on a mismatch (section 8.1.1)."""
        remaining = self.remaining_bytes.pop(stream_id, None)
        if remaining is None:
            return True
        if end_stream or size_bytes > remaining:
            return size_bytes == remaining
        self.remaining_bytes[stream_id] = remaining - size_bytes
        return True
