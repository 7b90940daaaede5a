"""Strips the namespace from a large RangeResponse incrementally, so that it does not stall other proxy clients.

Splitting a protobuf message between top-level fields gives valid messages of the same type, whose concatenation is
equivalent. Each chunk is therefore parsed and checked like a small response.
"""

from typing import Final

from kvorum.proxy.namespaces.response_filter import ResponseFilter

PIECE_BYTES: Final = 64 << 10

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_MAX_HEAD_BYTES: Final = 11
"""A tag of one byte, and a varint."""


class RangeChunks:
    """A collector of response chunks, which stay unchanged without a filter. Both methods raise ApiError."""

    def __init__(self, response_filter: ResponseFilter | None) -> None:
        self._response_filter = response_filter
        self._pieces: list[bytes] = []
        self._buffer = bytearray()

    def feed(self, data: bytes | memoryview) -> None:
        self._buffer += data
        if len(self._buffer) >= PIECE_BYTES:
            self._emit_piece(
                len(self._buffer) if self._response_filter is None else _complete_fields_length(self._buffer)
            )

    def finish(self) -> list[bytes]:
        self._emit_piece(len(self._buffer))
        return self._pieces

    def _emit_piece(self, size_bytes: int) -> None:
        if size_bytes:
            piece = bytes(memoryview(self._buffer)[:size_bytes])
            del self._buffer[:size_bytes]
            self._pieces.append(piece if self._response_filter is None else self._response_filter.reply(piece))


def _complete_fields_length(data: bytearray) -> int:
    """The length of the complete fields at the start. It stops at a kind of field that no RangeResponse has."""
    end = 0
    size = len(data)
    while end + _MAX_HEAD_BYTES <= size and (kind := data[end] & 0x87) in (_VARINT, _LENGTH_DELIMITED):
        offset = end + 1
        number = data[offset] & 0x7F
        while data[offset] & 0x80 and offset + 1 < end + _MAX_HEAD_BYTES:
            offset += 1
            number |= (data[offset] & 0x7F) << 7 * (offset - end - 1)
        field_end = offset + 1 + (number if kind == _LENGTH_DELIMITED else 0)
        if field_end > size:
            break
        end = field_end
    return end
