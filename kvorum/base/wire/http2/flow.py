"""HTTP/2 flow control for sending: windows, queues and output order (RFC 9113, section 5.2).

Output is a list of chunks, which the shell joins and writes once per event loop iteration. Data that a window, the
iteration's limit or a full socket holds back waits in its stream's queue, so a slow stream never blocks the others.
Streams that wait only for the connection are served round-robin. A round of hundreds of large messages takes long, so
keep-alive streams and short messages, such as the response to a health probe, get the first half of all credit.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, ClassVar

from kvorum.base.wire.http2 import frames
from kvorum.base.wire.http2.frames import ErrorCode, ProtocolViolation
from kvorum.base.wire.limits import ConnectionLimits

_ROUND_FRAMES = 4  # frames per stream in one round-robin round
_SHORT_BYTES = 1024  # a stream with no more queued than this does not wait for a whole round


class Stream:
    __slots__ = (
        "dequeued_bytes",
        "id",
        "local_closed",
        "queue",
        "queue_offset",
        "queued_bytes",
        "reading",
        "recv_window",
        "remote_closed",
        "send_window",
        "tail",
        "throttled",
    )

    is_unary: ClassVar[bool] = False
    """Whether it is a unary gRPC call at a server."""

    def __init__(self, stream_id: int, send_window: int, recv_window: int) -> None:
        self.id = stream_id
        self.send_window = send_window
        self.recv_window = recv_window
        self.remote_closed = False
        self.local_closed = False
        self.reading = True
        self.throttled = False
        """Whether the sender was paused and must be notified when it can resume."""
        self.queue: deque[bytes | memoryview] | None = None
        self.queue_offset = self.queued_bytes = 0
        self.dequeued_bytes = 0
        """While it has a queue, this grows by what the peer reads."""
        self.tail: bytes | None = None
        """The frame that closes the local side, sent after the queue. Empty while a response is incomplete."""

    @property
    def is_urgent(self) -> bool:
        """Whether its messages keep a session alive, so that they go before those of other streams."""
        return False


class SendWindow:
    """The connection's window, which is issued as *credit*: the DATA that may be sent in this loop iteration.

    The sender only subtracts from its credit. It passes the rest to `renew` and `extend`, which return the new credit.
    """

    __slots__ = ("_issued_bytes", "_turn_end_bytes", "_window_end_bytes")

    def __init__(self) -> None:
        # All three count from the start of the connection.
        self._window_end_bytes = frames.DEFAULT_WINDOW
        self._issued_bytes = self._turn_end_bytes = 0

    def sent_bytes(self, credit: int) -> int:
        return self._issued_bytes - credit

    def renew(self, credit: int, turn_bytes: int) -> int:
        """Starts an iteration that may send `turn_bytes`."""
        sent_bytes = self._issued_bytes - credit
        end_bytes = self._turn_end_bytes = sent_bytes + turn_bytes
        self._issued_bytes = end_bytes if end_bytes < self._window_end_bytes else self._window_end_bytes
        return self._issued_bytes - sent_bytes

    def extend(self, credit: int, increment: int) -> int:
        """Handles a WINDOW_UPDATE."""
        sent_bytes = self._issued_bytes - credit
        self._window_end_bytes += increment
        if self._window_end_bytes - sent_bytes > frames.MAX_WINDOW:
            raise ProtocolViolation(ErrorCode.FLOW_CONTROL_ERROR, "connection window overflows")
        self._issued_bytes = min(self._turn_end_bytes, self._window_end_bytes)
        return self._issued_bytes - sent_bytes


class Sender:
    """The output of one connection. Subclasses handle a stream's local close, and its becoming writable again."""

    __slots__ = (
        "_first_streams",
        "_send_window",
        "_throttled",
        "congested",
        "credit",
        "dirty",
        "limits",
        "out",
        "peer_initial_window",
        "peer_max_frame",
        "queued_bytes",
        "ready_streams",
        "sent_writes",
        "streams",
        "wake",
    )

    def __init__(self, limits: ConnectionLimits, wake: Callable[[Any], None]) -> None:
        self.limits = limits
        self.streams: dict[int, Any] = {}
        """Open streams: values are the subclass's own kind of Stream."""
        self.out: list[bytes | memoryview] = []
        self.dirty = False
        """Whether the shell knows of pending output; always true during `receive`."""
        self.wake = wake
        self.peer_initial_window = frames.DEFAULT_WINDOW
        self.peer_max_frame = frames.DEFAULT_FRAME_SIZE
        self.congested = False
        """Whether the socket is full. DATA is then queued here, where it is bounded and can be dropped."""
        self.queued_bytes = 0
        self.sent_writes = 0
        """The number of stream writes, each with one or more messages."""
        self._send_window = SendWindow()
        # `credit` is the DATA sendable now. It combines window, iteration limit and socket state in one check.
        self.credit = self._send_window.renew(0, limits.turn_bytes)
        self.ready_streams: dict[int, Any] = {}
        """Streams that have something to send and a window, and wait for credit."""
        self._first_streams: dict[int, Any] = {}
        """Those among them that are urgent or have little queued."""
        self._throttled: dict[int, Any] = {}

    # Subclass hooks.

    def _on_local_close(self, stream: Any) -> None:
        """The local side of the stream is closed, and all of its data is in the output."""
        raise NotImplementedError

    def _on_writable(self, stream: Any) -> None:
        """The stream may be written again after `throttled` was set."""
        raise NotImplementedError

    # For the shell.

    def take_pieces(self) -> list[bytes | memoryview]:
        """Returns all pending output. If `has_more_output` is then true, call again in the next loop iteration."""
        pieces, self.out = self.out, []
        self.dirty = False
        if self.credit < self.limits.turn_bytes >> 1:  # otherwise enough remains for the next iteration
            self.credit = self._send_window.renew(self.credit, 0 if self.congested else self.limits.turn_bytes)
        return pieces

    def take_output(self) -> bytes:
        """`take_pieces`, joined."""
        return b"".join(self.take_pieces())

    @property
    def has_more_output(self) -> bool:
        """Whether data remains after the last iteration's limit."""
        return (self.credit > 0 and bool(self.ready_streams)) or bool(self.out)

    def refill_output(self) -> None:
        """Fills the output with data left over from the last iteration."""
        self.dirty = True
        self._serve_ready_streams()
        self._notify_writable()

    def set_congested(self, congested: bool) -> None:
        self.congested = congested
        self.credit = self._send_window.renew(self.credit, 0 if congested else self.limits.turn_bytes)
        if not congested:
            self.refill_output()

    @property
    def sent_data_bytes(self) -> int:
        return self._send_window.sent_bytes(self.credit)

    # For streams.

    def try_charge(self, stream: Stream, size: int) -> bool:
        """Charges one write to both windows, if all of it can be sent now. The caller then writes its frames."""
        if stream.queue is not None or size > self.credit or size > stream.send_window or stream.local_closed:
            return False
        self.credit -= size
        stream.send_window -= size
        self.sent_writes += 1
        return True

    def try_send_frame(self, stream: Stream, data: bytes) -> bool:
        """Fast path of `_send`: writes a single frame if possible, and returns whether it did. Fan-out calls this once
        per stream, so `try_charge` is inlined."""
        size = len(data)
        if stream.queue is not None or size > self.credit or size > stream.send_window or stream.local_closed:
            return False
        if size > self.peer_max_frame:
            return False
        self.credit -= size
        stream.send_window -= size
        self.sent_writes += 1
        self.out += (frames.pack_head(size << 8, 0, stream.id), data)
        if not self.dirty:
            self.dirty = True
            self.wake(self)
        return True

    def send_tail(self, stream: Stream, tail: bytes) -> None:
        """Closes the local side with this frame, after the queued data."""
        if stream.queue is None:
            self.out.append(tail)
            stream.local_closed = True
            self._on_local_close(stream)
        else:
            stream.tail = tail
        self._mark_dirty()

    def throttle(self, stream: Stream) -> None:
        stream.throttled = True
        self._throttled[stream.id] = stream

    # For the subclass.

    def _mark_dirty(self) -> None:
        if not self.dirty:
            self.dirty = True
            self.wake(self)

    def _add_connection_window(self, increment: int) -> None:
        self.credit = self._send_window.extend(self.credit, increment)
        if self.ready_streams or self._throttled:
            self._serve_ready_streams()
            self._notify_writable()

    def _add_stream_window(self, stream: Stream, increment: int) -> bool:
        """A WINDOW_UPDATE of a stream, or a change of INITIAL_WINDOW_SIZE; False when the window overflows."""
        stream.send_window += increment
        if stream.send_window > frames.MAX_WINDOW:
            return False
        if stream.queue is not None and stream.send_window > 0:
            self._mark_ready(stream)
            self._serve_ready_streams()
            self._notify_writable()
        return True

    def _send(self, stream: Stream, data: bytes | memoryview) -> None:
        """Writes as much DATA as possible to the output, and queues the rest."""
        size = len(data)
        if self.try_charge(stream, size):
            max_frame = self.peer_max_frame
            if size <= max_frame:
                self.out.append(frames.head(frames.DATA, 0, stream.id, size))
                self.out.append(data)
            else:
                append = self.out.append
                view = memoryview(data)
                full = frames.head(frames.DATA, 0, stream.id, max_frame)
                full_frames_bytes = size - size % max_frame
                for start in range(0, full_frames_bytes, max_frame):
                    append(full)
                    append(view[start : start + max_frame])
                if full_frames_bytes < size:
                    append(frames.head(frames.DATA, 0, stream.id, size - full_frames_bytes))
                    append(view[full_frames_bytes:])
        elif size:
            self.sent_writes += 1
            if stream.queue is None:
                stream.queue, stream.queue_offset = deque(), 0
                stream.dequeued_bytes = self.sent_data_bytes
            stream.queue.append(data)
            stream.queued_bytes += size
            self.queued_bytes += size
            self._send_round(stream)
            if stream.queued_bytes > self.limits.high_water_bytes:
                self.throttle(stream)
        self._mark_dirty()

    def _remove_stream(self, stream: Any) -> None:
        """Forgets the stream, and drops the data that it has queued."""
        stream_id = stream.id
        self.streams.pop(stream_id, None)
        if stream.queue is not None:
            self.queued_bytes -= stream.queued_bytes
            stream.queue = None
            stream.queued_bytes = 0
            self.ready_streams.pop(stream_id, None)
            self._first_streams.pop(stream_id, None)
        if stream.throttled:
            self._throttled.pop(stream_id, None)
        stream.remote_closed = stream.local_closed = True

    def _send_round(self, stream: Stream) -> None:
        """One round of a stream's queue: at most four frames of DATA, each as full as possible."""
        append = self.out.append
        queue = stream.queue
        assert queue is not None
        offset = stream.queue_offset
        for _ in range(_ROUND_FRAMES):
            size = min(stream.queued_bytes, self.credit, stream.send_window, self.peer_max_frame)
            if size <= 0:
                break
            append(frames.head(frames.DATA, 0, stream.id, size))
            self.credit -= size
            stream.send_window -= size
            stream.queued_bytes -= size
            stream.dequeued_bytes += size
            self.queued_bytes -= size
            while size:
                piece = queue[0]
                remaining = len(piece) - offset
                if remaining > size:
                    append(memoryview(piece)[offset : offset + size])
                    offset += size
                    break
                append(memoryview(piece)[offset:] if offset else piece)
                queue.popleft()
                offset = 0
                size -= remaining
        stream.queue_offset = offset
        self._first_streams.pop(stream.id, None)
        if not stream.queued_bytes:
            stream.queue = None
            self.ready_streams.pop(stream.id, None)
            if stream.tail:
                append(stream.tail)
                stream.local_closed = True
                self._on_local_close(stream)
        elif stream.send_window > 0:
            self._mark_ready(stream)
        else:
            self.ready_streams.pop(stream.id, None)

    def _mark_ready(self, stream: Stream) -> None:
        self.ready_streams[stream.id] = stream
        if stream.queued_bytes <= _SHORT_BYTES or stream.is_urgent:
            self._first_streams[stream.id] = stream

    def _serve_ready_streams(self) -> None:
        ready_streams, first_streams = self.ready_streams, self._first_streams
        reserved_credit = max(0, self.credit // 2)
        while first_streams and self.credit > reserved_credit:
            self._send_round(next(iter(first_streams.values())))
        while ready_streams and self.credit > 0:
            self._send_round(ready_streams.pop(next(iter(ready_streams))))

    def _notify_writable(self) -> None:
        if not self._throttled or self.congested:
            return
        low = self.limits.low_water_bytes
        ready = [stream for stream in self._throttled.values() if stream.queued_bytes <= low]
        for stream in ready:
            # The callback may close other streams, or throttle this one again.
            if stream.throttled and self._throttled.pop(stream.id, None) is not None:
                stream.throttled = False
                self._on_writable(stream)
