"""Splits a protobuf message that arrives in pieces.

Splitting a message between its fields gives valid messages of the same type, whose concatenation is equivalent.
"""

from collections.abc import Iterator
from typing import Final

from kvorum.pb.varint import read_varint

_VARINT: Final = 0
_LENGTH_DELIMITED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}

_PADDING_TAG: Final = b"\x7a"
"""Field 15, length-delimited, which no response of the API has."""

MIN_PADDING_BYTES: Final = 2
_PADDING_FIELD_BYTES: Final = 120


def field_at(data: bytes | bytearray, offset: int) -> tuple[int, int, int] | None:
    """The field's number, and the offsets of its value and its end, which may be beyond the data. None if its tag or
    length is cut off, or invalid."""
    try:
        tag, start = read_varint(data, offset)
        kind = tag & 7
        if kind == _LENGTH_DELIMITED:
            size_bytes, start = read_varint(data, start)
            return tag >> 3, start, start + size_bytes
        return tag >> 3, start, read_varint(data, start)[1] if kind == _VARINT else start + _FIXED_BYTES[kind]
    except IndexError, KeyError:
        return None


def complete_fields_end(data: bytes | bytearray, offset: int, limit: int) -> int:
    """Where the complete fields of `data[offset:limit]` end."""
    while offset < limit and (field := field_at(data, offset)) is not None and field[2] <= limit:
        offset = field[2]
    return offset


class FieldSplitter:
    """Regroups the pieces of a message, so that each ends between two fields."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def split(self, piece: bytes, is_last: bool) -> bytes:
        """The fields that this piece completes, which may be none."""
        buffer = self._buffer
        buffer += piece
        end = len(buffer) if is_last else complete_fields_end(buffer, 0, len(buffer))
        with memoryview(buffer) as view:
            fields = bytes(view[:end])
        del buffer[:end]
        return fields


def padding(size_bytes: int) -> Iterator[bytes]:
    """Pieces of unknown fields, which clients skip. They fill a message whose size was announced before its keys were
    shortened."""
    assert size_bytes == 0 or size_bytes >= MIN_PADDING_BYTES
    count = max(0, size_bytes - MIN_PADDING_BYTES) // _PADDING_FIELD_BYTES
    field = _padding_field(_PADDING_FIELD_BYTES)
    block = field * min(count, 2048)
    for first in range(0, count, 2048):
        yield block[: (count - first) * _PADDING_FIELD_BYTES]
    yield _padding_field(size_bytes - count * _PADDING_FIELD_BYTES) if size_bytes else b""


def padded(fields: bytes, size_bytes: int) -> bytes:
    """The fields with padding up to this size, unless less than its minimum is missing."""
    missing_bytes = size_bytes - len(fields)
    return b"".join((fields, *padding(missing_bytes))) if missing_bytes >= MIN_PADDING_BYTES else fields


def _padding_field(size_bytes: int) -> bytes:
    return _PADDING_TAG + bytes((size_bytes - 2,)) + bytes(size_bytes - 2)
