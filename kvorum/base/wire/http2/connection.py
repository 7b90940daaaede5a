"""An HTTP/2 connection (RFC 9113) without I/O, for clients and servers: parses frames and calls a subclass's hooks.

`receive` never raises for a peer's input: a connection error causes GOAWAY and `closed`, a stream error RST_STREAM.
There are no event objects: a hook is a direct call with the frame's offset in the buffer, and a repeated header block
is one dict lookup (0.1 us, against 6 us for decoding it).
"""

from collections.abc import Callable, Iterable
from functools import partial
from struct import iter_unpack
from typing import Any, Final

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flood_control import FloodBudgets
from kvorum.base.wire.http2.flow import Sender, Stream
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation, unpack_head
from kvorum.base.wire.http2.head_cache import HeadCache, ParseHead
from kvorum.base.wire.http2.receive_windows import ReceiveWindows
from kvorum.base.wire.limits import ConnectionLimits

_INPUT_GAP_S: Final = 0.1


class Connection(Sender):
    """One end of an HTTP/2 connection. Subclasses are the gRPC server's and the client's side."""

    __slots__ = ("_flood", "_heads", "_unparsed", "closed", "last_stream_id", "now", "ready", "violation", "windows")

    is_client = False

    def __init__(
        self, limits: ConnectionLimits, wake: Callable[[Any], None], now: float, parse: ParseHead, window_bytes: int = 0
    ) -> None:
        """`window_bytes` replaces the limit for the connection's window."""
        window_bytes = window_bytes or limits.connection_window_bytes
        super().__init__(limits, wake)
        self.now = now
        """The time of the latest input."""
        self.ready = False
        """Whether the peer's SETTINGS have arrived."""
        self.closed = False
        """Input is ignored; the shell writes the remaining output and closes the transport."""
        self.violation: ProtocolViolation | None = None
        self.last_stream_id = -1 if self.is_client else 0
        """The newest stream. Only clients open streams, with ids 1, 3 and so on."""
        self.windows = ReceiveWindows(limits, self.streams, now, window_bytes, is_client=self.is_client)
        self._flood = FloodBudgets(limits, now)
        self._heads = HeadCache(limits, parse, is_client=self.is_client)
        self._unparsed = b""
        if self.is_client:
            self.out.append(frames.PREFACE)
        self.out.append(frames.settings(self._initial_settings()))
        self.out.append(frames.window_update(0, window_bytes - frames.DEFAULT_WINDOW))

    # Subclass hooks.

    def _initial_settings(self) -> dict[int, int]:
        return {frames.INITIAL_WINDOW_SIZE: self.limits.stream_window_bytes}

    def _last_served_id(self) -> int:
        """The stream id for a GOAWAY."""
        return 0

    def _on_headers(self, stream_id: int, head: Any, end_stream: bool) -> None:
        raise NotImplementedError

    def _on_block(self, stream_id: int, head: Any, end_stream: bool, data: bytes, end: int) -> int:
        """Handles a header block that ends at `data[end]`. Returns the offset up to which data was consumed."""
        self._on_headers(stream_id, head, end_stream)
        return end

    def _on_data(self, stream: Any, data: bytes, start: int, end: int, end_stream: bool) -> None:
        """Payload of a DATA frame: `data[start:end]`. The stream's window is already charged."""
        raise NotImplementedError

    def _charge_peer_reset(self, stream: Any) -> None:
        """The peer resets an open stream, which may be an attack. A client trusts the server that it has chosen."""

    def _on_reset(self, stream: Any, code: int) -> None:
        """Either side reset the stream, which is already removed."""
        raise NotImplementedError

    def _on_lost(self, stream: Any, text: str) -> None:
        """The connection was lost; the stream is already removed."""
        raise NotImplementedError

    def _for_each_stream(self, streams: Iterable[Any], action: Callable[[Any], None]) -> None:
        """Runs an action that may close streams for each of these."""
        for stream in list(streams):
            action(stream)

    def _on_ping(self, payload: bytes) -> None:
        self.out.append(frames.ping(payload, ack=True))

    def _on_pong(self, payload: bytes) -> None:
        """Our PING was acknowledged."""

    def _on_goaway(self, last_id: int, code: int, text: bytes) -> None:
        """The peer will not serve streams above `last_id`."""

    def _on_settings(self, values: list[tuple[int, int]]) -> None:
        """The peer has sent these settings."""
        self.ready = True

    def _on_input_gap(self, gap_s: float) -> None:
        """Input follows after this long without any."""

    # Input.

    def receive(self, data: bytes, now: float) -> None:
        """Processes bytes from the peer; `now` is the loop's time in seconds."""
        if self.closed:
            return
        if now - self.now > _INPUT_GAP_S:
            self._on_input_gap(now - self.now)
        self.now = now
        self.dirty = True
        if self._unparsed:
            data = self._unparsed + data
        try:
            pos = self._parse_frames(data) if self.ready else self._parse_preface(data)
        except ProtocolViolation as violation:
            self._fail(violation)
            return
        self._unparsed = data[pos:] if pos < len(data) else b""
        windows = self.windows
        if windows.unfinished_bytes or windows.is_throttling:
            self._regulate()  # first, so that a smaller stream window precedes more credit
        if windows.connection_window < windows.max_connection_window >> 1:
            self._replenish_connection()

    def _regulate(self) -> None:
        self.send_control(self.windows.regulate())

    def _replenish_connection(self) -> None:
        self.send_control(self.windows.replenish_connection())

    def _parse_preface(self, data: bytes) -> int:
        """As `_parse_frames`, for the first input. It consumes nothing until SETTINGS is complete (section 3.4)."""
        preface = b"" if self.is_client else frames.PREFACE
        if not preface.startswith(data[: len(preface)]):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad preface")
        if len(data) < len(preface) + frames.HEADER_SIZE:
            return 0
        length, flags, _ = unpack_head(data, len(preface))
        if length >> 8 <= frames.DEFAULT_FRAME_SIZE and (length & 0xFF != frames.SETTINGS or flags & frames.ACK):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "first frame is not SETTINGS")
        pos = len(preface) + self._parse_frames(data[len(preface) :])
        return pos if self.ready else 0

    def _parse_frames(self, data: bytes) -> int:
        """Handles the complete frames, and returns the offset after them."""
        pos = 0
        size = len(data)
        while size - pos >= 9 and not self.closed:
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
            if kind == 1 and flags & 0x2C == 0x4:
                # Fast path: a whole header block without padding and priority.
                block = data[start:end]
                head = self._heads.by_block.get(block) or self._heads.decode(block)
                end = self._on_block(stream_id, head, flags & 0x1 == 1, data, end)
            elif kind == 1:
                end = self._on_headers_frame(flags, stream_id, data, start, end)
                if not end:
                    break
            elif kind:
                _HANDLERS.get(kind, Connection._on_unknown_frame)(self, flags, stream_id, data, start, end)
            elif (
                flags <= 0x1
                and (stream := self.streams.get(stream_id)) is not None
                and (length or flags)
                and length <= stream.recv_window
                and length <= self.windows.connection_window
                and not stream.remote_closed
            ):
                # Fast path: unpadded DATA within its windows, as well-behaved peers send it.
                windows = self.windows
                windows.connection_window -= length
                stream.recv_window -= length
                stream.remote_closed = end_stream = flags == 0x1
                self._on_data(stream, data, start, end, end_stream)
                if stream.recv_window < windows.stream_window >> 1 and stream.reading:
                    self.send_control(windows.replenish(stream))
            else:
                self._on_data_frame(flags, stream_id, data, start, end)
            pos = end
        return pos

    @property
    def missing_frame_bytes(self) -> int:
        """The input that would complete a partly received frame."""
        unparsed = self._unparsed if self.ready else b""
        return max(0, 9 + int.from_bytes(unparsed[:3], "big") - len(unparsed)) if len(unparsed) >= 9 else 0

    def on_connection_lost(self, text: str) -> None:
        self.closed = True
        self._for_each_stream(self.streams.values(), partial(self._lose_stream, text))
        self.wake = _ignore_wake

    def _lose_stream(self, text: str, stream: Any) -> None:
        self._remove_stream(stream)
        self._on_lost(stream, text)

    # For the subclass and its streams.

    def send_control(self, data: bytes) -> None:
        """Sends frames that flow control does not hold back, if there are any."""
        if data and not self.closed:
            self.out.append(data)
            if not self.dirty:
                self._mark_dirty()

    def on_delivered(self, size_bytes: int) -> None:
        """A stream's buffered message was delivered or discarded."""
        if updates := self.windows.on_delivered(size_bytes):
            self.send_control(updates)

    def _fail(self, violation: ProtocolViolation) -> None:
        if self.closed:
            return
        self.violation = ProtocolViolation(violation.code, violation.text)  # its traceback refers to this connection
        self.out.append(frames.goaway(self._last_served_id(), violation.code, violation.text.encode()))
        self.on_connection_lost(violation.text)

    def refuse(self, stream: Stream) -> None:
        """Tells the peer that nothing of the stream was processed (section 8.7)."""
        self._reset(stream, ErrorCode.REFUSED_STREAM)

    def _reset(self, stream: Stream, code: int) -> None:
        """Sends RST_STREAM without calling a hook."""
        self._remove_stream(stream)
        self._remember_reset(stream.id)
        self.out.append(frames.rst_stream(stream.id, code))
        self._mark_dirty()

    def _reset_for_stream_error(self, stream_id: int, code: ErrorCode) -> None:
        """Handles a stream error (section 5.4.2) caused by the peer, which counts against its reset budget."""
        self._flood.charge_reset(self.now)
        self.out.append(frames.rst_stream(stream_id, code))
        self._remember_reset(stream_id)
        stream = self.streams.get(stream_id)
        if stream is not None:
            self._remove_stream(stream)
            self._on_reset(stream, code)

    def _remember_reset(self, stream_id: int) -> None:
        self._flood.remember_reset(stream_id)

    def _is_idle(self, stream_id: int) -> bool:
        """Whether the stream has not been opened yet (section 5.1)."""
        return not stream_id & 1 or stream_id > self.last_stream_id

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
        self.windows.connection_window -= length
        if self.windows.connection_window < 0:
            raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "connection window exceeded")
        if self._is_idle(stream_id):
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "DATA on an idle stream")
        start, end = self._unpad(flags, data, start, end)
        stream = self.streams.get(stream_id)
        if stream is None:
            self._flood.charge_late_frame(self)
            if stream_id not in self._flood.reset_ids:
                # Not a premature reset: no work is lost, and more streams may have been reset than are remembered.
                self.out.append(frames.rst_stream(stream_id, ErrorCode.STREAM_CLOSED))
                self._remember_reset(stream_id)
            return
        if stream.remote_closed:
            self._reset_for_stream_error(stream_id, ErrorCode.STREAM_CLOSED)
            return
        if self.windows.is_exceeded(stream, length):
            self._reset_for_stream_error(stream_id, ErrorCode.FLOW_CONTROL_ERROR)
            return
        end_stream = bool(flags & frames.END_STREAM)
        if start == end and not end_stream:
            self._flood.charge_control_frames(1, self)
        stream.recv_window -= length
        stream.remote_closed = end_stream
        self._on_data(stream, data, start, end, end_stream)
        if stream.reading and not stream.remote_closed:
            self.send_control(self.windows.replenish(stream))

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
            length, more_flags, more_id = unpack_head(data, end)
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
        head = self._heads.by_block.get(block) or self._heads.decode(block)
        self._on_headers(stream_id, head, bool(flags & frames.END_STREAM))
        return end

    def _on_priority_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if not stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PRIORITY on stream 0")
        self._flood.charge_control_frames(1, self)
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
            self._flood.charge_late_frame(self)
            return
        self._charge_peer_reset(stream)
        self._remove_stream(stream)
        self._on_reset(stream, int.from_bytes(data[start:end], "big"))

    def _on_settings_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "SETTINGS on a stream")
        self._flood.charge_control_frames(1, self)
        if flags & frames.ACK:
            if start != end:
                raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS acknowledgement with a payload")
            self.send_control(self.windows.on_settings_ack(self.now))
            return
        if (end - start) % 6:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS of a wrong size")
        self._flood.charge_control_frames((end - start) // 48, self)
        window = self.peer_initial_window
        values = list(iter_unpack(">HI", data[start:end]))
        for name, value in values:
            if name == frames.ENABLE_PUSH:
                if value > 1 or (value and self.is_client):
                    raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "bad ENABLE_PUSH")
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
            self._flood.charge_control_frames(len(self.streams) // 64, self)
            for stream in list(self.streams.values()):
                if not stream.local_closed and not self._add_stream_window(stream, change):
                    raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "stream window overflows")
        self._on_settings(values)

    def _on_push_promise_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PUSH_PROMISE refused")

    def _on_ping_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "PING on a stream")
        if end - start != 8:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "PING of a wrong size")
        self._flood.charge_control_frames(1, self)
        if flags & frames.ACK:
            self._on_pong(data[start:end])
        else:
            self._on_ping(data[start:end])

    def _on_goaway_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if stream_id:
            raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "GOAWAY on a stream")
        if end - start < 8:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "GOAWAY of a wrong size")
        self._flood.charge_control_frames(1, self)
        last_id = int.from_bytes(data[start : start + 4], "big") & 0x7FFFFFFF
        code = int.from_bytes(data[start + 4 : start + 8], "big")
        self._on_goaway(last_id, code, data[start + 8 : end])

    def _on_window_update_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        if end - start != 4:
            raise ProtocolViolation(ErrorCode.FRAME_SIZE_ERROR, "WINDOW_UPDATE of a wrong size")
        self._flood.charge_control_frames(1, self)
        increment = int.from_bytes(data[start:end], "big") & 0x7FFFFFFF
        if not stream_id:
            if not increment:
                raise ProtocolViolation(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE of 0")
            self._add_connection_window(increment)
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

    def _on_unknown_frame(self, flags: int, stream_id: int, data: bytes, start: int, end: int) -> None:
        self._flood.charge_control_frames(1, self)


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
