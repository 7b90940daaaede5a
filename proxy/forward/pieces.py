"""Forwards a large unary response in pieces, at the client's pace, so that the proxy never holds all of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.base.protocol.fields import FieldSplitter, padded, padding
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientCall
from kvorum.errors import CANCELLED_TEXT, ApiError, Code
from kvorum.proxy.namespaces.response_filter import ResponseFilter
from kvorum.proxy.settings.dialing import WINDOW_BYTES as WINDOW_BYTES

_SPARE_BYTES: Final = 16
"""Announced beyond the member's size when keys are shortened, so that the padding always has its minimum size."""


def pause_until(source: ClientCall, when_writable: Callable[[Callable[[], None]], None]) -> None:
    """Pauses the member's call unless the client can take more at once."""
    is_writable = False

    def on_writable() -> None:
        nonlocal is_writable
        is_writable = True
        source.resume_reading()

    when_writable(on_writable)
    if not is_writable:
        source.pause_reading()


class FilteredPieces:
    """Applies a call's response filter to each piece."""

    def __init__(self, response_filter: ResponseFilter | None) -> None:
        self._response_filter = response_filter
        self._splitter = FieldSplitter() if response_filter is not None and response_filter.parses else None

    def filter(self, piece: bytes, is_last: bool, *, keeps_size: bool = False) -> bytes:
        """The next bytes for the client, which may be none. Raises MessageError."""
        if self._splitter is not None:
            piece = self._splitter.split(piece, is_last)
        try:
            filtered = self._response_filter.reply(piece) if self._response_filter is not None and piece else piece
        except ApiError as error:
            raise codec.MessageError(Code(error.status.code), error.status.message) from None
        return padded(filtered, len(piece)) if keeps_size else filtered


class Forwarder:
    """The size of a gRPC message precedes it, so what a namespace removes from the keys is padded.

    The last piece is held until `finish`, because the member's status may still be an error.
    """

    def __init__(self, source: ClientCall, call: ServerCall, size_bytes: int, *, is_padded: bool) -> None:
        self._source = source
        self._call = call
        self._missing_bytes = size_bytes + _SPARE_BYTES * is_padded
        self._is_padded = is_padded
        self._held: list[bytes] = []
        self._is_whole = not call.begin_reply(self._missing_bytes)
        """A compressed response of medium size."""
        source.forbid_retry()

    def send(self, piece: bytes, is_last: bool) -> None:
        self._missing_bytes -= len(piece)
        if is_last or self._is_whole:
            self._held.append(piece)
        elif piece:
            self._call.reply_piece(memoryview(piece), False)
            pause_until(self._source, self._call.when_writable)

    def finish(self) -> None:
        if self._is_whole:
            self._call.reply(b"".join(self._held))
            return
        pieces = [*self._held, *(padding(self._missing_bytes) if self._is_padded else ())]
        for number, piece in enumerate(pieces, 1):
            self._call.reply_piece(memoryview(piece), number == len(pieces))

    def cancel(self) -> None:
        if self._source.connection is not None:
            self._source.connection.abort_call(self._source, Code.CANCELLED, CANCELLED_TEXT)
