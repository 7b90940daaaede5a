"""WebSocket transport for the JSON gateway (J27, RFC 6455).

The gateway sees a POST: incoming messages form the body, and each response line becomes a message. wsproto does the
framing. `kvorum.base.wire` has parsed the handshake request, so only the response is built here.
"""

from __future__ import annotations

import asyncio
import codecs
from collections.abc import Callable
from functools import partial
from typing import Final, cast

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, TextMessage
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import generate_accept_token

from kvorum.base.timers import CallLater, Timer
from kvorum.base.wire.exchange import Exchange, Fields, field_values
from kvorum.base.wire.transport.linger import Linger

VERSION: Final = "13"

MAX_UNSENT_BYTES: Final = 32 << 20
"""Limit on responses buffered for a sender that ignores `writable`. Exceeding it aborts the connection."""

CLOSE_WAIT_S: Final = 2.0

_BEARER: Final = "bearer"


class BadHandshakeError(Exception):
    """An invalid WebSocket handshake, with the HTTP status and text to return."""


def is_websocket_upgrade(headers: Fields) -> bool:
    return "websocket" in _tokens(headers, b"upgrade") and "upgrade" in _tokens(headers, b"connection")


def accept(exchange: Exchange) -> Fields:
    """The headers of the 101 response. Raises BadHandshakeError (RFC 6455, section 4.2)."""
    headers = exchange.headers
    keys = [value for name, value in headers if name == b"sec-websocket-key"]
    if exchange.method != "GET":
        raise BadHandshakeError(405, "Method Not Allowed\n")
    if field_values(headers, b"sec-websocket-version") != [VERSION] or len(keys) != 1 or not keys[0]:
        raise BadHandshakeError(400, "Bad Request\n")
    response_headers = [
        (b"Upgrade", b"websocket"),
        (b"Connection", b"Upgrade"),
        (b"Sec-WebSocket-Accept", generate_accept_token(keys[0])),
    ]
    if _tokens(headers, b"sec-websocket-protocol")[:1] == [_BEARER]:
        response_headers.append((b"Sec-WebSocket-Protocol", b"Bearer"))
    return response_headers


def call_headers(headers: Fields) -> list[tuple[bytes, bytes]]:
    """The call's headers. Browser scripts cannot set `Authorization`, so it is taken from the `token` cookie, or else
    from `Sec-WebSocket-Protocol: Bearer, TOKEN`."""
    token = ""
    offered = [part.strip() for value in field_values(headers, b"sec-websocket-protocol") for part in value.split(",")]
    if len(offered) > 1 and offered[0].lower() == _BEARER:
        token = offered[1]
    for value in field_values(headers, b"cookie"):
        for part in value.split(";"):
            name, _, cookie_value = part.strip().partition("=")
            if name == "token":
                token = cookie_value.strip('"')
    if not token:
        return list(headers)
    others = [field for field in headers if field[0] != b"authorization"]
    return [*others, (b"authorization", token.encode("utf-8", "replace"))]


def _tokens(headers: Fields, name: bytes) -> list[str]:
    """The elements of a comma-separated header, in lower case."""
    return [part.strip().lower() for value in field_values(headers, name) for part in value.split(",")]


