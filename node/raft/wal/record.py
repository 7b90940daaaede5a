"""The WAL record format: encoding and decoding, without I/O.

A record, little-endian, always a multiple of 8 bytes long:

| bytes | what |
|---|---|
| 1 | type, never zero: a zero marks the end of the log |
| 3 | zero, reserved |
| 4 | length of the payload |
| 4 | how many bytes before this record were not known to be on disk when it was written (see `tail.py`) |
| 4 | head checksum: the chain, extended with the 12 bytes above |
| n | payload |
| 4 | checksum: the head checksum, extended with the payload; the chain continues from here |
| 1-8 | `PAD` bytes |

The chain is one CRC-32C (RFC 3720, section 12.1) that rolls through the whole log, so a record that is lost, moved or
replaced breaks every later one. The separate header checksum ensures that a corrupt length is never trusted.
No record ends in a zero byte, so its last sector is never all zero once written.
"""

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple

from google_crc32c import extend

from kvorum.node.raft.core.messages import Entry, HardState

FORMAT_VERSION: Final = 1
PAD: Final = 0xA5
HEADER_BYTES: Final = 16
ENTRY_FIXED_BYTES: Final = 24
MAX_PAYLOAD_BYTES: Final = 1 << 30  # a request is at most some MiB; the format could carry 4 GiB

_MAGIC: Final = b"kvWL"
_HEADER: Final = struct.Struct("<B3xII")
_HEADER_READ: Final = struct.Struct("<IIII")
_CHECKSUM: Final = struct.Struct("<I")
_ENTRY: Final = struct.Struct("<QQB7x")
_HARD_STATE: Final = struct.Struct("<QQQ")
_SNAPSHOT: Final = struct.Struct("<QQ")
_SEGMENT_HEAD: Final = struct.Struct("<4sHHI4xQQQ")
# By (payload length + 4) % 8: the pad that ends a record.
_PADS: Final = tuple(bytes([PAD]) * (8 - excess) for excess in range(8))


class RecordType(IntEnum):
    SEGMENT_HEAD = 1
    METADATA = 2
    HARD_STATE = 3
    ENTRY = 4
    SNAPSHOT = 5


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """A record that the state up to `index` is stored elsewhere. `conf_state` is the encoded membership at that
    index."""

    index: int
    term: int
    conf_state: bytes


class SegmentHead(NamedTuple):
    """The first record of every segment."""

    version: int
    previous_crc: int  # the rolling CRC at the end of the previous segment
    sequence: int
    first_index: int  # the index that the next entry was expected to have
    previous_term: int  # the term of the entry before `first_index`, 0 for none


class Record(NamedTuple):
    type: int
    offset: int
    payload: bytes


def record_size(payload_bytes: int) -> int:
    return HEADER_BYTES + ((payload_bytes + 12) & ~7)


def encode(record_type: int, payload: bytes, chain: int, unsynced_bytes: int) -> tuple[bytes, int]:
    """One record of any type; returns its bytes and the chain after it."""
    length = len(payload)
    assert length <= MAX_PAYLOAD_BYTES
    header = _HEADER.pack(record_type, length, unsynced_bytes)
    header_crc: int = extend(chain, header)
    crc: int = extend(header_crc, payload)
    pad = _PADS[(length + 4) & 7]
    return b"".join((header, _CHECKSUM.pack(header_crc), payload, _CHECKSUM.pack(crc), pad)), crc


def encode_entries(
    entries: Sequence[Entry], chain: int, offset: int, synced_offset: int
) -> tuple[list[bytes], list[int], int, int]:
    """Entry records for a gathering write that begins at `offset`; `synced_offset`: all before it is on disk.

    Returns (parts to write, offset of each entry, offset after the last, chain after the last). No data is copied: the
    checksum reads it once and the system call once. 1.7 us per entry beside the checksum (1 us for 15 KiB).
    """
    parts: list[bytes] = []
    offsets: list[int] = []
    add = parts.append
    pack_header, pack_checksum, pack_entry, pads, crc32c = _HEADER.pack, _CHECKSUM.pack, _ENTRY.pack, _PADS, extend
    for term, index, entry_type, data in entries:
        length = ENTRY_FIXED_BYTES + len(data)
        assert length <= MAX_PAYLOAD_BYTES
        offsets.append(offset)
        header = pack_header(RecordType.ENTRY, length, offset - synced_offset)
        chain = crc32c(chain, header)
        add(header)
        add(pack_checksum(chain))
        fixed = pack_entry(term, index, entry_type)
        chain = crc32c(crc32c(chain, fixed), data)
        add(fixed)
        add(data)
        add(pack_checksum(chain) + pads[(length + 4) & 7])
        offset += HEADER_BYTES + ((length + 12) & ~7)
    return parts, offsets, offset, chain


def encode_hard_state(state: HardState) -> bytes:
    return _HARD_STATE.pack(*state)


