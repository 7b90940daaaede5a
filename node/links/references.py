"""The encoding of responses by reference, whose large values stay in RocksDB's blob files until a front sends them.

Such a response is a list of *pieces*: bytes, or `References` that stand for bytes. Passing a value from process to
process would cost as much as encrypting and sending it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate, pairwise
from struct import Struct
from typing import Final

LOCATION: Final = Struct("=IIIII")
"""Of a value: its file's number, its offset there, its size, the CRC-32C of its row and itself, and that of the row."""

ROW_BYTES: Final = 18
"""The length of a history row without its keyspace's prefix. The body of `Op.VALUES` is such rows, and the reply is
their values, both concatenated."""

MAX_OPEN_FILES: Final = 256
"""The blob files that one process keeps open. A store that has more indexed files sends no references."""

_PIECE: Final = Struct("<6I")  # the size that it stands for, and the lengths of the other fields


def blob_file_name(number: int) -> str:
    return f"{number:06}.blob"


@dataclass(frozen=True, slots=True)
class References:
    """A piece of `size_bytes`. Its values are described in columns, because those are cheap to build."""

    size_bytes: int
    directory: bytes = b""
    positions: bytes = b""
    """Where each value begins in the piece, as an `array("I")`."""
    locations: bytes = b""
    rows: bytes = b""
    inline: bytes = b""
    """The bytes around the values."""

    def __len__(self) -> int:
        return self.size_bytes

    @property
    def count(self) -> int:
        return len(self.rows) // ROW_BYTES

    @property
    def files(self) -> set[int]:
        return set(memoryview(self.locations).cast("I")[:: LOCATION.size // 4])

    @property
    def fields(self) -> tuple[bytes, ...]:
        return self.directory, self.positions, self.locations, self.rows, self.inline

    def value(self, index: int) -> tuple[bytes, slice]:
        """The row of one value, and its place in the piece."""
        start = memoryview(self.positions).cast("I")[index]
        size_bytes = LOCATION.unpack_from(self.locations, index * LOCATION.size)[2]
        return self.rows[index * ROW_BYTES : (index + 1) * ROW_BYTES], slice(start, start + size_bytes)


def held_bytes_of(piece: bytes | memoryview | References) -> int:
    """The memory that a piece takes."""
    return sum(map(len, piece.fields)) if isinstance(piece, References) else len(piece)


def pack_pieces(pieces: Iterable[bytes | References]) -> bytes:
    parts: list[bytes] = []
    for piece in pieces:
        fields = (piece if isinstance(piece, References) else References(len(piece), inline=piece)).fields
        parts += (_PIECE.pack(len(piece), *map(len, fields)), *fields)
    return b"".join(parts)


def unpack_pieces(data: bytes, offset: int = 0) -> Iterator[bytes | References]:
    while offset < len(data):
        size_bytes, *lengths = _PIECE.unpack_from(data, offset)
        bounds = list(accumulate(lengths, initial=offset + _PIECE.size))
        piece, offset = References(size_bytes, *[data[start:end] for start, end in pairwise(bounds)]), bounds[-1]
        yield piece if piece.rows else piece.inline
