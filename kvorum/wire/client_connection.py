"""The client side of one gRPC connection, without I/O: encodes calls, and passes responses to callbacks."""

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import Any, Final

from kvorum.errors import Code
from kvorum.wire import frames, grpc, hpack
from kvorum.wire.calls import ClientCall, ClientStream, Fields
from kvorum.wire.connection import Connection, ProtocolViolation
from kvorum.wire.frames import ErrorCode
from kvorum.wire.grpc import DEADLINE_TEXT as DEADLINE_TEXT
from kvorum.wire.limits import ClientLimits
from kvorum.wire.reply_head import ReplyHead, code_of_http, code_of_reset, parse_reply
from kvorum.wire.reply_template import ReplyTemplate, form_of

_ALIVE_PING: Final = b"kv-alive"
_CACHED_BLOCKS: Final = 4096
_KEYSPACE_PATH: Final = "/ks/"
_PER_KEYSPACE: Final = (b":path", b"token", b"authorization")
"""Not indexed under that path: a proxy has more of them than the HPACK table holds, and each change of the table
invalidates the header caches at both ends."""
_TIMEOUTS_IN_MS: Final = (0.1, 90_000)
"""The range of common timeouts, in seconds."""

RequestForm = tuple[int, bytes, Callable[..., bytes]]
"""(HEADERS length and type, header block, a function that packs them with the DATA header and message prefix)."""

_BYTES_PER_S: Final = 512 << 20
"""Windows are sized for this throughput, which is above what a client can process."""

_SPARE_IDS: Final = 2**28  # twice the ids left when a server sends GOAWAY: an hour at full load


