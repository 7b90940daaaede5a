"""An HTTP/2 connection (RFC 9113) without I/O, for clients and servers: parses frames and calls a subclass's hooks.

`receive` never raises for a peer's input: a connection error causes GOAWAY and `closed`, a stream error RST_STREAM.
There are no event objects: a hook is a direct call with the frame's offset in the buffer, and a repeated header block
is one dict lookup (0.1 us, against 6 us for decoding it).
"""

from collections.abc import Callable
from typing import Any, Final

from kvorum.base.wire.http2 import frames, hpack
from kvorum.base.wire.http2.flood_control import ProtocolViolation
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.frames import ErrorCode
from kvorum.base.wire.http2.receive_windows import ReceiveWindows
from kvorum.base.wire.limits import ConnectionLimits

__all__ = ["Connection", "ProtocolViolation"]

_MAX_TIMEOUT_BLOCKS: Final = 16
"""Cached header blocks with a grpc-timeout: calls that start together often have the same one."""

_INPUT_GAP_S: Final = 0.1

_MAX_RESET_IDS: Final = 1024  # ids of locally reset streams, whose late frames are not protocol errors


class Connection(ReceiveWindows):
    """One end of an HTTP/2 connection. Subclasses are the gRPC server's and the client's side."""

    __slots__ = (
        "_block_cache",
        "_decoder",
        "_key_cache",
        "_preface",
        "_recv_window",
        "_reset_ids",
        "_settings_seen",
        "_timeout_blocks",
        "_unparsed",
        "encoder",
        "goaway_sent",
        "last_received",
        "peer_max_streams",
        "violation",
    )

    def __init__(self, limits: ConnectionLimits, wake: Callable[[Any], None], now: float) -> None:
        super().__init__(limits, wake, now)
        self.last_received = now
        self.violation: ProtocolViolation | None = None
        self.goaway_sent: int | None = None
        self.peer_max_streams = frames.UNLIMITED_STREAMS
        self.encoder = hpack.Encoder()
        self._decoder = hpack.Decoder(limits.header_list_bytes, varying=None if self.is_client else b"grpc-timeout")
        self._block_cache: dict[bytes, Any] = {}
        self._timeout_blocks: list[bytes] = []
        self._key_cache: dict[hpack.Key, Any] = {}
        self._unparsed = b""
        self._preface = b"" if self.is_client else frames.PREFACE
        self._settings_seen = False
        self._recv_window = limits.connection_window_bytes
        self._reset_ids: dict[int, None] = {}
        if self.is_client:
            self.out.append(frames.PREFACE)
        self.out.append(frames.settings(self._initial_settings()))
        self.out.append(frames.window_update(0, limits.connection_window_bytes - frames.DEFAULT_WINDOW))

    # Subclass hooks.

    def _initial_settings(self) -> dict[int, int]:
        return {frames.INITIAL_WINDOW_SIZE: self.limits.stream_window_bytes}

    def _parse_headers(self, fields: list[hpack.Field] | None) -> Any:
        """Parses a header block into an immutable value that equal blocks share. `fields` is None if too large."""
        raise NotImplementedError

    def _with_timeout(self, head: Any, timeout: bytes) -> Any:
        """A copy of `head` with this grpc-timeout."""
        raise NotImplementedError

    def _on_headers(self, stream_id: int, head: Any, end_stream: bool) -> None:
        raise NotImplementedError

    def _on_block(self, stream_id: int, head: Any, end_stream: bool, data: bytes, end: int) -> int:
        """Handles a header block that ends at `data[end]`. Returns the offset up to which data was consumed."""
        self._on_headers(stream_id, head, end_stream)
        return end

    def _on_data(self, stream: Any, data: bytes, start: int, end: int, end_stream: bool) -> None:
        """Payload of a DATA frame: `data[start:end]`. The stream's window is already charged."""
        raise NotImplementedError

    def _is_premature_reset(self, stream: Any) -> bool:
        """Whether the peer's RST_STREAM of an open stream may be an attack."""
        raise NotImplementedError

    def _on_reset(self, stream: Any, code: int) -> None:
        """Either side reset the stream, which is already removed."""
        raise NotImplementedError

    def _on_lost(self, stream: Any, text: str) -> None:
        """The connection was lost; the stream is already removed."""
        raise NotImplementedError

    def _on_ping(self, payload: bytes) -> None:
        self.out.append(frames.ping(payload, ack=True))

    def _on_pong(self, payload: bytes) -> None:
        """Our PING was acknowledged."""

    def _on_goaway(self, last_id: int, code: int, text: bytes) -> None:
        """The peer will not serve streams above `last_id`."""

    def _on_settings(self) -> None:
        """The peer's settings changed."""

    def _on_settings_ack(self) -> None:
        """The peer has applied our settings."""

    def _on_input_gap(self, gap_s: float) -> None:
        """Input follows after this long without any."""

    # Input.

    def receive(self, data: bytes, now: float) -> None:
        """Processes bytes from the peer; `now` is the loop's time in seconds."""
        if self.closed:
            return
        if now - self.last_received > _INPUT_GAP_S:
            self._on_input_gap(now - self.last_received)
        self.now = self.last_received = now
        self.dirty = True
        if self._unparsed:
            data = self._unparsed + data
            self._unparsed = b""
        pos = 0
        size = len(data)
        unpack_head = frames.unpack_head
        streams = self.streams
        block_cache = self._block_cache
        try:
            if self._preface:
                if size < len(self._preface):
                    if data != self._preface[:size]:
                        raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad preface")
                    self._unparsed = data
                    return
                if not data.startswith(self._preface):
                    raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad preface")
                pos = len(self._preface)
                self._preface = b""
            while size - pos >= 9:
                length, flags, stream_id = unpack_head(data, pos)
                kind = length & 0xFF
                length >>= 8
                start = pos + 9
                end = start + length
                if length > 16384:
                    raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "frame too large")
                if end > size:
                    break
                stream_id &= 0x7FFFFFFF
                if kind == 0 and not flags & 0x8:
                    stream = streams.get(stream_id)
                    if (
                        stream is not None
                        and length <= stream.recv_window
                        and length <= self._recv_window
                        and not stream.remote_closed
                        and (length or flags & 0x1)
                    ):
                        # Fast path: unpadded DATA within its windows, as well-behaved peers send it.
                        self._recv_window -= length
                        if flags & 0x1:
                            stream.remote_closed = True
                            self._on_data(stream, data, start, end, True)
                        else:
                            stream.recv_window -= length
                            self._on_data(stream, data, start, end, False)
                            if stream.recv_window < self.stream_window >> 1 and stream.reading:
                                self._replenish(stream)
                        pos = end
                        continue
                elif kind == 1 and flags & 0x2C == 0x4 and self._settings_seen:
                    # A whole block without padding and priority.
                    block = data[start:end]
                    head = block_cache.get(block)
                    if head is None:
                        head = self._decode(block)
                    pos = self._on_block(stream_id, head, bool(flags & 0x1), data, end)
                    if self.closed:
                        return
                    continue
                if not self._settings_seen and (kind != frames.SETTINGS or flags & frames.ACK):
                    raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "first frame is not SETTINGS")
                if kind == frames.DATA:
                    self._on_data_frame(flags, stream_id, data, start, end)
                elif kind == frames.HEADERS:
                    end = self._on_headers_frame(flags, stream_id, data, start, end)
                    if not end:
                        break
                else:
                    handle = _HANDLERS.get(kind)
                    if handle is None:
                        self._charge_control_frames(1)
                    else:
                        handle(self, flags, stream_id, data, start, end)
                pos = end
                if self.closed:
                    return
        except ProtocolViolation as violation:
            self._fail(violation)
            return
        if pos < size:
            self._unparsed = data[pos:] if pos else data
        if self.unfinished_bytes or self._is_throttling:
            self._regulate()  # first, so that a smaller stream window precedes more connection window
        if self._recv_window < self.limits.connection_window_bytes >> 1:
            self.out.append(frames.window_update(0, self.limits.connection_window_bytes - self._recv_window))
            self._recv_window = self.limits.connection_window_bytes

    @property
    def missing_frame_bytes(self) -> int:
        """The input that would complete a partly received frame."""
        unparsed = self._unparsed
        return max(0, 9 + int.from_bytes(unparsed[:3], "big") - len(unparsed)) if len(unparsed) >= 9 else 0

    def on_connection_lost(self, text: str) -> None:
        self.closed = True
        for stream in list(self.streams.values()):
            self._remove_stream(stream)
            self._on_lost(stream, text)
        self.wake = _ignore_wake

    # For the subclass.

    def _fail(self, violation: ProtocolViolation) -> None:
        if self.closed:
            return
        self.violation = violation
        self._send_goaway(violation.code, violation.text.encode())
        self.on_connection_lost(violation.text)

    def _send_goaway(self, code: ErrorCode, text: bytes) -> None:
        """Sends GOAWAY with the last processed stream id. A later GOAWAY never raises it (section 6.8), because the
        peer has retried the higher streams elsewhere."""
        if self.goaway_sent is None:
            self.goaway_sent = self.last_peer_id
        self.out.append(frames.goaway(self.goaway_sent, code, text))

    def _reset(self, stream: Stream, code: int) -> None:
        """Sends RST_STREAM without calling a hook."""
        self._remove_stream(stream)
        self._remember_reset(stream.id)
        self.out.append(frames.rst_stream(stream.id, code))
        self._mark_dirty()

    def _reset_for_stream_error(self, stream_id: int, code: ErrorCode) -> None:
        """Handles a stream error (section 5.4.2) caused by the peer, which counts against its reset budget."""
        self._charge_reset()
        self.out.append(frames.rst_stream(stream_id, code))
        self._remember_reset(stream_id)
        stream = self.streams.get(stream_id)
        if stream is not None:
            self._remove_stream(stream)
            self._on_reset(stream, code)

    def _remember_reset(self, stream_id: int) -> None:
        ids = self._reset_ids
        ids[stream_id] = None
        if len(ids) > _MAX_RESET_IDS:
            del ids[next(iter(ids))]

    def _decode(self, block: bytes) -> Any:
        decoder = self._decoder
        try:
            key = decoder.decode(block)
        except hpack.HpackError as error:
            raise ProtocolViolation(ErrorCode.COMPRESSION_ERROR, str(error)) from None
        cache = self._block_cache
        if decoder.changed and cache:
            cache.clear()
        limits = self.limits
        head = self._key_cache.get(key)
        if head is None:
            try:
                fields = decoder.fields(key)
            except hpack.HeaderListTooLarge:
                return self._parse_headers(None)
            head = self._parse_headers(fields)
            size = sum([len(name) + len(value) for name, value in fields])
            if size > limits.head_cache_item_bytes or len(block) > limits.head_cache_item_bytes:
                return head if decoder.varying_value is None else self._with_timeout(head, decoder.varying_value)
            if len(self._key_cache) >= limits.head_cache_entries:
                self._key_cache.clear()
            self._key_cache[key] = head
        is_cacheable = not decoder.changed and len(block) <= limits.head_cache_item_bytes
        if decoder.varying_value is not None:
            head = self._with_timeout(head, decoder.varying_value)
            if is_cacheable:
                self._cache_timeout_block(block, head)
        elif is_cacheable:
            if len(cache) >= limits.head_cache_entries:
                cache.clear()
            cache[block] = head
        return head

    def _cache_timeout_block(self, block: bytes, head: object) -> None:
        """Caches a block with a grpc-timeout, without evicting blocks that have none."""
        timeout_blocks, cache = self._timeout_blocks, self._block_cache
        if len(timeout_blocks) >= _MAX_TIMEOUT_BLOCKS:
            for old_block in timeout_blocks:
                cache.pop(old_block, None)
            timeout_blocks.clear()
        timeout_blocks.append(block)
        cache[block] = head

    def _is_idle(self, stream_id: int) -> bool:
        """Whether the stream has not been opened yet (section 5.1)."""
        if self.is_client:
            return not stream_id & 1 or stream_id >= self.next_id
        return not stream_id & 1 or stream_id > self.last_peer_id

    def _unpad(self, flags: int, data: bytes, start: int, end: int) -> tuple[int, int]:
        if not flags & frames.PADDED:
            return start, end
        if start == end:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "padded frame without pad length")
        padding = data[start]
        if start + 1 + padding > end:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "padding longer than the frame")
        return start + 1, end - padding

    # Frames outside the fast path.

    def _on_data_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        length = end - start
        self._recv_window -= length
        if self._recv_window < 0:
            raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")
        if self._is_idle(stream_id):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "DATA on an idle stream")
        start, end = self._unpad(flags, data, start, end)
        stream = self.streams.get(stream_id)
        if stream is None:
            self._charge_control_frames(1)
            if stream_id not in self._reset_ids:
                # Not a premature reset: no work is lost, and more streams may have been reset than are remembered.
                self.out.append(frames.rst_stream(stream_id, ErrorCode.STREAM_CLOSED))
                self._remember_reset(stream_id)
            return
        if stream.remote_closed:
            self._reset_for_stream_error(stream_id, ErrorCode.STREAM_CLOSED)
            return
        if self._exceeds_window(stream, length):
            self._reset_for_stream_error(stream_id, ErrorCode.FLOW_CONTROL_ERROR)
            return
        end_stream = bool(flags & frames.END_STREAM)
        if start == end and not end_stream:
            self._charge_control_frames(1)
        stream.recv_window -= length
        stream.remote_closed = end_stream
        self._on_data(stream, data, start, end, end_stream)
        if stream.reading and not stream.remote_closed:
            self._replenish(stream)

    def _on_headers_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> int:
        """Handles a block with padding, priority or CONTINUATION. Returns the offset after it, or 0 if incomplete.

        The frames must be contiguous (section 6.10), so they are parsed as a unit, without partial state.
        `header_list_bytes` and `continuation_frames` bound the sequence.
        """
        size = len(data)
        start, block_end = self._unpad(flags, data, start, end)
        if flags & frames.WITH_PRIORITY:
            start += 5
            if start > block_end:
                raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "HEADERS too short for its priority")
            if int.from_bytes(data[start - 5 : start - 1], "big") & 0x7FFFFFFF == stream_id:
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "stream depends on itself")
        pieces = [data[start:block_end]]
        total = block_end - start
        done = flags & frames.END_HEADERS
        while not done:
            if len(pieces) > self.limits.continuation_frames or total > self.limits.header_list_bytes:
                raise ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, "header block too large")
            if size - end < 9:
                return 0
            length, more_flags, more_id = frames.unpack_head(data, end)
            if length & 0xFF != frames.CONTINUATION or more_id & 0x7FFFFFFF != stream_id:
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "header block interrupted")
            length >>= 8
            if length > frames.DEFAULT_FRAME_SIZE:
                raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "frame too large")
            start = end + 9
            end = start + length
            if end > size:
                return 0
            pieces.append(data[start:end])
            total += length
            done = more_flags & frames.END_HEADERS
        if total > self.limits.header_list_bytes:
            raise ProtocolViolation(ErrorCode.ENHANCE_YOUR_CALM, "header block too large")
        block = b"".join(pieces)
        head = self._block_cache.get(block)
        if head is None:
            head = self._decode(block)
        self._on_headers(stream_id, head, bool(flags & frames.END_STREAM))
        return end

    def _on_priority_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if not stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        self._charge_control_frames(1)
        if end - start != 5:
            if self._is_idle(stream_id):
                raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "PRIORITY of a wrong size")
            self._reset_for_stream_error(stream_id, ErrorCode.FRAME_SIZE_ERROR)

    def _on_rst_stream_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if end - start != 4:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "RST_STREAM of a wrong size")
        if self._is_idle(stream_id):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "RST_STREAM on an idle stream")
        stream = self.streams.get(stream_id)
        if stream is None:
            self._charge_control_frames(1)
            return
        if self._is_premature_reset(stream):
            self._charge_reset()
        self._remove_stream(stream)
        self._on_reset(stream, int.from_bytes(data[start:end], "big"))

    def _on_settings_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        self._charge_control_frames(1)
        if flags & frames.ACK:
            if start != end:
                raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgement with a payload")
            self._on_settings_ack()
            return
        if (end - start) % 6:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS of a wrong size")
        self._settings_seen = True
        self._charge_control_frames((end - start) // 48)
        window = self.peer_initial_window
        for offset in range(start, end, 6):
            name = int.from_bytes(data[offset : offset + 2], "big")
            value = int.from_bytes(data[offset + 2 : offset + 6], "big")
            if name == frames.HEADER_TABLE_SIZE:
                self.encoder.set_table_size(value)
            elif name == frames.ENABLE_PUSH:
                if value > 1 or (value and self.is_client):
                    raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad ENABLE_PUSH")
            elif name == frames.MAX_CONCURRENT_STREAMS:
                self.peer_max_streams = value
            elif name == frames.INITIAL_WINDOW_SIZE:
                if value > frames.MAX_WINDOW:
                    raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE too large")
                window = value
            elif name == frames.MAX_FRAME_SIZE:
                if not frames.DEFAULT_FRAME_SIZE <= value <= frames.LARGEST_FRAME_SIZE:
                    raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad MAX_FRAME_SIZE")
                self.peer_max_frame = value
        # Section 6.9.2: the change applies to every open stream, and may make a window negative.
        # The acknowledgement goes first: until the peer has it, it may hold us to the old window.
        self.out.append(frames.SETTINGS_ACK)
        change = window - self.peer_initial_window
        self.peer_initial_window = window
        if change:
            self._charge_control_frames(len(self.streams) // 64)
            for stream in list(self.streams.values()):
                if not stream.local_closed and not self._add_stream_window(stream, change):
                    raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "stream window overflows")
        self._on_settings()

    def _on_push_promise_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE refused")

    def _on_ping_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if end - start != 8:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "PING of a wrong size")
        self._charge_control_frames(1)
        if flags & frames.ACK:
            self._on_pong(data[start:end])
        else:
            self._on_ping(data[start:end])

    def _on_goaway_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if end - start < 8:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY of a wrong size")
        self._charge_control_frames(1)
        last_id = int.from_bytes(data[start : start + 4], "big") & 0x7FFFFFFF
        code = int.from_bytes(data[start + 4 : start + 8], "big")
        self._on_goaway(last_id, code, data[start + 8 : end])

    def _on_window_update_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if end - start != 4:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE of a wrong size")
        self._charge_control_frames(1)
        increment = int.from_bytes(data[start:end], "big") & 0x7FFFFFFF
        if not stream_id:
            if not increment:
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0")
            if not self._add_connection_window(increment):
                raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "connection window overflows")
            return
        if self._is_idle(stream_id):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE on an idle stream")
        stream = self.streams.get(stream_id)
        if stream is None:
            return
        if not increment:
            self._reset_for_stream_error(stream_id, ErrorCode.PROTOCOL_ERROR)
        elif not self._add_stream_window(stream, increment):
            self._reset_for_stream_error(stream_id, ErrorCode.FLOW_CONTROL_ERROR)

    def _on_continuation_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "CONTINUATION without HEADERS")


def _ignore_wake(connection: object) -> None:
    """The wake callback of a lost connection, whose output is never written."""


_HANDLERS: Final = {
    frames.PRIORITY: Connection._on_priority_frame,
    frames.RST_STREAM: Connection._on_rst_stream_frame,
    frames.SETTINGS: Connection._on_settings_frame,
    frames.PUSH_PROMISE: Connection._on_push_promise_frame,
    frames.PING: Connection._on_ping_frame,
    frames.GOAWAY: Connection._on_goaway_frame,
    frames.WINDOW_UPDATE: Connection._on_window_update_frame,
    frames.CONTINUATION: Connection._on_continuation_frame,
}
