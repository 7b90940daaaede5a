"""HTTP/2 flow control for receiving: stream windows that grow for a long link and shrink for a burst.

A stream moves at most one window per round trip, so windows grow up to `max_stream_window_bytes`. But a peer that
interleaves its streams can start any number of large messages before it completes one. A SETTINGS frame therefore
shrinks the window of every stream while a request waits for memory (`kvorum/base/wire/admission/waiters.py`), or
above `throttle_bytes` of buffered input. The data still in flight is bounded by the connection's window. A large
message that does not wait gets a window for the rest of its announced size.

A client that renews leases *paces* its connection: the windows follow the measured throughput instead (`pacing.py`).
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.flow import Stream
from kvorum.base.wire.http2.pacing import FIRST_WINDOW_BYTES, Pacer
from kvorum.base.wire.limits import ConnectionLimits

_LARGEST_WINDOW: Final = frames.MAX_WINDOW >> 1  # a message's window and a later growth must not overflow together

_BYTES_PER_S: Final = 512 << 20
"""A client's windows are sized for this throughput, which is above what it can process."""

_MIN_RELAY_WINDOW: Final = 32 << 10
_MAX_RELAY_STREAMS: Final = 256
"""A keyspace has at most this many watch streams at a member. Further streams are mostly those of small calls."""


