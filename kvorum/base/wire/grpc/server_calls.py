"""The state of a gRPC server's unary and streaming calls."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from struct import Struct
from typing import TYPE_CHECKING, Final

from kvorum.base.wire.admission.accounts import (
    CALL_BYTES,
    CALLS,
    COUNTED_REQUEST_BYTES,
    REJECT,
    REQUEST_COPIES,
    REQUESTS,
    SMALL_BYTES,
    WAIT,
    Account,
    Charge,
)
from kvorum.base.wire.admission.rejections import reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.deadlines import NEAR_DEADLINE_S, SLOTS_PER_S
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import CancelReason, Route, StreamHandler, UnaryRoute, retire_handler
from kvorum.errors import Code, Status

if TYPE_CHECKING:
    from kvorum.base.wire.grpc.server_connection import ServerConnection

REPLY_BLOCK: Final = hpack.encode_stateless([(b":status", b"200"), (b"content-type", codec.CONTENT_TYPE)])
_OK_BLOCK: Final = hpack.encode_stateless([(b"grpc-status", b"0")])

# A reply is HEADERS, DATA, HEADERS. The parts around the message are constant but for stream id and size, so each is
# one struct call: 0.35 us for both, against 1.1 us for concatenating frames.
_pack_reply: Final = Struct(f">5sI{len(REPLY_BLOCK)}sIBIBI").pack
_pack_ok: Final = Struct(f">5sI{len(_OK_BLOCK)}s").pack
_REPLY_HEAD: Final = frames.head(frames.HEADERS, frames.END_HEADERS, 0, len(REPLY_BLOCK))[:5]
_OK_HEAD: Final = frames.head(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, 0, len(_OK_BLOCK))[:5]

_MAX_COPIED_BYTES: Final = 256 << 10
"""A larger reply is not copied behind its prefix, which gets a frame of its own."""

_MESSAGES_PER_STEP = 128
"""A frame or a paused stream's window can hold thousands. A tenant's further ones wait for its next time slice."""


class UnaryCall(Stream, ServerCall):
    """A unary call between its headers and its reply."""

    is_unary = True

    connection: ServerConnection
    on_writable: Callable[[], None] | None
    """Set only for a response in pieces."""
    account: Account

    __slots__ = (
        "account",
        "charge",
        "connection",
        "head",
        "hooks",
        "on_cancel",
        "on_writable",
        "peer",
        "reader",
        "recover",
        "route",
        "size_bytes",
        "slot",
    )

    def __init__(
        self, connection: ServerConnection, stream_id: int, head: Head, route: UnaryRoute, account: Account
    ) -> None:
        # The base class's fields are set here: a second call of __init__ costs 0.15 us for each request.
        self.id = stream_id
        self.send_window = connection.peer_initial_window
        self.recv_window = connection.windows.stream_window
        self.remote_closed = False
        self.local_closed = False
        self.reading = True
        self.throttled = False
        self.queue = None
        self.queued_bytes = 0
        self.tail = None
        self.connection = connection
        self.peer = connection.peer
        self.hooks = self.recover = None
        self.head = head
        self.route = route
        self.slot = 0
        self.on_cancel: Callable[[], None] | None = None
        self.reader: codec.MessageReader | None = None
        self.account = account
        self.size_bytes = CALL_BYTES
        """Its account is charged this much while the call is open."""
        self.charge: Charge | None = None
        """For a large request, or one whose client has left. It lasts until the handler responds or drops the call."""
        account.size_bytes += CALL_BYTES
        account.tenant.size_bytes += CALL_BYTES
        account.ledger.used_bytes += CALL_BYTES

    # For the handler: see `ServerCall`.

    @property
    def is_closed(self) -> bool:
        return self.local_closed

    def reply(self, message: bytes) -> None:
        if self.hooks is not None:
            self.report_end(0, "", message)
        if self.local_closed or self.tail is not None:
            self.charge = None
            return
        connection, size = self.connection, len(message) + 5
        self.on_cancel = None
        if (
            size <= connection.credit
            and size <= self.send_window
            and size <= connection.fast_reply_limit
            and self.remote_closed
            and self.charge is None
            and not self.head.gzip
        ):
            stream_id, self.local_closed = self.id, True
            del connection.streams[stream_id]
            account, size_bytes = self.account, self.size_bytes
            account.size_bytes -= size_bytes
            account.tenant.size_bytes -= size_bytes
            account.ledger.used_bytes -= size_bytes
            if self.slot:
                connection.shared.deadlines.discard(self, self.slot)
            connection.credit -= size
            connection.out += (
                _pack_reply(_REPLY_HEAD, stream_id, REPLY_BLOCK, size << 8, 0, stream_id, 0, size - 5),
                message,
                _pack_ok(_OK_HEAD, stream_id, _OK_BLOCK),
            )
            self.route.ok += 1
            if not connection.dirty:
                connection.dirty = True
                connection.wake(connection)
        elif size > _MAX_COPIED_BYTES and self.begin_reply(len(message)):
            self._send_piece(memoryview(message), True)
        else:
            self._send_headers()
            self._send_piece(codec.frame_gzip(message) if self.head.gzip else codec.frame(message), True)

    def begin_reply(self, size_bytes: int) -> bool:
        """Begins a reply in pieces. Returns False if it will be compressed, because gzip needs the whole message."""
        if self.local_closed or self.tail is not None:
            return True
        if self.head.gzip and self.connection.may_compress(size_bytes):
            return False
        self._send_headers()
        self._send_piece(codec.pack_prefix(0, size_bytes), False)
        return True

    def reply_piece(self, piece: memoryview, is_last: bool) -> None:
        self.report_piece(piece, is_last)
        if self.tail == b"" and not self.local_closed:
            self._send_piece(piece, is_last)

    def _send_headers(self) -> None:
        self.connection.on_finished(self)
        self.tail, self.on_writable, self.charge = b"", None, None
        self.connection.send_reply_headers(self)

    def _send_piece(self, piece: bytes | memoryview, is_last: bool) -> None:
        self.connection.send_reply_data(self, piece)
        if is_last:
            self.route.ok += 1
            self.on_cancel = self.on_writable = None
            self.connection.send_tail(self, _pack_ok(_OK_HEAD, self.id, _OK_BLOCK))

    def when_writable(self, callback: Callable[[], None]) -> None:
        if self.throttled and not self.local_closed:
            self.on_writable = callback
        else:
            callback()

    def fail(self, code: int, text: str) -> None:
        if self.has_recovered(code, text):
            return
        self.report_end(code, text)
        if code in (Code.CANCELLED, Code.DEADLINE_EXCEEDED) and self.route.is_write and self.tail is None:
            if code == Code.CANCELLED:  # see WRITE_GRACE_S
                code = Code.UNAVAILABLE
            elif self.slot and self.deadline_at - self.connection.shared.clock() < NEAR_DEADLINE_S:
                return  # the client cancels the call, or it expires
        if self.tail is None:
            self.on_cancel = None
        self.end(*self.route.client_status(code, text))
        self.charge = None

    def fail_input(self, code: int, text: str) -> None:
        self.fail(code, text)

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        if self.local_closed:
            on_cancel()
        else:
            self.on_cancel = on_cancel

    # For the connection.

    @property
    def response_started(self) -> bool:
        return self.tail is not None

    @property
    def deadline_at(self) -> float:
        """The time of the call's deadline. It is valid only while the call has a `slot`."""
        return self.slot / SLOTS_PER_S - self.route.grace_s

    def end(self, code: int, text: str) -> None:
        """Sends an error, unless the response is complete. The hooks still wait for the handler's outcome."""
        if self.local_closed or self.tail:
            return
        if self.tail is None:
            self.connection.end_stream(self, code, text, False)
        else:
            self.connection.abort_response(self, code, text)

    def on_data(self, connection: ServerConnection, data: bytes, start: int, end: int, end_stream: bool) -> None:
        if end_stream and self.reader is None and end - start >= 5:
            flag, size = codec.unpack_prefix(data, start)
            if not flag and size == end - start - 5 and size <= connection.limits.message_bytes:
                self._handle(connection, data[start + 5 : end])
                return
        self._buffer_message(connection, data, start, end, end_stream)

    def _buffer_message(
        self, connection: ServerConnection, data: bytes, start: int, end: int, end_stream: bool
    ) -> None:
        """Buffers a fragmented, compressed or invalid message, and delivers it once it is whole and has its memory."""
        if self.local_closed or self.tail is not None:
            return
        if self.reader is None:
            self.reader = codec.MessageReader(connection.limits.message_bytes, gzip=self.head.gzip)
        if not connection.input_budget.buffer(self, memoryview(data)[start:end]):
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
            self.fail(error.code, error.text)
            return
        if connection.windows.is_throttling or not self.account.fits_request():
            self.wait_for_memory_grant(size_bytes)
        if end_stream and self.id not in connection.windows.waiting:
            self._deliver(connection)

    def wait_for_memory_grant(self, size_bytes: int | None = None) -> None:
        """Makes a large request wait for a memory grant, unless it already waits or has one."""
        reader = self.reader
        assert reader is not None
        waiters, waiting = self.connection.shared.pool.waiters, self.connection.windows.waiting
        size_bytes = size_bytes or reader.announced_bytes
        if size_bytes > SMALL_BYTES and self.id not in waiting and self not in waiters.memory_grants:
            waiting[self.id] = None
            waiters.add(
                self, self.account, partial(self._try_memory_grant, size_bytes), lambda: reader.held_bytes, size_bytes
            )

    def _try_memory_grant(self, size_bytes: int) -> bool:
        connection = self.connection
        gate = connection.gate
        pool = connection.shared.pool
        has_capacity = gate.memory_grant_bytes < connection.limits.throttle_bytes
        if not (has_capacity and pool.waiters.try_memory_grant(self, self.account, size_bytes)):
            return False
        gate.memory_grant_bytes += size_bytes
        del connection.windows.waiting[self.id]
        assert self.reader is not None
        if self.remote_closed:
            self._deliver(connection)
        else:
            connection.send_control(connection.windows.open_request_window(self, self.reader.missing_bytes))
            pool.output.track(connection.input_budget, 0)
        connection.on_memory_grant()
        return True

    def end_memory_grant(self) -> None:
        connection, waiters = self.connection, self.connection.shared.pool.waiters
        connection.windows.waiting.pop(self.id, None)
        connection.gate.memory_grant_bytes -= waiters.memory_grants.get(self, 0)
        waiters.remove(self)

    def _deliver(self, connection: ServerConnection) -> None:
        """Passes the buffered message to the handler. It is decompressed only now, so that a waiting message takes no
        more memory than flow control has allowed."""
        reader, self.reader = self.reader, None
        assert reader is not None
        connection.on_input_freed(self, reader.held_bytes)
        if not self.route.is_write:  # a read or a lock may stay open for long
            self.end_memory_grant()
        try:
            message = reader.next()
        except codec.MessageError as error:
            self.fail(error.code, error.text)
            return
        assert message is not None
        self._handle(connection, message)

    def _handle(self, connection: ServerConnection, message: bytes) -> None:
        """Checks the call again, because its request did not come with its headers. A large one has its memory."""
        timeout_s = self.head.timeout_s if self.route.may_release else None  # other calls were shed by their headers
        reason = connection.gate.check_call(
            self.route, self.account, timeout_s, message, len(connection.streams), connection.now
        )
        if reason is not None:
            self.fail(*reject(reason))
            return
        if len(message) > SMALL_BYTES:
            self.charge = Charge(self.account, REQUESTS, REQUEST_COPIES * len(message))
        elif len(message) > COUNTED_REQUEST_BYTES:
            self.size_bytes += REQUEST_COPIES * len(message)
            self.account.charge(REQUEST_COPIES * len(message), CALLS)
        self.route.received += 1
        self.route.handler(self, self.head, message)

    def on_end_without_data(self, connection: ServerConnection) -> None:
        """Ends a request whose END_STREAM came with headers or trailers."""
        self._buffer_message(connection, b"", 0, 0, True)

    def on_aborted(self, connection: ServerConnection, reason: CancelReason, code: int = Code.CANCELLED) -> None:
        self.route.count_failed(code)
        self.notify_cancelled()

    def notify_cancelled(self) -> None:
        if self.charge is None and self.tail is None:  # its handler may still hold the request
            self.charge = Charge(self.account, CALLS, self.size_bytes)
        on_cancel, self.on_cancel, self.on_writable = self.on_cancel, None, None
        if on_cancel is not None:
            on_cancel()

    def notify_writable(self) -> None:
        if self.tail == b"":  # further pieces follow
            callback, self.on_writable = self.on_writable, None
            if callback is not None:
                callback()