class ClientConnection(Connection):
    """One connection to a server."""

    __slots__ = (
        "_authority",
        "_blocks",
        "_common_fields",
        "_forms",
        "_held_ends",
        "_keepalive_interval_s",
        "_largest_request",
        "_largest_whole",
        "_low_window",
        "_most_calls",
        "_opened_at",
        "_pinged_at",
        "_reply_form",
        "_unprocessed",
        "client_limits",
        "ended",
        "going",
        "going_text",
        "on_ready",
        "ready",
        "too_many_pings",
    )

    is_client = True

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
        unprocessed: Callable[[ClientCall], bool],
        keepalive_factor: int = 1,
    ) -> None:
        """`on_ready` is called when more calls can start. `unprocessed` receives a call that the server certainly did
        not process, and returns whether it was retried elsewhere. `keepalive_factor` grows after a server reports too
        many pings."""
        self.client_limits = limits
        interval_s = limits.keepalive_interval_s
        self._keepalive_interval_s = None if interval_s is None else interval_s * keepalive_factor
        self.ready = False
        """Whether the server's SETTINGS have arrived."""
        self.going = False
        """Whether the server has stopped accepting calls on this connection."""
        self.going_text = ""
        self.too_many_pings = False
        self.on_ready: Callable[[], None] | None = on_ready
        self._unprocessed: Callable[[ClientCall], bool] | None = unprocessed
        self.ended: list[Any] | None = None
        """During `receive`: the finished calls, whose tasks resume right afterwards."""
        self._reply_form: ReplyTemplate | None = None
        largest = min(limits.stream_window_bytes, frames.DEFAULT_FRAME_SIZE) - grpc.PREFIX_SIZE
        self._largest_whole = min(limits.message_bytes, largest)
        """The maximum size of a response message that arrives in one DATA frame."""
        self._pinged_at: float | None = None
        self._held_ends: dict[int, ReplyHead] = {}
        """Trailers of paused calls."""
        self._blocks: dict[tuple[str, Fields], tuple[int, bytes]] = {}
        self._forms: dict[tuple[str, Fields, int], RequestForm] = {}
        """Keyed by path, headers and timeout in milliseconds."""
        self._most_calls = 0
        """The concurrency limit; 0 before the server's SETTINGS and after its GOAWAY."""
        self._low_window = limits.connection_window_bytes >> 1
        self._largest_request = 0
        """The largest request that fits in a stream window and one frame."""
        self._opened_at: float | None = now
        self._common_fields: tuple[list[hpack.Field], list[hpack.Field]] = (
            [(b":method", b"POST"), (b":scheme", scheme.encode()), (b":authority", authority.encode())],
            [
                (b"content-type", grpc.CONTENT_TYPE),
                (b"te", b"trailers"),
                (b"user-agent", user_agent.encode()),
                (b"grpc-accept-encoding", b"identity,gzip"),
            ],
        )
        super().__init__(limits, wake, now)

    # For the channel.

    @property
    def drained(self) -> bool:
        """Whether the server has sent GOAWAY and no call is open."""
        return self.going and not self.streams

    @property
    def can_start(self) -> bool:
        """Whether a call can be started now."""
        return (
            len(self.streams) < self._most_calls
            and self.queued_bytes <= self.limits.queued_bytes
            and self.next_id <= frames.MAX_STREAM_ID
        )

    @property
    def wears_out(self) -> bool:
        """Whether another connection should take over, since stream ids will run out (section 5.1.1)."""
        return self.next_id > frames.MAX_STREAM_ID - _SPARE_IDS

    @property
    def worn_out(self) -> bool:
        """Whether no call can ever start here again."""
        return self.next_id > frames.MAX_STREAM_ID

    def start(self, call: ClientCall, now: float) -> bool:
        """Sends a call's headers and pending messages. Returns False, with no effect, unless `can_start`."""
        stream_id = self.next_id
        streams = self.streams
        if (
            len(streams) >= self._most_calls
            or stream_id > frames.MAX_STREAM_ID
            or (self.queued_bytes and self.queued_bytes > self.limits.queued_bytes)
        ):
            return False
        self.next_id = stream_id + 2
        call.id = stream_id
        call.send_window = self.peer_initial_window
        call.recv_window = self.stream_window
        call.connection = self
        streams[stream_id] = call
        deadline_at = call.deadline_at
        timeout_ms = 0 if deadline_at is None else int((deadline_at - now) * 1000 + 0.999)
        form = self._forms.get((call.path, call.fields, timeout_ms))
        if form is None:
            form = self._new_form(call, timeout_ms, now)
        kind, block, pack = form
        if not self.dirty:
            self._touch()
        message = call.message
        if message is not None:
            size = len(message) + 5
            if size <= self.credit and size <= self._largest_request:
                # Fast path for nearly every unary request: both frames are packed together.
                self.credit -= size
                call.local_closed = True
                self.out.append(pack(kind, 4, stream_id, block, size << 8, 1, stream_id, 0, size - 5))
                self.out.append(message)
                return True
        self.out.append(frames.headers(stream_id, block, end_stream=False, max_frame_size=self.peer_max_frame))
        call.begin(self)
        return True

    def receive(self, data: bytes, now: float) -> None:
        if self.ready and not self._rest:
            self.now = self.last_received = now
            self.dirty = True
            taken = self._take_replies(data)
            if taken:
                data = data[taken:]
                if not data and self._recv_window > self._low_window:
                    return
        super().receive(data, now)

    def tick(self, now: float) -> None:
        """Checks timeouts; called about once a second."""
        if self.closed or self._keepalive_interval_s is None:
            return
        self.now = now
        if self._pinged_at is not None:
            if self.last_received > self._pinged_at:
                self._pinged_at = None
            elif now - self._pinged_at > self.client_limits.keepalive_timeout_s:
                self._fail(ProtocolViolation(ErrorCode.NO_ERROR, "keepalive ping timed out"))
        elif now - self.last_received > self._keepalive_interval_s and (
            self.streams or self.client_limits.keepalive_without_streams
        ):
            self._pinged_at = now
            self.out.append(frames.ping(_ALIVE_PING, ack=False))
            self._touch()

    def retire(self) -> None:
        """Stops accepting calls."""
        self.going = True
        self._most_calls = 0

    def leave(self) -> None:
        """Sends GOAWAY; open calls fail with CANCELLED."""
        if not self.closed:
            self.out.append(frames.goaway(0, ErrorCode.NO_ERROR, b""))
            for call in list(self.streams.values()):
                self.abandon(call, Code.CANCELLED, "grpc: the client connection is closing")
            self.lost("grpc: the client connection is closing")

    # For calls.

    def send_stream_data(self, call: ClientCall, data: bytes) -> None:
        """Sends messages of a streaming call."""
        if call.queued_bytes and call.queued_bytes + len(data) > self.limits.stream_queue_bytes:
            self.abandon(call, Code.RESOURCE_EXHAUSTED, "grpc: stream queue is full")
        else:
            self._send(call, data)

    def half_close(self, call: ClientCall) -> None:
        self._send_tail(call, frames.head(frames.DATA, frames.END_STREAM, call.id, 0))

    def throttle(self, call: ClientCall) -> None:
        self._throttle(call)

    def resume(self, call: ClientCall) -> None:
        """Resumes delivery to a paused call."""
        self._give(call)
        if not call.finished and call.reading:
            self._replenish(call)
            head = self._held_ends.pop(call.id, None)
            if head is not None:
                self._finish(call, head)
                self.room()

    def abandon(self, call: ClientCall, code: int, text: str) -> None:
        """Fails a call locally."""
        if call.id in self.streams:
            self._reset(call, ErrorCode.CANCEL)
        call.finish(code, text, grpc.NO_METADATA)
        self.room()

    # Hooks of the base class.

    def _own_settings(self) -> dict[int, int]:
        return {frames.ENABLE_PUSH: 0, **super()._own_settings()}

    def _interpret(self, fields: list[hpack.Field] | None) -> ReplyHead:
        return parse_reply(fields)

    def _take_replies(self, data: bytes) -> int:
        """Fast path for complete, ordinary unary responses, which are nearly all traffic; it takes a quarter of the
        steps. Returns the offset of the first frame that it cannot handle."""
        form = self._reply_form
        if form is None:
            form = self._reply_form = form_of(data, self._block_cache)
            if form is None:
                return 0
        begin, block, unpack, begin_size, end, end_block, unpack_end, end_size, head, tail = form
        at = 0
        last = len(data) - begin_size - end_size
        window = self._recv_window
        largest = self._largest_whole
        streams = self.streams
        while at <= last:
            found, stream_id, found_block, length, flags, of_data, packed, size = unpack(data, at)
            start = at + begin_size
            stop = start + size
            if (
                (found, found_block, length, flags, of_data, packed) != (begin, block, size + 5 << 8, 0, stream_id, 0)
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
            at = stop + end_size
        self._recv_window = window
        if not at:
            self._reply_form = None
        return at

    def _decode(self, block: bytes) -> Any:
        self._reply_form = None  # the HPACK table may have changed
        return super()._decode(block)

    def _on_settings(self) -> None:
        self.ready = True
        self._forms.clear()
        self._largest_request = min(self.peer_initial_window, self.peer_max_frame)
        if not self.going:
            self._most_calls = self.peer_max_streams
        self.room()

    def _on_settings_ack(self) -> None:
        if self._opened_at is not None:  # the first acknowledgement took one round trip
            self.grow_windows(int((self.now - self._opened_at) * _BYTES_PER_S))
            self._opened_at = None

    def _on_headers(self, stream_id: int, head: ReplyHead, end_stream: bool) -> None:
        call = self.streams.get(stream_id)
        if head.ends and end_stream and call is not None and call.head is not None and not call.remote_closed:
            # The trailers of a well-behaved server, first since every call has them.
            call.remote_closed = True
            self._end(call, head)
        elif call is None:
            if self._is_idle(stream_id):
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "HEADERS on an idle stream")
            self._charge(1)
        elif call.remote_closed:
            self._reset_for_fault(stream_id, ErrorCode.STREAM_CLOSED)
        elif head.too_large:
            self.abandon(call, Code.RESOURCE_EXHAUSTED, "grpc: received header list larger than max")
        elif call.head is None:
            if end_stream or not head.begins:
                self._on_no_beginning(call, head, end_stream)
            else:
                call.head = head
                if isinstance(call, ClientStream):
                    call.initial_metadata = head.metadata
        elif head.malformed or head.http_status is not None or not end_stream:
            self._reset_for_fault(stream_id, ErrorCode.PROTOCOL_ERROR)
        else:
            call.remote_closed = True
            self._end(call, head)

    def _on_no_beginning(self, call: ClientCall, head: ReplyHead, end_stream: bool) -> None:
        """Handles initial headers that end the stream or are unexpected."""
        http_status = head.http_status
        informational = http_status is not None and http_status < 200
        if head.malformed or http_status is None or (informational and end_stream):
            self._reset_for_fault(call.id, ErrorCode.PROTOCOL_ERROR)
        elif informational:
            self._charge(1)
        elif end_stream:
            call.head = head
            call.remote_closed = True
            self._end(call, head)
        elif http_status != 200:
            self.abandon(call, code_of_http(http_status), _http_text(http_status))
        elif not head.content_type.startswith(grpc.CONTENT_TYPE):
            shown = head.content_type.decode("utf-8", "backslashreplace")
            self.abandon(call, Code.UNKNOWN, f'malformed header: unexpected content-type "{shown}"')
        else:
            text = f'grpc: Decompressor is not installed for grpc-encoding "{head.unknown_encoding}"'
            self.abandon(call, Code.UNIMPLEMENTED, text)

    def _on_data(self, stream: Any, data: bytes, start: int, end: int, end_stream: bool) -> None:
        call: ClientCall = stream
        head = call.head
        if head is None:
            self._reset_for_fault(call.id, ErrorCode.PROTOCOL_ERROR)
            return
        reader = call.reader
        while reader is not None and reader.held_bytes and call.reading and start < end and not call.finished:
            # Copy only the rest of the partial message; later messages are read in place.
            stop = min(end, start + reader.missing_bytes)
            self._hold(call, data, start, stop)
            start = stop
        largest = self.limits.message_bytes
        while end - start >= 5 and call.reading:
            flag, size = grpc.unpack_prefix(data, start)
            stop = start + 5 + size
            if flag or stop > end or size > largest:
                break
            call.on_message(data[start + 5 : stop])
            start = stop
        if start < end and not call.finished:
            self._hold(call, data, start, end)
        if end_stream and not call.finished:
            self._end(call, _NO_TRAILERS)

    def _is_premature(self, stream: Any) -> bool:
        return False  # a client has chosen its server

    def _on_reset(self, stream: Any, code: int) -> None:
        name = ErrorCode(code).name if code <= ErrorCode.HTTP_1_1_REQUIRED else str(code)
        text = f"stream terminated by RST_STREAM with error code: {name}"
        if code == ErrorCode.REFUSED_STREAM:
            self._not_processed(stream, text)
        else:
            stream.finish(code_of_reset(code), text, grpc.NO_METADATA)
        self.room()

    def _on_lost(self, stream: Any, text: str) -> None:
        stream.finish(Code.UNAVAILABLE, text, grpc.NO_METADATA)

    def _on_writable(self, stream: Any) -> None:
        if isinstance(stream, ClientStream) and stream.handler is not None:
            stream.handler.on_writable()

    def _local_end(self, stream: Any) -> None:
        """Does nothing: a call finishes only when the server closes its side."""

    def _on_goaway(self, last_id: int, code: int, text: bytes) -> None:
        self.retire()
        self.going_text = f"the server is going away: {text.decode('utf-8', 'backslashreplace') or code}"
        if code == ErrorCode.ENHANCE_YOUR_CALM and text == b"too_many_pings":
            self.too_many_pings = True
        for call in [call for call in self.streams.values() if call.id > last_id]:
            self._forget(call)
            self._not_processed(call, self.going_text)

    def _forget(self, stream: Any) -> None:
        super()._forget(stream)
        self._held_ends.pop(stream.id, None)
        if stream.reader is not None:
            reader, stream.reader = stream.reader, None
            self.on_delivered(stream, reader.held_bytes)

    def lost(self, text: str) -> None:
        self._most_calls = 0
        super().lost(text)
        # These callbacks form a reference cycle through the channel.
        self.on_ready = None
        self._unprocessed = None

    # Internals.

    def _new_form(self, call: ClientCall, timeout_ms: int, now: float) -> RequestForm:
        """Encodes a call's headers. Common ones are cached."""
        key = (call.path, call.fields)
        encoder = self.encoder
        version, block = self._blocks.get(key, (-1, b""))
        if version != encoder.version:
            version = encoder.version
            pseudo, regular = self._common_fields
            literals = _PER_KEYSPACE if call.path.startswith(_KEYSPACE_PATH) else ()
            block = encoder.encode([*pseudo, (b":path", call.path.encode()), *regular, *call.fields], literals)
            if version == encoder.version:
                # The block added nothing to the HPACK table, so it is reusable until the table changes.
                if len(self._blocks) >= _CACHED_BLOCKS:
                    self._blocks.clear()
                self._blocks[key] = (version, block)
            else:
                self._forms.clear()
        usual = version == encoder.version
        if call.deadline_at is not None:
            timeout_s = call.deadline_at - now
            usual = usual and _TIMEOUTS_IN_MS[0] <= timeout_s < _TIMEOUTS_IN_MS[1]
            block += timeout_field(timeout_s)
        short = len(block) <= frames.DEFAULT_FRAME_SIZE
        pack = Struct(f">IBI{len(block)}s{_MESSAGE_HEAD}").pack if short else _pack_long
        form = (len(block) << 8 | frames.HEADERS, block, pack)
        if usual and short:
            if len(self._forms) >= _CACHED_BLOCKS:
                self._forms.clear()
            self._forms[*key, timeout_ms] = form
        return form

    def room(self) -> None:
        """Calls `on_ready` if calls can start."""
        if self.on_ready is not None and self.can_start:
            self.on_ready()

    def _not_processed(self, call: ClientCall, text: str) -> None:
        """Handles a call that the server certainly did not process, and that is safe to retry."""
        if self._unprocessed is None or not self._unprocessed(call):
            call.connection = None  # tells its owner that a retry is safe
            call.finish(Code.UNAVAILABLE, text, grpc.NO_METADATA)

    def _hold(self, call: ClientCall, data: bytes, start: int, end: int) -> None:
        """Buffers data of a partial message or a paused call, and delivers the messages that it completes."""
        reader = call.reader
        if reader is None:
            # Created lazily, which saves most calls 0.9 us.
            reader = call.reader = call.new_reader(memoryview(data)[start:end], self.limits.message_bytes)
        self.unfinished_bytes += end - start
        reader.feed(memoryview(data)[start:end])
        if self.unfinished_bytes > self.limits.unfinished_bytes:
            self.abandon(call, Code.RESOURCE_EXHAUSTED, "grpc: too many unfinished messages on the connection")
        else:
            self._give(call)

    def _give(self, call: ClientCall) -> None:
        """Delivers the complete messages."""
        while call.reading and not call.finished and call.reader is not None:
            before = call.reader.held_bytes
            try:
                message = call.reader.next()
            except grpc.MessageError as fault:
                self.abandon(call, fault.code, fault.text)
                return
            if message is None:
                return
            self.on_delivered(call, before - call.reader.held_bytes)
            call.on_message(message)

    def _end(self, call: ClientCall, head: ReplyHead) -> None:
        """Handles the final status; a paused call gets it after its remaining messages."""
        if call.reading or call.reader is None or not call.reader.held_bytes:
            self._finish(call, head)
        else:
            self._held_ends[call.id] = head

    def _finish(self, call: ClientCall, head: ReplyHead) -> None:
        partial = call.reader is not None and call.reader.held_bytes
        if not call.local_closed:
            self._reset(call, ErrorCode.NO_ERROR)
        elif call.reader is None and not call.throttled:
            del self.streams[call.id]  # nothing is held or queued that `_forget` would drop
        else:
            self._forget(call)
        code, text = head.status, head.text
        if code is None:
            if head.http_status is not None and head.http_status != 200:
                code, text = code_of_http(head.http_status), _http_text(head.http_status)
            else:
                code, text = Code.INTERNAL, "server closed the stream without sending trailers"
        elif partial and not code:
            code, text = Code.INTERNAL, "unexpected EOF"
        call.finish(code, text, head.metadata)


