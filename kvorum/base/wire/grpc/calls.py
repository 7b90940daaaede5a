"""The state of a gRPC client's unary and streaming calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from kvorum.base.protocol.methods import KEEP_ALIVE
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.codec import PieceConsumer as PieceConsumer
from kvorum.base.wire.grpc.reply_head import ReplyHead
from kvorum.base.wire.http2 import hpack
from kvorum.base.wire.http2.flow import Stream
from kvorum.errors import CANCELLED_TEXT, Code

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.client_connection import ClientConnection

NO_MESSAGE_TEXT: Final = "grpc: no message in a unary reply"

Fields = tuple[hpack.Field, ...]


class CallHandler(Protocol):
    """Synchronous callbacks for a streaming call's responses."""

    def on_message(self, message: bytes) -> None:
        """Receives the server's next message."""

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        """Called once when the call finishes; no callback follows."""

    def on_writable(self) -> None:
        """`writable` is true again after it was false."""


class Observer(Protocol):
    """Is notified of the work that a client does without its caller's knowledge. Load tests report it."""

    def on_connected(self, seconds: float) -> None:
        """A connection is ready, after a handshake of this duration."""

    def on_disconnected(self, reason: str) -> None:
        """A connection was lost, or an attempt to connect failed."""

    def on_retry(self, path: str, reason: str) -> None:
        """A unary call will be sent again."""

    def on_login(self, seconds: float, error: Exception | None) -> None: ...

    def new_stream(self, path: str, fields: Fields, deadline_at: float | None, handler: CallHandler) -> ClientStream:
        """Creates a stream, which may be of a subclass that observes its messages."""


class RpcError(Exception):
    """A call ended with a status other than OK."""

    def __init__(self, code: int, text: str, trailers: codec.Metadata = codec.NO_METADATA) -> None:
        super().__init__(code, text)
        self.code = code
        self.text = text
        self.trailers = trailers


UnaryDone = Callable[[int, str, bytes], None]
"""(code, text, message) of a unary call; the message is empty unless the code is OK."""

PIECEWISE_BYTES: Final = 2 << 20


