"""A server stream that waits for its handler. The connection buffers its messages meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvorum.base.wire.routes import CancelReason, ReplyStream, StreamHandler, retire_handler
from kvorum.errors import Status


class HeldStream:
    """A StreamHandler that forwards to the real one from `release` on."""

    def __init__(self, stream: ReplyStream, head: object) -> None:
        self._waiting: tuple[ReplyStream, object] | None = (stream, head)
        self._handler: StreamHandler | None = None
        stream.pause_reading()

    def release(self, open_stream: Callable[..., Any] | Status) -> None:
        """Opens the real handler, or fails the stream. Does nothing if the client has left."""
        if self._waiting is not None:
            (stream, head), self._waiting = self._waiting, None
            if isinstance(open_stream, Status):
                stream.end(*open_stream)
            else:
                self._handler = open_stream(stream, head)
                stream.resume_reading()

    def on_message(self, message: bytes) -> None:
        if self._handler is not None:
            self._handler.on_message(message)

    def on_half_close(self) -> None:
        if self._handler is not None:
            self._handler.on_half_close()

    def on_writable(self) -> None:
        if self._handler is not None:
            self._handler.on_writable()

    def on_retire(self, status: Status) -> bool:
        return retire_handler(self._handler, status)

    def on_cancel(self, reason: CancelReason) -> None:
        self._waiting = None
        if self._handler is not None:
            self._handler.on_cancel(reason)
