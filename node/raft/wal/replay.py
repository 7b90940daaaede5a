"""WAL replay: rebuilds the log's state from segment bytes and detects corruption, without I/O."""

from typing import Final

from kvorum.node.raft.core.messages import HardState
from kvorum.node.raft.wal.entries import EntryCache, EntryIndex
from kvorum.node.raft.wal.errors import LogDamaged, LogUnreadable
from kvorum.node.raft.wal.newest import NewestSegment
from kvorum.node.raft.wal.record import (
    Record,
    RecordReader,
    RecordType,
    SegmentHead,
    SnapshotRecord,
    decode_entry,
    decode_hard_state,
    decode_segment_head,
    decode_snapshot,
    synced_before,
)
from kvorum.node.raft.wal.tail import TailEnd, classify_tail

NO_SNAPSHOT: Final = SnapshotRecord(0, 0, b"")
NO_HARD_STATE: Final = HardState(0, 0, 0)


def reset_unless_matching(entries: EntryIndex, snapshot: SnapshotRecord) -> bool:
    """Restarts the log after a snapshot whose last entry it lacks. Returns whether the entries were dropped."""
    if snapshot.index < entries.boundary_index or entries.term_of(snapshot.index) == snapshot.term:
        return False
    entries.reset(snapshot.index, snapshot.term)
    return True


class Replay:
    """The WAL state after the segments replayed so far, which must be given in order."""

    def __init__(self, cache_bytes: int, newest: NewestSegment | None = None) -> None:
        self._newest = newest
        self.metadata = b""
        self.hard_state = NO_HARD_STATE
        self.snapshot = NO_SNAPSHOT
        self.entries = EntryIndex(0, 0)
        self.cache = EntryCache(cache_bytes)
        self.chain = 0
        self.is_torn = False
        self.synced_offset = 0
        """The offset up to which the last segment was durable, according to its records."""
        self._sequence: int | None = None
        self._name = ""
        self._head_types: list[int] = []

    def replay_segment(
        self, name: str, sequence: int, first_index: int, data: bytes, *, is_last: bool, hole_bytes: int = 0
    ) -> tuple[int, int]:
        """Replays one segment; `sequence` and `first_index` come from its name. The file may end in
        `hole_bytes` of zeros that `data` omits, if `data` itself ends in a few sectors of zeros.

        Returns the end offsets of its header and of its last valid record. Sets `is_torn` for a torn tail, which only
        the last segment may have. Raises LogDamaged.
        """
        if self._sequence is not None and sequence != self._sequence + 1:
            raise LogDamaged(name, 0, f"preceding segment {self._sequence + 1} is missing")
        previous = self._sequence
        self._sequence, self._name = sequence, name
        self._head_types = [RecordType.SEGMENT_HEAD, RecordType.METADATA, RecordType.HARD_STATE, RecordType.SNAPSHOT]
        head_end = last_offset = 0
        reader = RecordReader(data)
        for record in reader:
            last_offset = record.offset
            try:
                if self._head_types:
                    self._apply_head_record(record, previous is None, first_index)
                    continue
                if not head_end:
                    head_end = record.offset
                self._apply_record(record)
            except ValueError as error:
                raise LogUnreadable(name, record.offset, str(error)) from None
        if self._head_types:
            raise LogDamaged(name, reader.offset, "incomplete segment header")
        verdict = classify_tail(data, reader.offset, reader.chain)
        if verdict is TailEnd.DAMAGED or (verdict is TailEnd.TORN and not is_last):
            raise LogDamaged(name, reader.offset, "record checksum mismatch")
        self.is_torn = verdict is TailEnd.TORN
        newest = self._newest
        ends_in_zeros = not self.is_torn and reader.offset < len(data)
        size_bytes = len(data) + hole_bytes
        if newest is not None and newest.segment == name and size_bytes < newest.size_bytes and not ends_in_zeros:
            raise LogDamaged(name, size_bytes, f"the file was truncated: it had {newest.size_bytes} bytes")
        self.chain = reader.chain
        self.synced_offset = synced_before(data, last_offset) if head_end else reader.offset
        return head_end or reader.offset, reader.offset

    def finish(self) -> None:
        """Completes the replay. Raises LogDamaged if entries after the snapshot are missing."""
        if self.snapshot.index < self.entries.boundary_index:
            reason = f"entries {self.snapshot.index + 1} to {self.entries.boundary_index} are missing"
            raise LogDamaged(self._name, 0, reason)

    def _apply_head_record(self, record: Record, is_first: bool, first_index: int) -> None:
        expected = self._head_types.pop(0)
        if record.type != expected:
            raise ValueError(f"found record type {record.type}, expected type {expected}")
        match expected:
            case RecordType.SEGMENT_HEAD:
                self._check_segment_head(decode_segment_head(record.payload), is_first, first_index)
            case RecordType.METADATA:
                if not is_first and record.payload != self.metadata:
                    raise ValueError("another member's segment")
                self.metadata = record.payload
            case _:
                self._apply_record(record)

    def _check_segment_head(self, head: SegmentHead, is_first: bool, first_index: int) -> None:
        if head.sequence != self._sequence or head.first_index != first_index:
            raise ValueError(f"the header identifies the segment as {head.sequence:x}-{head.first_index:x}")
        if is_first:
            self.entries.reset(first_index - 1, head.previous_term)
        elif head.previous_crc != self.chain:
            raise ValueError("checksum does not match the previous segment")
        elif first_index != self.entries.last_index + 1:
            raise ValueError(f"entries {self.entries.last_index + 1} to {first_index - 1} are missing before it")

    def _apply_record(self, record: Record) -> None:
        # In order of how often they occur.
        if record.type == RecordType.ENTRY:
            entry = decode_entry(record.payload)
            term, index, _, _ = entry
            entries = self.entries
            if not 0 < index <= entries.last_index + 1:
                raise ValueError(f"entry {index} follows entry {entries.last_index}")
            assert self._sequence is not None
            entries.add(self._sequence, index, term, record.offset)
            if entries.last_index == entries.boundary_index:
                self.cache.clear()
            else:
                self.cache.add((entry,))
        elif record.type == RecordType.HARD_STATE:
            self.hard_state = decode_hard_state(record.payload)
        elif record.type == RecordType.SNAPSHOT:
            self.snapshot = decode_snapshot(record.payload)
            if reset_unless_matching(self.entries, self.snapshot):
                self.cache.clear()
        else:
            raise ValueError(f"unexpected record type {record.type}")