class ReceiveWindows:
    """The windows of one connection and its open `streams`. Methods return the frames to send, which may be none."""

    __slots__ = (
        "_full_window",
        "_is_client",
        "_limits",
        "_opened_at",
        "_streams",
        "admits",
        "connection_window",
        "is_throttling",
        "max_connection_window",
        "pacer",
        "round_trip_s",
        "stream_window",
        "unfinished_bytes",
        "waiting",
    )

    def __init__(
        self,
        limits: ConnectionLimits,
        streams: Mapping[int, Stream],
        now: float,
        connection_window: int,
        *,
        is_client: bool,
    ) -> None:
        self._limits = limits
        self._streams = streams
        self._is_client = is_client
        self._opened_at = now if is_client else None
        self.connection_window = self.max_connection_window = connection_window
        self.stream_window = self._full_window = limits.stream_window_bytes
        """The advertised INITIAL_WINDOW_SIZE, and its value without throttling."""
        self.unfinished_bytes = 0
        """Buffered input: messages that are incomplete or not delivered yet."""
        self.is_throttling = False
        self.waiting: dict[int, None] = {}
        """The streams whose request waits for memory, and gets no window."""
        self.admits: Callable[[Any], bool] | None = None
        """Decides whether a client's stream gets more window now (`kvorum/base/wire/grpc/assembly.py`)."""
        self.round_trip_s = 0.0
        """A client's first one."""
        self.pacer: Pacer | None = None
        """Set once the connection is paced. Its owner reports the input."""

    def pace(self) -> bytes:
        """From now on, streams start with the first window, and get larger ones only while data arrives quickly."""
        self.pacer = self.pacer or Pacer(self._streams)
        return self.regulate() if self.is_throttling else self._advertise(self._unthrottled_window)

    @property
    def _unthrottled_window(self) -> int:
        return self._full_window if self.pacer is None else min(FIRST_WINDOW_BYTES, self._limits.stream_window_bytes)

    def grow(self, size_bytes: int = frames.MAX_WINDOW) -> bytes:
        """Raises the window of all streams to this size, within the limit."""
        size_bytes = min(size_bytes, self._limits.max_stream_window_bytes, _LARGEST_WINDOW)
        if size_bytes <= self._full_window:
            return b""
        self._full_window = size_bytes
        return b"" if self.is_throttling else self._advertise(self._unthrottled_window)

    def on_settings_ack(self, now: float) -> bytes:
        """A client's first acknowledgement took one round trip."""
        opened_at, self._opened_at = self._opened_at, None
        if opened_at is None:
            return b""
        self.round_trip_s = now - opened_at
        return self.grow(int(self.round_trip_s * _BYTES_PER_S))

    def on_delivered(self, size_bytes: int) -> bytes:
        self.unfinished_bytes -= size_bytes
        return self.regulate() if self.is_throttling else b""

    def is_exceeded(self, stream: Stream, length: int) -> bool:
        """The peer may not have seen the smaller window yet, so it is held only to the full one."""
        return length > 0 and length > stream.recv_window + self._full_window - self.stream_window

    def replenish_connection(self) -> bytes:
        used_bytes = max(0, self.max_connection_window - self.connection_window)
        self.connection_window += used_bytes
        return frames.window_update(0, used_bytes) if used_bytes else b""

    def replenish(self, stream: Any) -> bytes:
        """Restores the window of an unpaused stream once half of it is used. A server first grows all windows."""
        if stream.recv_window >= self.stream_window >> 1 or stream.remote_closed or stream.id in self.waiting:
            return b""
        if self.admits is not None and not self.admits(stream):
            return b""
        if not self._is_client and (settings := self.grow()):
            return settings + self.replenish(stream)
        return self.open_stream_window(stream, 0 if stream.reader is None else stream.reader.missing_bytes)

    def open_stream_window(self, stream: Stream, missing_bytes: int) -> bytes:
        """Restores the window, or opens it for the rest of a larger message."""
        if self.pacer is not None:
            useful_bytes = missing_bytes if self.is_throttling else max(missing_bytes, self._full_window)
            missing_bytes = min(useful_bytes, self.pacer.window_for(stream.id, self.round_trip_s))
        window = max(self.stream_window, min(missing_bytes, self._limits.message_window_bytes, _LARGEST_WINDOW))
        increment = window - stream.recv_window
        if increment <= 0:
            return b""
        stream.recv_window = window
        return frames.window_update(stream.id, increment)

    def open_request_window(self, stream: Stream, missing_bytes: int) -> bytes:
        """Also opens the connection's window once for the rest of a request that has been granted its memory. That
        window is small while memory is short, so a distant client would hold its memory grant for many round trips."""
        update = self.open_stream_window(stream, missing_bytes)
        increment = min(missing_bytes, self._limits.connection_window_bytes) - self.connection_window
        if increment <= 0:
            return update
        self.connection_window += increment
        return update + frames.window_update(0, increment)

    @property
    def should_throttle(self) -> bool:
        return bool(self.waiting) or self.unfinished_bytes > self._limits.throttle_bytes >> self.is_throttling

    @property
    def throttled_window(self) -> int:
        """Each stream of a proxy can hold this much while its response waits for its turn. It is smaller only while
        there are many, because it limits what a watch receives per round trip."""
        window = self._limits.throttled_window_bytes
        if self.admits is not None:
            streams = min(len(self._streams), _MAX_RELAY_STREAMS)
            while window > _MIN_RELAY_WINDOW and streams * window > 2 * self._limits.throttle_bytes:
                window >>= 1
        return window

    def regulate(self) -> bytes:
        """Starts, adjusts or stops throttling."""
        was_throttling, self.is_throttling = self.is_throttling, self.should_throttle
        if self.is_throttling:
            window = min(self.throttled_window, self._unthrottled_window)
            # A number of streams that varies around a threshold must not cause a SETTINGS frame each time.
            return b"" if window == 2 * self.stream_window else self._advertise(window)
        return self._advertise(self._unthrottled_window) if was_throttling else b""

    def _advertise(self, window: int) -> bytes:
        """Changes INITIAL_WINDOW_SIZE, which also moves the windows of open streams (RFC 9113, section 6.9.2)."""
        change = window - self.stream_window
        if not change:
            return b""
        self.stream_window = window
        out = [frames.settings({frames.INITIAL_WINDOW_SIZE: window})]
        for stream in self._streams.values():
            stream.recv_window += change
            if change < 0 and stream.reading:
                out.append(self.replenish(stream))
        return b"".join(out)