class JsonSocket(asyncio.Protocol):
    """The protocol of an upgraded connection, and the `Exchange` for its single call."""

    method = "POST"
    is_finite = False

    def __init__(
        self,
        handshake: Exchange,
        start_call: Callable[[JsonSocket], None],
        call_later: CallLater,
        *,
        one_message: bool,
        limit_bytes: int,
    ) -> None:
        """`start_call` starts the call after the upgrade. `one_message` ends the body after the first message, since
        the client cannot half-close. `limit_bytes` is the maximum message size."""
        self.target = handshake.target
        self.peer = handshake.peer
        self.headers = call_headers(handshake.headers)
        self.on_disconnect: Callable[[], None] | None = None
        self.on_writable: Callable[[], None] | None = None
        self._start_call = start_call
        self._call_later = call_later
        self._one_message = one_message
        self._limit_bytes = limit_bytes
        self._message_bytes = 0
        self._socket = Connection(ConnectionType.SERVER)
        self._transport: asyncio.Transport | None = None
        self._decoder = codecs.getincrementaldecoder("utf-8")()
        self._is_in_message = False
        self._congested = False
        self._timer: Timer | None = None
        self._on_chunk: Callable[[bytes], None] | None = None
        self._on_end: Callable[[], None] | None = None

    # Transport callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have asyncio's methods but do not subclass its types.
        self._transport = cast(asyncio.Transport, transport)
        self._start_call(self)

    def data_received(self, data: bytes) -> None:
        if self._socket.state not in (ConnectionState.OPEN, ConnectionState.LOCAL_CLOSING):
            return  # ignore data after a close frame
        self._socket.receive_data(data)
        for event in self._socket.events():
            self._on_event(event)

    def connection_lost(self, _exc: Exception | None) -> None:
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._notify_disconnect()

    def pause_writing(self) -> None:
        self._congested = True

    def resume_writing(self) -> None:
        self._congested = False
        if self.on_writable is not None:
            self.on_writable()

    # The `Exchange` interface.

    whole_body = None

    @property
    def ended(self) -> bool:
        return self._transport is None

    @property
    def writable(self) -> bool:
        return self._transport is not None and not self._congested

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def stream_body(self, on_chunk: Callable[[bytes], None], on_end: Callable[[], None]) -> None:
        self._on_chunk = on_chunk
        self._on_end = on_end

    def pause_reading(self) -> None:
        """See Exchange. This also delays pongs, because pings queue behind the unread message."""
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._transport.resume_reading()

    def respond(self, _status: int, _headers: Fields, body: bytes) -> None:
        """See Exchange: one message; an error's status is also in its JSON."""
        self.write(body + b"\n")
        self.finish()

    def start(self, _status: int, _headers: Fields) -> None:
        """See Exchange. A no-op: the handshake already sent the response headers."""

    def write(self, chunk: bytes) -> None:
        """See Exchange: one message per line. An incomplete line is sent as a fragment."""
        if self._socket.state is ConnectionState.OPEN:
            *lines, rest = self._decoder.decode(chunk).split("\n")
            for line in lines:
                if line or self._is_in_message:
                    self._is_in_message = False
                    self._send(TextMessage(data=line))
            if rest:
                self._is_in_message = True
                self._send(TextMessage(data=rest, message_finished=False))

    def finish(self) -> None:
        """See Exchange: begins the closing handshake."""
        self.write(b"\n")
        self._clear_callbacks()
        self._close(CloseReason.NORMAL_CLOSURE)

    def switch(self, _headers: Fields, _protocol: asyncio.Protocol) -> bool:
        """See Exchange. Always fails, because the connection is already upgraded."""
        return False

    # Internals.

    def _on_event(self, event: Event) -> None:
        match event:
            case TextMessage() | BytesMessage():
                self._on_message(event)
            case Ping():
                if self._socket.state is ConnectionState.OPEN:
                    self._send(event.response())
            case CloseConnection():
                self._on_close(event)
            case _:
                pass  # a pong needs no response

    def _on_message(self, event: TextMessage | BytesMessage) -> None:
        if self._on_chunk is None:
            return  # the call has finished or takes no more input
        data = event.data.encode() if isinstance(event, TextMessage) else bytes(event.data)
        self._message_bytes += len(data)
        if self._message_bytes > self._limit_bytes:
            self._notify_disconnect()
            self._close(CloseReason.MESSAGE_TOO_BIG)
            return
        self._on_chunk(data)
        if not event.message_finished:
            return
        self._message_bytes = 0
        on_chunk, on_end = self._on_chunk, self._on_end
        if on_chunk is None or on_end is None:
            return
        on_chunk(b"\n")  # keeps tokens of adjacent messages apart
        if self._one_message:
            self._on_chunk = self._on_end = None
            on_end()

    def _on_close(self, event: CloseConnection) -> None:
        """Handles the client's close frame, or a protocol error, for which `event` is the close frame to send."""
        self._notify_disconnect()
        if self._socket.state is ConnectionState.OPEN:
            self._close(event.code, event.reason or "")
        elif self._socket.state is ConnectionState.REMOTE_CLOSING:
            self._send(event.response())
        if self._socket.state is not ConnectionState.LOCAL_CLOSING and self._transport is not None:
            self._transport.close()

    def _close(self, code: int, reason: str = "") -> None:
        if self._socket.state is ConnectionState.OPEN:
            self._send(CloseConnection(code=code, reason=reason))
            if self._transport is not None:
                self._timer = self._call_later(CLOSE_WAIT_S, partial(self._abort_after, Linger(), 0.0))
                if not self._transport.is_closing():
                    self._transport.resume_reading()  # for the client's close frame; no error if it is not paused

    def _abort_after(self, linger: Linger, waited_s: float) -> None:
        if self._transport is None or linger.is_over(self._transport, waited_s):
            self.abort()
        else:
            self._timer = self._call_later(CLOSE_WAIT_S, partial(self._abort_after, linger, waited_s + CLOSE_WAIT_S))

    def _send(self, event: Event) -> None:
        data = self._socket.send(event)
        transport = self._transport
        if transport is not None and not transport.is_closing():
            transport.write(data)
            if transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
                transport.abort()

    def _notify_disconnect(self) -> None:
        """Notifies the call, once, that the client is disconnected or being dropped."""
        on_disconnect = self.on_disconnect
        self._clear_callbacks()
        if on_disconnect is not None:
            on_disconnect()

    def _clear_callbacks(self) -> None:
        self.on_disconnect = self.on_writable = self._on_chunk = self._on_end = None
