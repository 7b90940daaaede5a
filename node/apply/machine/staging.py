"""Reassembles replicated changes that exceed the request size limit. The chunks are rows, so they survive a restart."""

from __future__ import annotations

from struct import Struct
from typing import Final
from zlib import crc32

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.catalog import require
from kvorum.node.apply.mvcc.database import Database
from kvorum.pb.operator_pb2 import ReplicateRequest

TABLE: Final = b"s"
"""Rows: TABLE -> _STATE; TABLE + 4 bytes of the chunk's number -> the chunk."""

MAX_BYTES: Final = 512 << 20
"""One revision that deletes about five million keys."""

_STATE: Final = Struct(">IQQI")  # checksum and size of the whole, bytes and chunks so far


def assemble(database: Database, request: ReplicateRequest) -> bytes | None:
    """Stores a chunk, or returns the whole without a write if this is the last. Raises ApiError."""
    data = request.data
    end = request.offset + len(data)
    require(request.total_bytes <= MAX_BYTES, f"replicated changes are limited to {MAX_BYTES} bytes")
    require(data and end <= request.total_bytes, "the chunk is empty or exceeds the total size")
    count = 0
    if request.offset:
        *expected, count = _read_state(database)
        if expected != [request.checksum, request.total_bytes, request.offset]:
            raise ApiError(errors.OUT_OF_SEQUENCE)
    if end == request.total_bytes:
        assembled = b"".join([*(_read_chunk(database, number) for number in range(count)), data])
        require(crc32(assembled) == request.checksum, "the chunks do not match their checksum")
        return assembled
    if not request.offset:
        discard(database)
    database.pending[TABLE + count.to_bytes(4)] = data
    database.pending[TABLE] = _STATE.pack(request.checksum, request.total_bytes, end, count + 1)
    return None


def discard(database: Database) -> None:
    if count := _read_state(database)[3]:
        database.pending.update(dict.fromkeys([TABLE, *(TABLE + number.to_bytes(4) for number in range(count))]))


def _read_state(database: Database) -> tuple[int, ...]:
    return _STATE.unpack(database.get(TABLE) or bytes(_STATE.size))


def _read_chunk(database: Database, number: int) -> bytes:
    row = TABLE + number.to_bytes(4)
    if (chunk := database.get(row)) is None:
        raise database.missing_row_error(row)
    return chunk
