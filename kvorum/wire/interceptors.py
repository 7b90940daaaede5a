"""Transparent wrappers that report a gRPC call's messages and completion to an observer.

They cost each call some microseconds, so they are used only for features such as tracing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvorum.errors import Code
from kvorum.wire.calls import CANCELLED_TEXT
from kvorum.wire.routes import CancelReason, StreamHandler

Ended = Callable[[int, str], None]
"""(gRPC code, text); called once."""


class ObservedSink:
    """Wraps the response sink of a unary call."""

    __slots__ = ("_ended", "_sink")

    def __init__(self, sink: Any, ended: Ended) -> None:
        self._sink = sink
        self._ended = ended

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sink, name)

    @property
    def context(self) -> Any:
        """The handlers' per-connection state."""
        return self._sink.context

    @context.setter
    def context(self, value: object) -> None:
        self._sink.context = value

    def reply(self, token: int, message: bytes) -> object:
        """Completes the call with OK, if its client is still connected."""
        return self._answered(self._sink.reply(token, message), 0, "")

    def reply_piece(self, token: int, piece: memoryview, is_last: bool) -> None:
        """Part of a large reply; only for a sink that is a gRPC connection."""
        is_open = token in self._sink.streams
        self._sink.reply_piece(token, piece, is_last)
        if is_last:
            self._answered(is_open, 0, "")

    def fail(self, token: int, code: int, text: str) -> object:
        """Fails the call with a gRPC status."""
        return self._answered(self._sink.fail(token, code, text), code, text)

    def _answered(self, taken: object, code: int, text: str) -> object:
        if taken is False:
            code, text = Code.CANCELLED, CANCELLED_TEXT
        self._ended(code, text)
        return taken


class ObservedStream:
    """Wraps a response stream, and calls `sent` for single messages."""

    def __init__(self, stream: Any, ended: Ended, sent: Callable[[bytes], None] | None = None) -> None:
        self._stream = stream
        self._ended: Ended | None = ended
        self._sent = sent

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def send(self, message: bytes) -> None:
        """See ReplyStream."""
        if self._sent is not None:
            self._sent(message)
        self._stream.send(message)

    def end(self, code: int = 0, text: str = "") -> None:
        """See ReplyStream."""
        self.note_end(code, text)
        self._stream.end(code, text)

    def note_end(self, code: int, text: str) -> None:
        """The stream has ended, or is about to."""
        ended, self._ended = self._ended, None
        if ended is not None:
            ended(code, text)


class ObservedHandler:
    """Wraps a stream's handler, and calls `received` for the client's messages."""

    def __init__(
        self, handler: StreamHandler, stream: ObservedStream, received: Callable[[bytes], None] | None = None
    ) -> None:
        self._handler = handler
        self._stream = stream
        self._received = received
        self.on_half_close = handler.on_half_close
        self.on_writable = handler.on_writable

    def on_message(self, message: bytes) -> None:
        """See StreamHandler."""
        if self._received is not None:
            self._received(message)
        self._handler.on_message(message)

    def on_cancel(self, reason: CancelReason) -> None:
        """See StreamHandler."""
        self._stream.note_end(
            Code.DEADLINE_EXCEEDED if reason is CancelReason.DEADLINE else Code.CANCELLED, reason.value
        )
        self._handler.on_cancel(reason)
