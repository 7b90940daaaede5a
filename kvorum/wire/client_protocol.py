"""The asyncio protocol that joins a gRPC client's socket to its sans-IO `ClientConnection`."""

import asyncio
import ssl
from typing import TYPE_CHECKING, Any, Final, cast

from kvorum.wire.client_connection import ClientConnection
from kvorum.wire.direct_write import hand_over, plain_descriptor
from kvorum.wire.sockets import prepare

if TYPE_CHECKING:
    from kvorum.wire.client import Channel

_WRITE_HIGH: Final = 256 * 1024
_WRITE_LOW: Final = 64 * 1024


class ClientProtocol(asyncio.Protocol):
    """The asyncio protocol of one client connection."""

    connection: ClientConnection

    def __init__(self, channel: "Channel") -> None:
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._flush_scheduled = False
        self._refusal: str | None = None
        self._descriptor = -1
        self.became_ready: asyncio.Future[None] = self._loop.create_future()
        """Resolves when the server's SETTINGS arrive; fails with ConnectionError if the connection closes first."""
        self.lost: asyncio.Future[None] = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        prepare(transport, self._channel.limits.unsent_bytes)
        self._transport.set_write_buffer_limits(high=_WRITE_HIGH, low=_WRITE_LOW)
        self._descriptor = plain_descriptor(transport)
        session: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        self.connection = self._channel.new_connection(self)
        if session is not None and session.selected_alpn_protocol() != "h2":
            self._refusal = "the server does not offer HTTP/2"
            self._transport.abort()
        else:
            self.write()

    def data_received(self, data: bytes) -> None:
        connection = self.connection
        ended: list[Any] = []
        connection.ended = ended
        try:
            connection.receive(bytes(data), self._loop.time())  # Windows' default loop passes a bytearray
        finally:
            connection.ended = None
        if connection.ready and not self.became_ready.done():
            self.became_ready.set_result(None)
            self._channel.ready(self)
        going_on = iter(ended)
        try:
            for call in going_on:
                call.go_on()
        except BaseException:  # an interrupted task must not affect the others
            for call in going_on:
                self._loop.call_soon(call.go_on)
            self.wake(connection)
            raise
        self.write()
        connection.room()

    def pause_writing(self) -> None:
        self.connection.set_congested(True)

    def resume_writing(self) -> None:
        self.connection.set_congested(False)
        self.write()
        self.connection.room()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.lost.done():
            return
        text = str(exc) if exc is not None else self.connection.going_text or "connection closed by the server"
        if self.connection.fault is not None:
            text = self.connection.fault.text
        if self._refusal is not None:
            text = self._refusal
        self._channel.losing(self, text)
        self.connection.lost(text)
        self._transport = None
        if not self.became_ready.done():
            self.became_ready.set_exception(ConnectionError(text))
            # The future may have no waiter left.
            self.became_ready.exception()
        self.lost.set_result(None)
        self._channel.gone(self)

    def wake(self, connection: Any) -> None:
        """The connection has output."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_soon)

    def write(self) -> None:
        """Passes this loop iteration's output to the transport."""
        transport = self._transport
        connection = self.connection
        if transport is None or transport.is_closing():
            connection.out.clear()
            return
        data = connection.take()
        if data:
            hand_over(self._descriptor, transport, data)
        if connection.unfinished:
            self._loop.call_soon(self._next_turn)
        elif connection.closed or connection.drained:
            transport.close()

    def retire(self) -> None:
        """Stops accepting calls, and closes when the open ones finish."""
        self.connection.retire()
        self.write()

    def abort(self, reason: str | None = None) -> None:
        """Aborts the connection; its calls fail with `reason`, if given."""
        if reason is not None:
            self._refusal = reason
        if self._transport is not None:
            self._transport.abort()

    def forsake(self) -> None:
        """Handles an attempt that was cancelled just after connecting: uvloop closes the socket without a callback, and
        its descriptor may be reused."""
        self.abort()
        self.connection_lost(ConnectionAbortedError("the connection attempt was cancelled"))

    def leave(self) -> None:
        """Close the connection."""
        self.connection.leave()
        self.write()
        # A second close detaches asyncio's TLS transport from its connection; `abort` then raises or does nothing.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()

    def _flush_soon(self) -> None:
        self._flush_scheduled = False
        self.write()

    def _next_turn(self) -> None:
        self.connection.next_turn()
        self.write()
        self.connection.room()