_MESSAGE_HEAD: Final = "IBIBI"  # a DATA frame header and a gRPC message prefix
_pack_message_head: Final = Struct(f">{_MESSAGE_HEAD}").pack


def _pack_long(_kind: int, _flags: int, stream_id: int, block: bytes, *message: int) -> bytes:
    """The pack function of a `RequestForm` whose block spans several frames."""
    headers = frames.headers(stream_id, block, end_stream=False, max_frame_size=frames.DEFAULT_FRAME_SIZE)
    return headers + _pack_message_head(*message)


def timeout_field(timeout_s: float) -> bytes:
    """Encodes grpc-timeout. It is never indexed, since varying values would evict stable HPACK entries.

    Common timeouts are rounded up to a millisecond, so that calls share a few values, which saves a fifth of their
    time.
    """
    if _TIMEOUTS_IN_MS[0] <= timeout_s < _TIMEOUTS_IN_MS[1]:
        # Whole milliseconds stay unchanged; otherwise each proxy hop would extend the deadline.
        return _milliseconds_field(int(timeout_s * 1000 + 0.999))
    return hpack.encode_literal(b"grpc-timeout", grpc.format_timeout(max(0.0, timeout_s)))


@lru_cache(maxsize=1024)
def _milliseconds_field(timeout_ms: int) -> bytes:
    return hpack.encode_literal(b"grpc-timeout", b"%dm" % timeout_ms)


_NO_TRAILERS: Final = parse_reply([])


def _http_text(http_status: int) -> str:
    return f"unexpected HTTP status code received from server: {http_status}"
