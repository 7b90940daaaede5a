"""The client side of one gRPC connection, without I/O: encodes calls, and passes responses to callbacks."""

from collections.abc import Callable
from typing import Any, Final

from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.assembly import AssemblyQueue
from kvorum.base.wire.grpc.calls import PIECEWISE_BYTES, ClientCall, ClientStream
from kvorum.base.wire.grpc.codec import DEADLINE_TEXT as DEADLINE_TEXT
from kvorum.base.wire.grpc.reply_head import ReplyHead, code_of_http, code_of_reset, parse_reply
from kvorum.base.wire.grpc.reply_template import ReplyTemplate, template_of
from kvorum.base.wire.grpc.request_template import RequestEncoder
from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.connection import Connection
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.http2.keepalive import Pinger
from kvorum.base.wire.limits import ClientLimits
from kvorum.errors import Code

_SPARE_STREAM_IDS: Final = 2**28  # twice the ids left when a server sends GOAWAY: an hour at full load


class ClientConnection(Connection):
    __slots__ = (
        "_assembly",
        "_held_trailers",
        "_max_calls",
        "_max_single_frame_message",
        "_on_unprocessed",
        "_pinger",
        "_requests",
        "finished_calls",
        "goaway_text",
        "is_retired",
        "on_ready",
        "too_many_pings",
        "was_rejected",
    )

    is_client = True
    limits: ClientLimits

    def __init__(
        self,
        limits: ClientLimits,
        wake: Callable[[Any], None],
        now: float,
        *,
        authority: str,
        scheme: str,
        user_agent: str,
        on_ready: Callable[[], None],
        on_unprocessed: Callable[[ClientCall], bool],
        keepalive_factor: int = 1,
    ) -> None:
        """`on_ready` is called when more calls can start. `on_unprocessed` receives a call that the server certainly
        did not process, and returns whether it was retried elsewhere. `keepalive_factor` grows after a server reports
        too many pings."""
        interval_s = limits.keepalive_interval_s
        self._pinger = None if interval_s is None else Pinger(interval_s * keepalive_factor, limits.keepalive_timeout_s)
        self.is_retired = False
        """Whether the server has stopped accepting calls on this connection."""
        self.goaway_text = ""
        self.too_many_pings = self.was_rejected = False
        self.on_ready: Callable[[], None] | None = on_ready
        self._on_unprocessed: Callable[[ClientCall], bool] | None = on_unprocessed
        self.finished_calls: list[Any] | None = None
        """During `receive`: the finished calls, whose tasks resume right afterwards."""
        largest = min(limits.stream_window_bytes, frames.DEFAULT_FRAME_SIZE) - codec.PREFIX_SIZE
        self._max_single_frame_message = min(limits.message_bytes, largest)
        """The maximum size of a response message that arrives in one DATA frame."""
        self._held_trailers: dict[int, ReplyHead] = {}
        """Trailers of paused calls."""
        self._requests = RequestEncoder(authority, scheme, user_agent)
        self._max_calls = 0
        """The concurrency limit; 0 before the server's SETTINGS and after its GOAWAY."""
        super().__init__(limits, wake, now, parse_reply)
        self._assembly: AssemblyQueue | None = None
        if limits.is_relay:
            self._assembly = AssemblyQueue(self.windows, 2 * limits.throttle_bytes)
            self.windows.admits = self._assembly.admits

    # For the channel.

    @property
    def drained(self) -> bool:
        return self.is_retired and not self.streams

    @property
    def can_start(self) -> bool:
        return (
            len(self.streams) < self._max_calls
            and self.queued_bytes <= self.limits.queued_bytes
            and self.last_stream_id < frames.MAX_STREAM_ID
        )

    @property
    def is_low_on_stream_ids(self) -> bool:
        """Whether another connection should take over, since stream ids will run out (section 5.1.1)."""
        return self.last_stream_id >= frames.MAX_STREAM_ID - _SPARE_STREAM_IDS

    @property
    def is_out_of_stream_ids(self) -> bool:
        return self.last_stream_id >= frames.MAX_STREAM_ID

    @property
    def has_spare_streams(self) -> bool:
        """Whether a stream that is not essential leaves most of the server's limit to the other calls."""
        return len(self.streams) < self._max_calls // 4

    @property
    def is_at_stream_limit(self) -> bool:
        return 0 < self._max_calls <= len(self.streams)

    @property
    def message_mark(self) -> int:
        """A number that changes when message data arrives, but not with errors or control frames."""
        return self.windows.connection_window

    def start(self, call: ClientCall, now: float) -> bool:
        """Sends a call's headers and pending messages. Returns False, with no effect, unless `can_start`."""
        stream_id = self.last_stream_id + 2
        streams = self.streams
        if (
            len(streams) >= self._max_calls
            or stream_id > frames.MAX_STREAM_ID
            or (self.queued_bytes and self.queued_bytes > self.limits.queued_bytes)
        ):
            return False
        self.last_stream_id = stream_id
        call.id = stream_id
        call.send_window = self.peer_initial_window
        call.recv_window = self.windows.stream_window
        call.connection = self
        streams[stream_id] = call
        deadline_at = call.deadline_at
        timeout_ms = 0 if deadline_at is None else int((deadline_at - now) * 1000 + 0.999)
        template = self._requests.templates.get((call.path, call.fields, timeout_ms))
        if template is None:
            template = self._requests.new_template(call, timeout_ms, now)
        kind, block, pack = template
        if not self.dirty:
            self._mark_dirty()
        message = call.message
        if message is not None:
            size = len(message) + 5
            if size <= self.credit and size <= call.send_window and size <= self.peer_max_frame:
                # Fast path for nearly every unary request: both frames are packed together.
                self.credit -= size
                call.local_closed = True
                self.out.append(pack(kind, 4, stream_id, block, size << 8, 1, stream_id, 0, size - 5))
                self.out.append(message)
                return True
        self.out.append(frames.headers(stream_id, block, end_stream=False, max_frame_size=self.peer_max_frame))
        call.send_initial_messages(self)
        if call.is_urgent and not self.limits.is_relay:  # a proxy's windows have a limit of their own
            self.send_control(self.windows.pace())
        return True

    def receive(self, data: bytes, now: float) -> None:
        if (pacer := self.windows.pacer) is not None:
            pacer.on_received(len(data), self.windows.round_trip_s, now)
        if self.ready and not self._unparsed:
            self.now = now
            self.dirty = True
            consumed = self._parse_unary_replies(data)
            if consumed:
                data = data[consumed:]
                if not data and self.windows.connection_window > self.limits.connection_window_bytes >> 1:
                    return
        super().receive(data, now)

    def tick(self, now: float) -> None:
        """Checks timeouts; called about once a second."""
        if self._assembly is not None:
            self.send_control(self._assembly.tick())
        if self._pinger is not None:
            try:
                self._pinger.tick(self, now, bool(self.streams) or self.limits.keepalive_without_streams)
            except ProtocolViolation as violation:
                self._fail(violation)

    def retire(self) -> None:
        self.is_retired = True
        self._max_calls = 0

    def close_with_goaway(self) -> None:
        """Sends GOAWAY; open calls fail with CANCELLED."""
        if not self.closed:
            self.out.append(frames.goaway(0, ErrorCode.NO_ERROR, b""))
            for call in list(self.streams.values()):
                self.abort_call(call, Code.CANCELLED, "grpc: the client connection is closing")
            self.on_connection_lost("grpc: the client connection is closing")

    # For calls.

    def send_stream_data(self, call: ClientCall, data: bytes) -> None:
        if call.queued_bytes and call.queued_bytes + len(data) > self.limits.stream_queue_bytes:
            self.abort_call(call, Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full")
        else:
            self._send(call, data)

    def half_close(self, call: ClientCall) -> None:
        self.send_tail(call, frames.head(frames.DATA, frames.END_STREAM, call.id, 0))

    def resume(self, call: ClientCall) -> None:
        self._deliver_buffered(call)
        if not call.finished and call.reading and self.streams.get(call.id) is call:
            self.send_control(self.windows.replenish(call))
            head = self._held_trailers.pop(call.id, None)
            if head is not None:
                self._finish(call, head)
                self.notify_if_ready()

    def abort_call(self, call: ClientCall, code: int, text: str) -> None:
        if call.id in self.streams:
            self._reset(call, ErrorCode.CANCEL)
        call.finish(code, text, codec.NO_METADATA)
        self.notify_if_ready()

    # Hooks of the base class.

    def _initial_settings(self) -> dict[int, int]:
        relay = {frames.IS_RELAY: 1} if self.limits.is_relay else {}
        return {frames.ENABLE_PUSH: 0, **super()._initial_settings(), **relay}

    def _parse_unary_replies(self, data: bytes) -> int:
        """Fast path for complete, ordinary unary responses, which are nearly all traffic; it takes a quarter of the
        steps. Returns the offset of the first frame that it cannot handle."""
        template: ReplyTemplate | None = self._heads.template
        if template is None:
            template = self._heads.template = template_of(data, self._heads.by_block)
            if template is None:
                return 0
        begin, block, unpack, begin_size, end, end_block, unpack_end, end_size, head, tail = template
        offset = 0
        last = len(data) - begin_size - end_size
        window = self.windows.connection_window
        largest = self._max_single_frame_message
        streams = self.streams
        while offset <= last:
            frame_head, stream_id, found_block, length, flags, data_stream_id, compressed, size = unpack(data, offset)
            start = offset + begin_size
            stop = start + size
            if (
                (frame_head, found_block, length, flags, data_stream_id, compressed)
                != (begin, block, size + 5 << 8, 0, stream_id, 0)
                or size > largest
                or stop + end_size > len(data)
                or unpack_end(data, stop) != (end, stream_id, end_block)
            ):
                break
            call = streams.get(stream_id)
            if call is None or call.message is None or call.head is not None or not call.local_closed or size >= window:
                break
            window -= size + 5
            del streams[stream_id]
            call.head = head
            call.remote_closed = True
            call.reply = data[start:stop]
            call.finish(0, tail.text, tail.metadata)
            offset = stop + end_size
        self.windows.connection_window = window
        if not offset:
            self._heads.template = None
        return offset

    def _on_settings(self, values: list[tuple[int, int]]) -> None:
        if not self.ready:
            self._max_calls = frames.UNLIMITED_STREAMS
        super()._on_settings(values)
        for name, value in values:
            if name == frames.HEADER_TABLE_SIZE:
                self._requests.set_table_size(value)
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self._max_calls = value
        if self.is_retired:
            self._max_calls = 0
        self.notify_if_ready()

    def _on_headers(self, stream_id: int, head: ReplyHead, end_stream: bool) -> None:
        call = self.streams.get(stream_id)
        if (
            head.is_valid_trailers
            and end_stream
            and call is not None
            and call.head is not None
            and not call.remote_closed
        ):
            # The trailers of a well-behaved server, first since every call has them.
            call.remote_closed = True
            self._on_trailers(call, head)
        elif call is None:
            if self._is_idle(stream_id):
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "HEADERS on an idle stream")
            self._flood.charge_late_frame(self)
        elif call.remote_closed:
            self._reset_for_stream_error(stream_id, ErrorCode.STREAM_CLOSED)
        elif head.too_large:
            self.abort_call(call, Code.RESOURCE_EXHAUSTED, "grpc: received header list larger than max")
        elif call.head is None:
            if end_stream or not head.is_valid_headers:
                self._on_unexpected_headers(call, head, end_stream)
            else:
                call.head = head
                if isinstance(call, ClientStream):
                    call.initial_metadata = head.metadata
        elif head.malformed or head.http_status is not None or not end_stream:
            self._reset_for_stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        else:
            call.remote_closed = True
            self._on_trailers(call, head)

    def _on_unexpected_headers(self, call: ClientCall, head: ReplyHead, end_stream: bool) -> None:
        http_status = head.http_status
        informational = http_status is not None and http_status < 200
        if head.malformed or http_status is None or (informational and end_stream):
            self._reset_for_stream_error(call.id, ErrorCode.PROTOCOL_ERROR)
        elif informational:
            self._flood.charge_control_frames(1, self)
        elif end_stream:
            call.head = head
            call.remote_closed = True
            self._on_trailers(call, head)
        elif http_status != 200:
            self.abort_call(call, code_of_http(http_status), _http_text(http_status))
        elif not head.content_type.startswith(codec.CONTENT_TYPE):
            printable = head.content_type.decode("utf-8", "backslashreplace")
            self.abort_call(call, Code.UNKNOWN, f'malformed header: unexpected content-type "{printable}"')
        else:
            text = f'grpc: Decompressor is not installed for grpc-encoding "{head.unknown_encoding}"'
            self.abort_call(call, Code.UNIMPLEMENTED, text)

    def _on_data(self, call: ClientCall, data: bytes, start: int, end: int, end_stream: bool) -> None:
        head = call.head
        if head is None:
            self._reset_for_stream_error(call.id, ErrorCode.PROTOCOL_ERROR)
            return
        reader = call.reader
        while reader is not None and reader.held_bytes and call.reading and start < end and not call.finished:
            # Copy only the rest of the partial message; later messages are read in place.
            stop = min(end, start + reader.missing_bytes)
            self._buffer_data(call, data, start, stop)
            start = stop
        largest = self.limits.message_bytes
        while end - start >= 5 and call.reading:
            flag, size = codec.unpack_prefix(data, start)
            stop = start + 5 + size
            if flag or stop > end or size > largest:
                break
            call.on_message(data[start + 5 : stop])
            start = stop
        if start < end and not call.finished:
            self._buffer_data(call, data, start, end)
        if end_stream and not call.finished:
            self._on_trailers(call, _NO_TRAILERS)

    def _on_reset(self, stream: ClientCall, code: int) -> None:
        name = ErrorCode(code).name if code <= ErrorCode.HTTP_1_1_REQUIRED else str(code)
        text = f"stream terminated by RST_STREAM with error code: {name}"
        if code == ErrorCode.REFUSED_STREAM:
            self._retry_or_fail_unprocessed(stream, text)
        else:
            stream.finish(code_of_reset(code), text, codec.NO_METADATA)
        self.notify_if_ready()

    def _on_lost(self, stream: ClientCall, text: str) -> None:
        stream.finish(Code.UNAVAILABLE, text, codec.NO_METADATA)

    def _on_writable(self, stream: ClientCall) -> None:
        if isinstance(stream, ClientStream) and stream.handler is not None:
            stream.handler.on_writable()

    def _on_local_close(self, stream: ClientCall) -> None:
        """Does nothing: a call finishes only when the server closes its side."""

    def _on_goaway(self, last_id: int, code: int, text: bytes) -> None:
        self.retire()
        self.goaway_text = f"the server is going away: {text.decode('utf-8', 'backslashreplace') or code}"
        if code == ErrorCode.ENHANCE_YOUR_CALM:
            self.too_many_pings, self.was_rejected = text == b"too_many_pings", not last_id
        for call in [call for call in self.streams.values() if call.id > last_id]:
            self._remove_stream(call)
            self._retry_or_fail_unprocessed(call, self.goaway_text)

    def _remove_stream(self, stream: ClientCall) -> None:
        super()._remove_stream(stream)
        self._held_trailers.pop(stream.id, None)
        if stream.reader is not None:
            reader, stream.reader = stream.reader, None
            reader.consume = None
            self._release(stream, reader.held_bytes)

    def on_connection_lost(self, text: str) -> None:
        self._max_calls = 0
        super().on_connection_lost(text)
        # These callbacks form a reference cycle through the channel.
        self.on_ready = None
        self._on_unprocessed = None
        self.windows.admits = None

    # Internals.

    def notify_if_ready(self) -> None:
        if self.on_ready is not None and self.can_start:
            self.on_ready()

    def _retry_or_fail_unprocessed(self, call: ClientCall, text: str) -> None:
        if self._on_unprocessed is None or not self._on_unprocessed(call):
            call.connection = None  # tells its owner that a retry is safe
            call.finish(Code.UNAVAILABLE, text, codec.NO_METADATA)

    def _buffer_data(self, call: ClientCall, data: bytes, start: int, end: int) -> None:
        """Buffers data of a partial message or a paused call, and delivers the messages that it completes."""
        reader = call.reader
        if reader is None:
            # Created lazily, which saves most calls 0.9 us.
            is_gzip = call.head is not None and call.head.gzip
            reader = call.reader = codec.MessageReader(self.limits.message_bytes, gzip=is_gzip)
        self.windows.unfinished_bytes += end - start
        reader.feed(memoryview(data)[start:end])
        if self.windows.unfinished_bytes > self.limits.unfinished_bytes:
            self.abort_call(call, Code.RESOURCE_EXHAUSTED, "grpc: too many unfinished messages on the connection")
        else:
            self._deliver_buffered(call)

    def _deliver_buffered(self, call: ClientCall) -> None:
        try:
            while call.reading and not call.finished and (reader := call.reader) is not None:
                if reader.consume is None and (size_bytes := reader.plain_bytes) > PIECEWISE_BYTES:
                    reader.consume = call.offer_pieces(size_bytes)
                before, consume = reader.held_bytes, reader.consume
                if consume is None and (message := reader.next()) is not None:
                    self._release(call, before - reader.held_bytes)
                    call.on_message(message)
                elif consume is not None and (piece := reader.next_piece()) is not None:
                    self._release(call, before - reader.held_bytes)
                    reader.consume = None if piece[1] else consume
                    consume(*piece)
                else:
                    return
        except codec.MessageError as error:
            self.abort_call(call, error.code, error.text)

    def _release(self, call: ClientCall, size_bytes: int) -> None:
        if self._assembly is not None:
            self.send_control(self._assembly.release(call))
        self.on_delivered(size_bytes)

    def _on_trailers(self, call: ClientCall, head: ReplyHead) -> None:
        """Handles the final status; a paused call gets it after its remaining messages."""
        if call.reading or call.reader is None or not call.reader.held_bytes:
            self._finish(call, head)
        else:
            self._held_trailers[call.id] = head

    def _finish(self, call: ClientCall, head: ReplyHead) -> None:
        partial = call.reader is not None and call.reader.held_bytes
        if not call.local_closed:
            self._reset(call, ErrorCode.NO_ERROR)
        elif call.reader is None and not call.throttled:
            del self.streams[call.id]  # nothing is held or queued that `_remove_stream` would drop
        else:
            self._remove_stream(call)
        code, text = head.status, head.text
        if code is None:
            if head.http_status is not None and head.http_status != 200:
                code, text = code_of_http(head.http_status), _http_text(head.http_status)
            else:
                code, text = Code.INTERNAL, "server closed the stream without sending trailers"
        elif partial and not code:
            code, text = Code.INTERNAL, "unexpected EOF"
        call.finish(code, text, head.metadata)


_NO_TRAILERS: Final = parse_reply([])


def _http_text(http_status: int) -> str:
    return f"unexpected HTTP status code received from server: {http_status}"