def decode_hard_state(payload: bytes) -> HardState:
    """The reverse of `encode_hard_state`; ValueError when the payload is not one."""
    if len(payload) != _HARD_STATE.size:
        raise ValueError(f"invalid hard state of {len(payload)} bytes")
    return HardState(*_HARD_STATE.unpack(payload))


def encode_snapshot(snapshot: SnapshotRecord) -> bytes:
    return _SNAPSHOT.pack(snapshot.index, snapshot.term) + snapshot.conf_state


def decode_snapshot(payload: bytes) -> SnapshotRecord:
    """The reverse of `encode_snapshot`; ValueError when the payload is not one."""
    if len(payload) < _SNAPSHOT.size:
        raise ValueError(f"invalid snapshot record of {len(payload)} bytes")
    index, term = _SNAPSHOT.unpack_from(payload)
    return SnapshotRecord(index, term, payload[_SNAPSHOT.size :])


def decode_entry(payload: bytes) -> Entry:
    """The entry in the payload of an ENTRY record; ValueError when it is not one."""
    if len(payload) < ENTRY_FIXED_BYTES:
        raise ValueError(f"invalid entry of {len(payload)} bytes")
    term, index, entry_type = _ENTRY.unpack_from(payload)
    return term, index, entry_type, payload[ENTRY_FIXED_BYTES:]


def encode_segment_head(head: SegmentHead) -> bytes:
    return _SEGMENT_HEAD.pack(
        _MAGIC, head.version, 0, head.previous_crc, head.sequence, head.first_index, head.previous_term
    )


def decode_segment_head(payload: bytes) -> SegmentHead:
    """The reverse of `encode_segment_head`; ValueError when it is not one or its version is not known here."""
    if len(payload) < _SEGMENT_HEAD.size or payload[: len(_MAGIC)] != _MAGIC:
        raise ValueError("invalid segment header")
    _, version, _, previous_crc, sequence, first_index, previous_term = _SEGMENT_HEAD.unpack_from(payload)
    if version != FORMAT_VERSION:
        raise ValueError(f"format version {version}, this release supports {FORMAT_VERSION}")
    return SegmentHead(version, previous_crc, sequence, first_index, previous_term)


def header_at(data: bytes, offset: int, chain: int) -> tuple[int, int, int] | None:
    """(type, payload length, unsynced bytes) of the record at `offset`; None unless its header is valid."""
    if offset + HEADER_BYTES > len(data):
        return None
    record_type, length, unsynced_bytes, header_crc = _HEADER_READ.unpack_from(data, offset)
    if not record_type or record_type > 0xFF or extend(chain, data[offset : offset + _HEADER.size]) != header_crc:
        return None
    return record_type, length, unsynced_bytes


def synced_before(data: bytes, offset: int) -> int:
    """The offset up to which the segment was durable when the valid record at `offset` was written."""
    unsynced_bytes: int = _HEADER_READ.unpack_from(data, offset)[2]
    return offset - unsynced_bytes


def payload_at(data: bytes, offset: int) -> bytes | None:
    """The payload of the record at `offset`, trusting its header; None if the checksum or padding is wrong.

    For random access, where the preceding chain value is unknown.
    """
    if offset + HEADER_BYTES > len(data):
        return None
    _, length, _, header_crc = _HEADER_READ.unpack_from(data, offset)
    begin = offset + HEADER_BYTES
    end = begin + length
    pad = _PADS[(length + 4) & 7]
    payload = data[begin:end]
    if data[end : end + 4 + len(pad)] != _CHECKSUM.pack(extend(header_crc, payload)) + pad:
        return None
    return payload


class RecordReader:
    """An iterator over the valid records of one segment.

    Afterwards `offset` and `chain` point past the last valid record. `tail.py` classifies the rest as a clean end, a
    torn write or corruption.
    """

    __slots__ = ("chain", "data", "offset")

    def __init__(self, data: bytes, offset: int = 0, chain: int = 0) -> None:
        self.data = data
        self.offset = offset
        self.chain = chain

    def __iter__(self) -> Iterator[Record]:
        data, offset, chain, size = self.data, self.offset, self.chain, len(self.data)
        read_header, pack_checksum, pads, crc32c, header_size = (
            _HEADER_READ.unpack_from,
            _CHECKSUM.pack,
            _PADS,
            extend,
            _HEADER.size,
        )
        while offset + HEADER_BYTES <= size:
            record_type, length, _, header_crc = read_header(data, offset)
            if not record_type or record_type > 0xFF:
                return
            if crc32c(chain, data[offset : offset + header_size]) != header_crc:
                return
            begin = offset + HEADER_BYTES
            end = begin + length
            payload = data[begin:end]
            crc = crc32c(header_crc, payload)
            pad = pads[(length + 4) & 7]
            if data[end : end + 4 + len(pad)] != pack_checksum(crc) + pad:
                return
            yield Record(record_type, offset, payload)
            self.offset = offset = end + 4 + len(pad)
            self.chain = chain = crc
