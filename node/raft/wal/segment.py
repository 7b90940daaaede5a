"""File names and header records of WAL segments."""

import re
from collections.abc import Iterable
from typing import Final

from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.wal.record import (
    FORMAT_VERSION,
    RecordType,
    SegmentHead,
    SnapshotRecord,
    encode,
    encode_hard_state,
    encode_segment_head,
    encode_snapshot,
)

SEGMENT_BYTES: Final = 64_000_000
NEXT_SEGMENT_NAME: Final = "0.tmp"
_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal", re.ASCII)


def segment_name(sequence: int, first_index: int) -> str:
    return f"{sequence:016x}-{first_index:016x}.wal"


def parse_segment_name(name: str) -> tuple[int, int] | None:
    """(sequence, first index), or None if the file is not a segment."""
    match = _NAME.fullmatch(name)
    return (int(match[1], 16), int(match[2], 16)) if match else None


def segments_among(names: Iterable[str]) -> list[tuple[int, int, str]]:
    """(sequence, first index, name) of each segment among these file names, oldest first."""
    return sorted((*parsed, name) for name in names if (parsed := parse_segment_name(name)))


def encode_head(
    sequence: int,
    first_index: int,
    previous_term: int,
    previous_crc: int,
    metadata: bytes,
    hard_state: HardState,
    snapshot: SnapshotRecord,
) -> tuple[bytes, int]:
    """A segment's header records, and the chain after them.

    They repeat all state except entries, so that earlier segments can be removed.
    """
    chain = 0  # a reader may begin at any segment; `previous_crc` ties this one to the one before
    parts: list[bytes] = []
    head = SegmentHead(FORMAT_VERSION, previous_crc, sequence, first_index, previous_term)
    for record_type, payload in (
        (RecordType.SEGMENT_HEAD, encode_segment_head(head)),
        (RecordType.METADATA, metadata),
        (RecordType.HARD_STATE, encode_hard_state(hard_state)),
        (RecordType.SNAPSHOT, encode_snapshot(snapshot)),
    ):
        record, chain = encode(record_type, payload, chain, 0)
        parts.append(record)
    return b"".join(parts), chain
