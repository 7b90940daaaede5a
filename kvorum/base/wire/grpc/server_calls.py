"""The state of a gRPC server's unary and streaming calls."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from kvorum.base.protocol.keyspaces import split_path
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.receive_windows import SMALL_MESSAGE_BYTES
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import CancelReason, Route, StreamHandler, UnaryRoute
from kvorum.errors import Code

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.server_connection import ServerConnection

_MESSAGES_PER_STEP = 128
"""A frame or a paused stream's window can hold thousands. A tenant's further ones wait for its next time slice."""


class UnaryCall(Stream):
    """A unary call between its headers and its reply."""

    __slots__ = ("head", "on_cancel", "reader", "route", "slot")

    def __init__(self, stream_id: int, send_window: int, recv_window: int, head: Head, route: UnaryRoute) -> None:
        # The base class's fields are set here: a second call of __init__ costs 0.15 us for each request.
        self.id = stream_id
        self.send_window = send_window
        self.recv_window = recv_window
        self.remote_closed = False
        self.local_closed = False
        self.reading = True
        self.throttled = False
        self.queue = None
        self.queue_offset = 0
        self.queued_bytes = 0
        self.tail = None
        self.head = head
        self.route = route
        self.slot = 0
        self.on_cancel: Callable[[], None] | None = None
        self.reader: codec.MessageReader | None = None
        """A large write keeps it after delivery, which marks the call for release from the write admission."""

    @property
    def response_started(self) -> bool:
        return self.tail is not None

    def on_data(self, connection: "ServerConnection", data: bytes, start: int, end: int, end_stream: bool) -> None:
        if end_stream and self.reader is None and end - start >= 5:
            flag, size = codec.unpack_prefix(data, start)
            if not flag and size == end - start - 5 and size <= connection.limits.message_bytes:
                route = self.route
                route.received += 1
                route.handler(connection, self.id, self.head, data[start + 5 : end])
                return
        self._buffer_message(connection, data, start, end, end_stream)

    def _buffer_message(
        self, connection: "ServerConnection", data: bytes, start: int, end: int, end_stream: bool
    ) -> None:
        """Slow path for a fragmented, compressed or invalid message."""
        if self.local_closed or self.tail is not None:
            return
        if self.reader is None:
            self.reader = codec.MessageReader(connection.limits.message_bytes, gzip=self.head.gzip)
        if not connection.buffer_input(self, memoryview(data)[start:end]):
            return
        reader = self.reader
        try:
            size_bytes = reader.next_size()
            if size_bytes is not None and reader.missing_bytes:
                raise codec.MessageError(Code.INTERNAL, "grpc: more than one message in a unary request")
            if end_stream and size_bytes is None:
                text = "unexpected EOF" if reader.held_bytes else "grpc: no message in a unary request"
                raise codec.MessageError(Code.INTERNAL, text)
        except codec.MessageError as error:
            connection.fail(self.id, error.code, error.text)
            return
        if end_stream and size_bytes is not None:
            if self.route.is_write and size_bytes > SMALL_MESSAGE_BYTES:
                keyspace = (split_path(self.head.path) or (0,))[0]
                connection.admission.submit(self, size_bytes, partial(self._deliver, connection, reader), keyspace)
            else:
                self.reader = None
                self._deliver(connection, reader)

    def _deliver(self, connection: "ServerConnection", reader: codec.MessageReader) -> None:
        """Decompresses only now, so that a waiting message takes no more memory than flow control has allowed."""
        connection.on_delivered(self, reader.held_bytes)
        try:
            message = reader.next()
        except codec.MessageError as error:
            connection.fail(self.id, error.code, error.text)
            return
        assert message is not None
        self.route.received += 1
        self.route.handler(connection, self.id, self.head, message)

    def on_end_without_data(self, connection: "ServerConnection") -> None:
        """END_STREAM came with headers or trailers."""
        self._buffer_message(connection, b"", 0, 0, True)

    def on_aborted(self, connection: "ServerConnection", reason: CancelReason) -> None:
        self.route.count_failed(Code.CANCELLED)
        self.notify_cancelled()

    def notify_cancelled(self) -> None:
        if self.on_cancel is not None:
            self.on_cancel()


class ServerStream(Stream):
    __slots__ = (
        "_half_close_due",
        "connection",
        "handler",
        "head",
        "reader",
        "response_started",
        "route",
        "slot",
    )

    def __init__(self, connection: "ServerConnection", stream_id: int, head: Head, route: Route) -> None:
        super().__init__(stream_id, connection.peer_initial_window, connection.windows.stream_window)
        self.connection = connection
        self.head = head
        self.route = route
        self.slot = 0
        self.handler: StreamHandler | None = None
        self.reader = codec.MessageReader(connection.limits.message_bytes, gzip=head.gzip)
        self._half_close_due = False
        self.response_started = False
        """Whether the response headers are sent or queued."""

    # For the handler.

    @property
    def peer(self) -> Peer:
        return self.connection.peer

    @property
    def buffered_bytes(self) -> int:
        return self.queued_bytes

    @property
    def writable(self) -> bool:
        """False above the high-water mark or while the socket is full; `on_writable` is then called later."""
        if self.throttled:
            return False
        if self.connection.congested and not self.local_closed and not self.connection.streams_may_queue:
            self.connection.throttle(self)
            return False
        return True

    def send(self, message: bytes) -> None:
        """Sends a message, or drops it if the stream is closed."""
        is_compressed = self.head.gzip and self.connection.may_compress(len(message))
        self.send_framed(codec.frame_gzip(message) if is_compressed else codec.frame(message), 1)

    def send_framed(self, framed: bytes, messages: int = 1) -> None:
        """Sends concatenated length-prefixed messages; `messages` is their number, for metrics."""
        if self.response_started and self.connection.try_send_frame(self, framed):
            self.route.sent += messages
        else:
            self._send_in_parts(framed, messages)

    def try_send_framed(self, framed: bytes, messages: int = 1) -> bool:
        """Like `send_framed`, but returns False without sending if the stream is not writable."""
        if self.response_started and not self.throttled and self.connection.try_send_frame(self, framed):
            self.route.sent += messages
        elif self.writable:
            self._send_in_parts(framed, messages)
        else:
            return False
        return True

    def _send_in_parts(self, framed: bytes, messages: int) -> None:
        """Splits the data at the peer's frame size, and queues the part that cannot be sent now."""
        if self.local_closed or self.tail is not None:
            return
        connection = self.connection
        if self.queued_bytes + len(framed) > connection.limits.stream_queue_bytes and self.queued_bytes:
            connection.fail_overflowed_stream(self)
            return
        if not self.response_started:
            self.response_started = True
            connection.send_reply_headers(self)
        self.route.sent += messages
        connection.send_data(self, framed)

    def end(self, code: int = 0, text: str = "") -> None:
        """Closes the stream with this status, after the queued data."""
        if self.local_closed or self.tail is not None:
            return
        self.handler = None
        self.connection.end_stream(self, code, text, self.response_started)

    def pause_reading(self) -> None:
        """Pauses `on_message`; at most one stream window is buffered."""
        self.reading = False

    def resume_reading(self) -> None:
        if self.reading:
            return
        self.reading = True
        self._deliver_buffered(self._half_close_due)
        if self.reading and not self.remote_closed:
            self.connection.replenish(self)

    # For the connection.

    def on_data(self, connection: "ServerConnection", data: bytes, start: int, end: int, end_stream: bool) -> None:
        handler = self.handler
        if handler is None:
            return
        if self.reading and not self.reader.held_bytes and end - start >= 5:
            flag, size = codec.unpack_prefix(data, start)
            if not flag and size == end - start - 5 and size <= connection.limits.message_bytes:
                self.route.received += 1
                handler.on_message(data[start + 5 : end])
                if end_stream:
                    self._deliver_buffered(True)
                return
        if connection.buffer_input(self, memoryview(data)[start:end]):
            self._deliver_buffered(end_stream)

    def on_end_without_data(self, connection: "ServerConnection") -> None:
        self._deliver_buffered(True)

    def on_aborted(self, connection: "ServerConnection", reason: CancelReason) -> None:
        handler, self.handler = self.handler, None
        if handler is not None:
            self.route.count_failed(Code.CANCELLED)
            handler.on_cancel(reason)

    def _deliver_buffered(self, half_close: bool) -> None:
        connection = self.connection
        reader = self.reader
        self._half_close_due = half_close
        last_message = self.route.received + _MESSAGES_PER_STEP
        while self.reading and self.handler is not None:
            if self.route.received >= last_message and connection.time_share is not None:
                self.reading = False
                connection.time_share.defer(self.resume_reading)
                return
            held_before = reader.held_bytes
            try:
                message = reader.next()
                if message is None and half_close and held_before:
                    raise codec.MessageError(Code.INTERNAL, "unexpected EOF")
            except codec.MessageError as error:
                self.cancel(error.code, error.text, CancelReason.BAD_MESSAGE)
                return
            if message is None:
                if half_close:
                    self._half_close_due = False
                    self.handler.on_half_close()
                return
            connection.on_delivered(self, held_before - reader.held_bytes)
            self.route.received += 1
            self.handler.on_message(message)

    def cancel(self, code: int, text: str, reason: CancelReason) -> None:
        handler, self.handler = self.handler, None
        if handler is None:
            return
        self.connection.end_stream(self, code, text, self.response_started)
        handler.on_cancel(reason)