class ServerStream(Stream):
    __slots__ = (
        "_half_close_due",
        "_held",
        "_on_piece_writable",
        "account",
        "connection",
        "handler",
        "head",
        "is_direct",
        "reader",
        "response_started",
        "route",
        "slot",
    )

    def __init__(
        self, connection: ServerConnection, stream_id: int, head: Head, route: Route, account: Account
    ) -> None:
        super().__init__(stream_id, connection.peer_initial_window, connection.windows.stream_window)
        self.account = account
        self.connection = connection
        self.head = head
        self.route = route
        self.slot = 0
        self.handler: StreamHandler | None = None
        self.reader = codec.MessageReader(connection.limits.message_bytes, gzip=head.gzip)
        self._half_close_due = False
        self.response_started = False
        """Whether the response headers are sent or queued."""
        self.is_direct = False
        """Whether a message may be written without the checks of `_send_in_parts`."""
        self._held: list[bytes] | None = None
        """Between `begin_pieces` and the last piece: the other messages."""
        self._on_piece_writable: Callable[[], None] | None = None

    # For the handler.

    @property
    def peer(self) -> Peer:
        return self.connection.peer

    @property
    def buffered_bytes(self) -> int:
        return self.queued_bytes

    @property
    def is_urgent(self) -> bool:
        return self.route.keeps_session

    @property
    def writable(self) -> bool:
        """False above the high-water mark or while the socket is full; `on_writable` is then called later."""
        return self._held is None and self._has_capacity()

    def _has_capacity(self) -> bool:
        if self.throttled:
            return False
        is_congested = self.connection.congested and not self.local_closed and not self.connection.streams_may_queue
        if (is_congested and not self.is_urgent) or (self.queue is not None and not self.account.fits(WAIT)):
            self.connection.throttle(self)
            return False
        return True

    def send(self, message: bytes) -> None:
        """Sends a message, or drops it if the stream is closed."""
        is_compressed = self.head.gzip and self.connection.may_compress(len(message))
        self.send_framed(codec.frame_gzip(message) if is_compressed else codec.frame(message), 1)

    def send_framed(self, framed: bytes, messages: int = 1) -> None:
        """Sends concatenated length-prefixed messages; `messages` is their number, for metrics."""
        if self.is_direct and self.connection.try_send_frame(self, framed):
            self.route.sent += messages
        else:
            self._send_in_parts(framed, messages)

    def try_send_framed(self, framed: bytes, messages: int = 1) -> bool:
        """Like `send_framed`, but returns False without sending if the stream is not writable, or the server has no
        memory for a large message. `on_writable` is then called later."""
        if self.is_direct and not self.throttled and self.connection.try_send_frame(self, framed):
            self.route.sent += messages
            return True
        if not self.writable:
            return False
        output = self.connection.shared.pool.output
        if not output.admit(self.account, framed, REJECT):
            self.throttled = True  # so that it waits only once
            output.wait(self.account, self._on_memory, REJECT)
            return False
        self._send_in_parts(framed, messages)
        return True

    def _on_memory(self) -> None:
        if not self.local_closed:
            self.connection.throttle(self)
            self.connection.wake_throttled()

    def begin_pieces(self) -> bool:
        """See `ReplyStream`."""
        assert self._held is None, "the handler sends one message at a time"
        self._held, self.is_direct = [], False
        return True

    def send_piece(self, framed: bytes | memoryview, is_last: bool) -> None:
        self._write(framed)
        if is_last:
            held, self._held, self._on_piece_writable = self._held or [], None, None
            self.route.sent += 1
            for waiting in held:
                self._write(waiting)
            self.is_direct = True

    def when_writable(self, callback: Callable[[], None]) -> None:
        if self._has_capacity():
            callback()
        else:
            self._on_piece_writable = callback

    def _send_in_parts(self, framed: bytes, messages: int) -> None:
        """Splits the data at the peer's frame size, and queues the part that cannot be sent now."""
        if self.local_closed or self.tail is not None:
            return
        queued_bytes = self.queued_bytes if self._held is None else sum(map(len, self._held))
        if queued_bytes and queued_bytes + len(framed) > self.connection.limits.stream_queue_bytes:
            self.connection.abort_response(self, Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full")
            return
        self.route.sent += messages
        if self._held is None:
            self._write(framed)
            self.is_direct = True
        else:
            self._held.append(framed)

    def _write(self, framed: bytes | memoryview) -> None:
        if self.local_closed or self.tail is not None:
            return
        if not self.response_started:
            self.response_started = True
            self.connection.send_reply_headers(self)
        self.connection.send_data(self, framed)

    def end(self, code: int = 0, text: str = "") -> None:
        """Closes the stream with this status, after the queued data."""
        if self.local_closed or self.tail is not None:
            return
        self.handler = self._on_piece_writable = None
        self.connection.end_stream(self, code, text, self.response_started)

    def refuse(self) -> None:
        """Closes a stream that has no handler yet as unprocessed, which lets gRPC clients repeat it once."""
        assert self.handler is None and not self.response_started
        self.route.count_failed(Code.UNAVAILABLE)
        self.connection.refuse(self)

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

    def on_data(self, connection: ServerConnection, data: bytes, start: int, end: int, end_stream: bool) -> None:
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
        if connection.input_budget.buffer(self, memoryview(data)[start:end]):
            self._deliver_buffered(end_stream)

    def on_end_without_data(self, connection: ServerConnection) -> None:
        self._deliver_buffered(True)

    def on_aborted(self, connection: ServerConnection, reason: CancelReason, code: int = Code.CANCELLED) -> None:
        handler, self.handler, self._on_piece_writable = self.handler, None, None
        if handler is not None:
            self.route.count_failed(code)
            handler.on_cancel(reason)

    def notify_writable(self) -> None:
        callback, self._on_piece_writable = self._on_piece_writable, None
        if callback is not None:
            callback()
        elif self.handler is not None and self._held is None:
            self.handler.on_writable()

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
            connection.on_input_freed(self, held_before - reader.held_bytes)
            self.route.received += 1
            self.handler.on_message(message)

    def fail_input(self, code: int, text: str) -> None:
        self.cancel(code, text, CancelReason.BAD_MESSAGE)

    def cancel(self, code: int, text: str, reason: CancelReason) -> None:
        if reason is CancelReason.RETIRED and retire_handler(self.handler, Status(code, text)):
            return
        handler, self.handler, self._on_piece_writable = self.handler, None, None
        if handler is None:
            return
        self.connection.end_stream(self, code, text, self.response_started)
        handler.on_cancel(reason)
