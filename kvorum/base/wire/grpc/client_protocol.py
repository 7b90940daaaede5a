"""The asyncio protocol that joins a gRPC client's socket to its sans-IO `ClientConnection`."""

from __future__ import annotations

import asyncio
import ssl
from typing import TYPE_CHECKING, Any, Final, cast

from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.transport.sockets import discard_output_on_close, set_tcp_options, upload_state

if TYPE_CHECKING:
    from kvorum.base.wire.client import Channel

_WRITE_HIGH: Final = 256 * 1024
_WRITE_LOW: Final = 64 * 1024


class ClientProtocol(asyncio.Protocol):
    connection: ClientConnection

    def __init__(self, channel: Channel, peer: str = "") -> None:
        self.peer = peer
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._flush_scheduled = False
        self._abort_reason: str | None = None
        self.became_ready: asyncio.Future[None] = self._loop.create_future()
        """Resolves when the server's SETTINGS arrive; fails with ConnectionError if the connection closes first."""
        self.lost: asyncio.Future[None] = self._loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        set_tcp_options(transport, self._channel.limits.unsent_bytes)
        self._transport.set_write_buffer_limits(high=_WRITE_HIGH, low=_WRITE_LOW)
        session: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
        self.connection = self._channel.new_connection(self)
        if session is not None and session.selected_alpn_protocol() != "h2":
            self._abort_reason = "the server does not offer HTTP/2"
            self._transport.abort()
        else:
            self.write()

    def data_received(self, data: bytes) -> None:
        connection = self.connection
        finished_calls: list[Any] = []
        connection.finished_calls = finished_calls
        try:
            connection.receive(bytes(data), self._loop.time())  # Windows' default loop passes a bytearray
        finally:
            connection.finished_calls = None
        if connection.ready and not self.became_ready.done():
            self.became_ready.set_result(None)
            self._channel.on_connection_ready(self)
        to_resume = iter(finished_calls)
        try:
            for call in to_resume:
                call.resume()
        except BaseException:  # an interrupted task must not affect the others
            for call in to_resume:
                self._loop.call_soon(call.resume)
            self.wake(connection)
            raise
        self.write()
        connection.notify_if_ready()

    def pause_writing(self) -> None:
        self.connection.set_congested(True)

    def resume_writing(self) -> None:
        self.connection.set_congested(False)
        self.write()
        self.connection.notify_if_ready()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.lost.done():
            return
        text = str(exc) if exc is not None else self.connection.goaway_text or "connection closed by the server"
        if self.connection.violation is not None:
            text = self.connection.violation.text
        if self._abort_reason is not None:
            text = self._abort_reason
        self._channel.on_connection_closing(self, text)
        self.connection.on_connection_lost(text)
        self._transport = None
        if not self.became_ready.done():
            self.became_ready.set_exception(ConnectionError(text))
            # The future may have no waiter left.
            self.became_ready.exception()
        self.lost.set_result(None)
        self._channel.on_connection_lost(self)

    def wake(self, connection: Any) -> None:
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush_soon)

    def write(self) -> None:
        transport = self._transport
        connection = self.connection
        if transport is None or transport.is_closing():
            connection.out.clear()
            return
        data = connection.take_output()
        if data:
            transport.write(data)
        if connection.has_more_output:
            self._loop.call_soon(self._continue_writing)
        elif connection.closed or connection.drained:
            transport.close()

    def descriptor(self) -> int | None:
        """The socket's file descriptor, or None unless the connection is open."""
        transport = self._transport
        sock = None if transport is None or transport.is_closing() else transport.get_extra_info("socket")
        return None if sock is None else int(sock.fileno())

    def upload_state(self) -> tuple[int, int]:
        return (0, 0) if self._transport is None or self._transport.is_closing() else upload_state(self._transport)

    def retire(self) -> None:
        """Stops accepting calls, and closes when the open ones finish."""
        self.connection.retire()
        self.write()

    def tls_session(self) -> ssl.SSLObject | None:
        return None if self._transport is None else self._transport.get_extra_info("ssl_object")

    def abort(self, reason: str | None = None) -> None:
        """Aborts the connection; its calls fail with `reason`, if given."""
        if reason is not None:
            self._abort_reason = reason
        if self._transport is not None:
            if reason is not None and not self._transport.is_closing():
                discard_output_on_close(self._transport)
            self._transport.abort()

    def abort_cancelled_attempt(self) -> None:
        """Handles an attempt that was cancelled just after connecting: uvloop closes the socket without a callback, and
        its descriptor may be reused."""
        if self._transport is not None:
            self.abort()
            self.connection_lost(ConnectionAbortedError("the connection attempt was cancelled"))

    def close(self) -> None:
        self.connection.close_with_goaway()
        self.write()
        # A second close detaches asyncio's TLS transport from its connection; `abort` then raises or does nothing.
        if self._transport is not None and not self._transport.is_closing():
            self._transport.close()

    def _flush_soon(self) -> None:
        self._flush_scheduled = False
        self.write()

    def _continue_writing(self) -> None:
        self.connection.refill_output()
        self.write()
        self.connection.notify_if_ready()
