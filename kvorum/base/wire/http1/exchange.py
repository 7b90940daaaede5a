"""One HTTP/1.1 request and its response, as a handler sees them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum.base.wire.exchange import EncodedFields
from kvorum.base.wire.http1.simple import Headers

if TYPE_CHECKING:
    from kvorum.base.wire.http1.connection import Http1Connection


class Http1Exchange:
    """One request and its reply.

    Callbacks are plain attributes: `on_disconnect` is called once when the client goes before the reply is finished,
    `on_writable` when `writable` turned true again. What is written after the end is dropped.
    """

    __slots__ = (
        "_connection",
        "_on_chunk",
        "_on_end",
        "ended",
        "headers",
        "is_finite",
        "method",
        "on_disconnect",
        "on_writable",
        "peer",
        "started",
        "target",
        "whole_body",
    )

    def __init__(
        self,
        connection: Http1Connection,
        method: bytes,
        target: bytes,
        headers: Headers,
        whole_body: bytes | None = None,
    ) -> None:
        self._connection: Http1Connection | None = connection
        self.peer = connection.peer
        self.method = method.decode("ascii")
        self.target = target.decode("latin-1")
        self.headers: list[tuple[bytes, bytes]] = list(headers)
        self.whole_body = whole_body
        """The body of a simple request, even if it is empty. It is None for a request that h11 parses."""
        self.on_disconnect: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None
        self.started = self.is_finite = False
        self.ended = False
        """Whether the response is finished or aborted; further output is dropped."""
        self._on_chunk: Callable[[bytes], None] | None = None
        self._on_end: Callable[[], None] | None = None

    @property
    def has_body(self) -> bool:
        return self.header(b"transfer-encoding") is not None or self.header(b"content-length") not in (None, b"0")

    @property
    def writable(self) -> bool:
        return self._connection is not None and not self._connection.congested

    def header(self, name: bytes) -> bytes | None:
        for key, value in self.headers:
            if key == name:
                return value
        return None

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        if self._connection is not None:  # otherwise nothing would release the callbacks
            self._on_chunk = on_chunk
            self._on_end = on_end
            self._connection.start_reading_body()

    def pause_reading(self) -> None:
        if self._connection is not None:
            self._connection.pause_body()

    def resume_reading(self) -> None:
        if self._connection is not None:
            self._connection.resume_body()

    def respond(self, status: int, headers: Headers, body: bytes) -> None:
        connection = self._connection
        if self.ended or connection is None:
            return
        assert not self.started
        self.started = True
        if type(headers) is EncodedFields and connection.try_respond_at_once(status, headers.lines, body):
            self._release()
            return
        connection.send_head(status, [*headers, (b"content-length", b"%d" % len(body))], is_whole=True)
        connection.send_chunk(body)
        self._finish()

    def start(self, status: int, headers: Headers) -> None:
        """Begins a reply of unknown length: chunked, or until close for an HTTP/1.0 client."""
        if self.ended or self._connection is None:
            return
        assert not self.started
        self.started = True
        self._connection.send_head(status, headers)

    def write(self, chunk: bytes) -> None:
        if not self.ended and self._connection is not None:
            self._connection.send_chunk(chunk)

    def finish(self) -> None:
        if not self.ended:
            self._finish()

    def abort(self) -> None:
        """Closes the connection, which tells the client that the response is incomplete. Calls `on_disconnect`."""
        if (connection := self._connection) is not None:
            self.on_client_disconnect()
            connection.abort()

    def switch(self, headers: Headers, protocol: asyncio.Protocol) -> bool:
        """Responds with 101 and hands the transport to another protocol, such as WebSocket, calling its
        `connection_made` first. Returns False, with no effect, if the request is not an upgrade or has a body, or the
        client has disconnected."""
        connection = self._connection
        if connection is None or self.has_body or self.header(b"upgrade") is None:
            return False
        assert not self.started
        self.started = True
        self._release()
        connection.switch(headers, protocol)
        return True

    def _finish(self) -> None:
        connection = self._connection
        self._release()
        if connection is not None:
            connection.finish()

    # For the connection.

    @property
    def reads_body(self) -> bool:
        return self._on_chunk is not None

    def feed(self, chunk: bytes) -> None:
        if self._on_chunk is not None:
            self._on_chunk(chunk)

    def end_body(self) -> None:
        on_end = self._on_end
        self._on_chunk = self._on_end = None
        if on_end is not None:
            on_end()

    def on_client_disconnect(self) -> None:
        on_disconnect = self.on_disconnect
        if not self.ended:
            self._release()
            if on_disconnect is not None:
                on_disconnect()

    def _release(self) -> None:
        self.ended = True
        self._connection = None
        self.on_disconnect = self.on_writable = None
        self._on_chunk = self._on_end = None