class PieceReceiver:
    """A `UnaryDone` or `CallHandler` that can take a message above `PIECEWISE_BYTES` as it arrives. The former then
    finishes with an empty message, and the latter gets no `on_message`."""

    __slots__ = ()

    def receive_pieces(self, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
        """Called when such a message begins. Returns None to get it whole, and may then be called again for it."""
        raise NotImplementedError


def piece_consumer(receiver: object, call: ClientCall, size_bytes: int) -> PieceConsumer | None:
    return receiver.receive_pieces(call, size_bytes) if isinstance(receiver, PieceReceiver) else None


def ignore(*_: object) -> None:
    """A callback whose event needs no action."""


class ClientCall(Stream):
    """A call, before and after it has a connection and a stream id."""

    __slots__ = ("connection", "deadline_at", "fields", "head", "path", "reader", "unprocessed_retries")

    message: bytes | None = None
    """The request, if it is a single message."""
    is_bulk = False
    """Whether it transfers a backlog, which the large responses of other calls need not wait for."""

    def __init__(self, path: str, fields: Fields, deadline_at: float | None) -> None:
        super().__init__(0, 0, 0)
        self.path = path
        self.fields = fields
        self.deadline_at = deadline_at
        """On the event loop's clock."""
        self.unprocessed_retries = 0
        self.connection: ClientConnection | None = None
        self.head: ReplyHead | None = None
        self.reader: codec.MessageReader | None = None

    @property
    def is_urgent(self) -> bool:
        return self.path.endswith(KEEP_ALIVE)

    def send_initial_messages(self, connection: ClientConnection) -> None:
        """Sends pending messages, after the headers."""
        raise NotImplementedError

    def offer_pieces(self, size_bytes: int) -> PieceConsumer | None:
        """See `PieceReceiver`."""
        raise NotImplementedError

    def forbid_retry(self) -> None:
        """Part of the response has been passed on. Only subclasses retry."""

    def pause_reading(self) -> None:
        """Pauses messages and pieces; at most one stream window is buffered."""
        self.reading = False

    def resume_reading(self) -> None:
        if not self.reading:
            self.reading = True
            if self.connection is not None:
                self.connection.resume(self)

    def on_message(self, message: bytes) -> None:
        raise NotImplementedError

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        raise NotImplementedError

    @property
    def finished(self) -> bool:
        raise NotImplementedError


class UnaryClientCall(ClientCall):
    __slots__ = ("done", "message", "reply")

    def __init__(self, path: str, fields: Fields, deadline_at: float | None, message: bytes, done: UnaryDone) -> None:
        # All fields are set here or in `start` and `send_initial_messages`: unset fields are free, while calling the
        # base class's __init__ costs 0.15 us.
        self.remote_closed = False
        self.local_closed = False
        self.reading = True
        self.throttled = False
        self.queue = None
        self.queued_bytes = 0
        self.path = path
        self.fields = fields
        self.deadline_at = deadline_at
        self.unprocessed_retries = 0
        self.connection = None
        self.head = None
        self.reader = None
        self.message = message
        self.reply: bytes | None = None
        self.done: UnaryDone | None = done

    def send_initial_messages(self, connection: ClientConnection) -> None:
        self.tail = None
        assert self.message is not None
        connection.send_stream_data(self, codec.frame(self.message))
        connection.half_close(self)

    def offer_pieces(self, size_bytes: int) -> PieceConsumer | None:
        if self.reply is None and (consume := piece_consumer(self.done, self, size_bytes)) is not None:
            self.reply = b""
            return consume
        return None

    def reset_for_retry(self) -> None:
        self.connection = None
        self.head = self.reader = None
        self.remote_closed = self.local_closed = self.throttled = False
        self.queue = None
        self.queued_bytes = 0
        self.reply = None

    def on_message(self, message: bytes) -> None:
        if self.reply is not None:
            assert self.connection is not None
            self.connection.abort_call(self, Code.INTERNAL, "grpc: more than one message in a unary reply")
            return
        self.reply = message

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        done = self.done
        if done is None:
            return
        self.done = None
        if code:
            done(code, text, b"")
        elif self.reply is None:
            done(Code.INTERNAL, NO_MESSAGE_TEXT, b"")
        else:
            done(0, text, self.reply)

    @property
    def finished(self) -> bool:
        return self.done is None


class ClientStream(ClientCall):
    __slots__ = ("_half_closed", "_unsent", "handler", "initial_metadata", "is_bulk")

    def __init__(self, path: str, fields: Fields, deadline_at: float | None, handler: CallHandler) -> None:
        super().__init__(path, fields, deadline_at)
        self.handler: CallHandler | None = handler
        self.initial_metadata: codec.Metadata = codec.NO_METADATA
        """The server's headers, available after the first message or the final status."""
        self._unsent: list[bytes] = []
        self._half_closed = self.is_bulk = False

    @property
    def writable(self) -> bool:
        """False above the high-water mark, without a connection, or while the socket is full."""
        connection = self.connection
        if connection is None or self.throttled:
            return False
        if connection.congested and not self.is_urgent:
            connection.throttle(self)
            return False
        return True

    @property
    def buffered_bytes(self) -> int:
        """Bytes waiting for a connection, flow control or the socket."""
        return self.queued_bytes + sum([len(data) for data in self._unsent])

    def send(self, message: bytes) -> None:
        """Sends a message, or drops it if the call has finished. If the sender ignores `writable`, the call fails with
        RESOURCE_EXHAUSTED at `stream_queue_bytes`."""
        self.send_framed(codec.frame(message))

    def send_framed(self, framed: bytes) -> None:
        """Sends concatenated length-prefixed messages."""
        assert not self._half_closed
        if self.handler is None:
            return
        if self.connection is None:
            self._unsent.append(framed)
        elif not self.local_closed:
            self.connection.send_stream_data(self, framed)

    def half_close(self) -> None:
        if self._half_closed or self.handler is None:
            return
        self._half_closed = True
        if self.connection is not None:
            self.connection.half_close(self)

    def cancel(self) -> None:
        """Cancels the call; the handler gets CANCELLED."""
        if self.handler is None:
            return
        if self.connection is not None:
            self.connection.abort_call(self, Code.CANCELLED, CANCELLED_TEXT)
        else:
            self.finish(Code.CANCELLED, CANCELLED_TEXT, codec.NO_METADATA)

    def offer_pieces(self, size_bytes: int) -> PieceConsumer | None:
        return piece_consumer(self.handler, self, size_bytes)

    def send_initial_messages(self, connection: ClientConnection) -> None:
        unsent, self._unsent = self._unsent, []
        for framed in unsent:
            connection.send_stream_data(self, framed)
        if self._half_closed:
            connection.half_close(self)
        elif self.handler is not None:
            self.handler.on_writable()

    def on_message(self, message: bytes) -> None:
        if self.handler is not None:
            self.handler.on_message(message)

    def finish(self, code: int, text: str, trailers: codec.Metadata) -> None:
        handler, self.handler = self.handler, None
        if handler is not None:
            self._unsent = []
            handler.on_end(code, text, trailers)

    @property
    def finished(self) -> bool:
        return self.handler is None
