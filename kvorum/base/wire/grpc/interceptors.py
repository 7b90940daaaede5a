"""Transparent wrappers that report a gRPC stream's messages and completion to an observer.

They cost each call some microseconds, so they are used only for features such as tracing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvorum.base.wire.routes import CancelReason, ReplyStream, StreamHandler, retire_handler
from kvorum.errors import Code, Status

OnEnd = Callable[[int, str], None]
"""(gRPC code, text); called once."""

OnWatch = Callable[[bytes, bytes, int, str], None]
"""(key, range end, gRPC code, text) of a watch that is created or rejected."""

_CODES: Final = {CancelReason.DEADLINE: Code.DEADLINE_EXCEEDED, CancelReason.RETIRED: Code.UNAVAILABLE}


class ObservedStream:
    """Wraps a response stream, and calls `on_sent` for single messages."""

    def __init__(self, stream: ReplyStream, on_end: OnEnd, on_sent: Callable[[bytes], None] | None = None) -> None:
        self._stream = stream
        self._on_end: OnEnd | None = on_end
        self._on_sent = on_sent

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def send(self, message: bytes) -> None:
        if self._on_sent is not None:
            self._on_sent(message)
        self._stream.send(message)

    def end(self, code: int = 0, text: str = "") -> None:
        self.report_end(code, text)
        self._stream.end(code, text)

    def report_end(self, code: int, text: str) -> None:
        """The stream has ended, or is about to."""
        on_end, self._on_end = self._on_end, None
        if on_end is not None:
            on_end(code, text)

    def split_for_watches(self) -> tuple[Any, OnWatch | None]:
        """See `split_watch_stream`."""
        stream, on_watch = split_watch_stream(self._stream)
        return (self if on_watch is None else stream), on_watch


def split_watch_stream[S: ReplyStream](stream: S) -> tuple[S, OnWatch | None]:
    """An observer that only needs to know of new watches steps aside, because fan-out is faster on a bare stream."""
    return stream.split_for_watches() if isinstance(stream, ObservedStream) else (stream, None)


class ObservedHandler:
    """Wraps a stream's handler, and calls `on_received` for the client's messages."""

    def __init__(
        self, handler: StreamHandler, stream: ObservedStream, on_received: Callable[[bytes], None] | None = None
    ) -> None:
        self._handler = handler
        self._stream = stream
        self._on_received = on_received
        self.on_half_close = handler.on_half_close
        self.on_writable = handler.on_writable

    def on_message(self, message: bytes) -> None:
        if self._on_received is not None:
            self._on_received(message)
        self._handler.on_message(message)

    def on_retire(self, status: Status) -> bool:
        return retire_handler(self._handler, status)

    def on_cancel(self, reason: CancelReason) -> None:
        self._stream.report_end(_CODES.get(reason, Code.CANCELLED), reason.value)
        self._handler.on_cancel(reason)
