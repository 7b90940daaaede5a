"""Classifies the end of a WAL segment as clean, torn or corrupt, without I/O.

A power failure during a write leaves some sectors written and others still zero. Such a tail was never acknowledged and
is truncated. Anything else means that acknowledged data was lost or changed, which must not be ignored. So the tail is
torn only if

1. the file ends inside the record, or the record's part of some 512-byte sector is all zero, and
2. no later record shows that this offset had been synced. (Writes between two syncs reach the disk in any order, so
   valid records can follow a torn one.)
"""

import re
import struct
from enum import Enum
from typing import Final

from kvorum.node.raft.wal.record import HEADER_BYTES, PAD, RecordType, header_at, record_size

SECTOR_BYTES: Final = 512
_BLOCK_BYTES: Final = 1 << 20
_ZEROS: Final = bytes(_BLOCK_BYTES)
_CHECKSUM: Final = struct.Struct("<I")
# A candidate record boundary: a pad byte, a type and three zeros. Each match is then fully validated.
_BOUNDARY: Final = re.compile(rb"(?=%b[\x01-%b]\0\0\0)" % (re.escape(bytes([PAD])), bytes([max(RecordType)])))


class TailEnd(Enum):
    CLEAN = "zeros or nothing"
    TORN = "a write that power loss interrupted"
    DAMAGED = "damage"


def classify_tail(data: bytes, offset: int, chain: int) -> TailEnd:
    """Classifies `data` from `offset`, where no valid record starts. `chain` is the CRC up to there."""
    if _is_zero(data, offset, len(data)):
        return TailEnd.CLEAN
    header = header_at(data, offset, chain)
    if header is None:
        # Only the header's extent is known. An unwritten sector is zero to its end.
        next_offset = offset
        is_torn = offset + HEADER_BYTES > len(data) or _has_zero_sector(
            data, offset, _sector_end(offset + HEADER_BYTES - 1)
        )
    else:
        next_offset = offset + record_size(header[1])
        is_torn = next_offset > len(data) or _has_zero_sector(data, offset, next_offset)
    return TailEnd.TORN if is_torn and not _was_synced(data, offset, next_offset) else TailEnd.DAMAGED


def _sector_end(offset: int) -> int:
    return offset - offset % SECTOR_BYTES + SECTOR_BYTES


def _has_zero_sector(data: bytes, begin: int, end: int) -> bool:
    end = min(end, len(data))
    while begin < end:
        sector_end = min(_sector_end(begin), end)
        if _is_zero(data, begin, sector_end):
            return True
        begin = sector_end
    return False


def _is_zero(data: bytes, begin: int, end: int) -> bool:
    while begin < end:
        block_end = min(begin + _BLOCK_BYTES, end)
        if not _ZEROS.startswith(data[begin:block_end]):
            return False
        begin = block_end
    return True


def _was_synced(data: bytes, offset: int, next_offset: int) -> bool:
    """Whether a record at or after `next_offset` was written when `offset` was already durable.

    The length of the record at `offset` may be lost, so later records are found by pattern: each follows padding, and
    its header checksum continues the preceding checksum. Payloads that mimic this can only make the result stricter.
    """
    for match in _BOUNDARY.finditer(data, max(offset, next_offset - 1)):
        begin = match.start() + 1
        if begin % 8:
            continue
        for pad_bytes in range(1, 9):
            checksum_at = begin - pad_bytes - 4
            if checksum_at < offset or data[begin - pad_bytes] != PAD:
                break
            (chain,) = _CHECKSUM.unpack_from(data, checksum_at)
            header = header_at(data, begin, chain)
            if header is not None:
                if begin - header[2] > offset:
                    return True
                break
    return False
