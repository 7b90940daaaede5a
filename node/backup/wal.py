"""Reads the WAL of a stopped etcd member, for migration.

The WAL is a series of segments named `<sequence>-<first index>.wal` in hexadecimal. A segment is a series of frames
ending at length 0; each has an 8-byte length, a LogRecord and padding to a multiple of 8 bytes. One rolling CRC-32C
covers the data of all records. A torn write at the very end is ignored.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import google_crc32c
from google.protobuf.message import DecodeError

from kvorum.node.backup.page import Damaged
from kvorum.pb.etcd_log_pb2 import LogEntry, LogRecord, LogSnapshot, LogState

METADATA, ENTRY, STATE, CHECKSUM, SNAPSHOT = range(1, 6)
"""Record types. METADATA identifies the WAL's member."""

LENGTH_BYTES: Final = 8

_TYPES: Final = range(METADATA, SNAPSHOT + 1)

_NAME: Final = re.compile(r"([0-9a-f]{16})-[0-9a-f]{16}\.wal")
_LENGTH_MASK: Final = (1 << 56) - 1
_FILLED: Final = 1 << 63
_SECTOR_BYTES: Final = 512
_BUFFER_BYTES: Final = 1 << 20


class Torn(NamedTuple):
    """The location of a torn write at the end of the WAL."""

    file: Path
    offset: int


class _Place(NamedTuple):
    """The location of an entry's record."""

    segment: int
    at: int
    size: int


class EtcdLog:
    """An index of etcd's WAL. Entry data is not retained but read again on demand."""

    def __init__(self, directory: Path) -> None:
        """Scans the whole WAL. Raises Damaged and OSError."""
        self.first_index = 1
        self.last_index = 0
        self.last_term = 0
        self.commit = 0
        self.torn: Torn | None = None
        self._snapshots: list[int] = []
        self._places: list[_Place] = []  # of the entries from `_first_index` on
        self._segments = _segments(directory)
        self._crc = 0
        for number, path in enumerate(self._segments):
            with path.open("rb", buffering=_BUFFER_BYTES) as file:
                self._read(number, file)

    @property
    def is_empty(self) -> bool:
        """Whether there is no WAL."""
        return not self._segments

    @property
    def snapshot(self) -> int:
        """The index of the newest valid snapshot, or 0."""
        return max((index for index in self._snapshots if index <= self.commit), default=0)

    def begins_after(self, index: int) -> bool:
        """Whether there is a gap between `index` and the WAL's first entry."""
        return self.last_index > index and self.first_index > index + 1

    def entries(self, after_index: int) -> Iterator[LogEntry]:
        """The entries after `after_index`."""
        number = -1
        file: BinaryIO | None = None
        try:
            for place in self._places[max(0, after_index + 1 - self.first_index) :]:
                if file is None or place.segment != number:
                    if file is not None:
                        file.close()
                    number = place.segment
                    file = self._segments[number].open("rb", buffering=_BUFFER_BYTES)
                file.seek(place.at)
                yield LogEntry.FromString(LogRecord.FromString(file.read(place.size)).data)
        finally:
            if file is not None:
                file.close()

    def _read(self, number: int, file: BinaryIO) -> None:
        path = self._segments[number]
        is_last = number == len(self._segments) - 1
        file_bytes = path.stat().st_size
        at = 0
        while True:
            head = int.from_bytes(file.read(LENGTH_BYTES), "little")
            if not head:
                return
            size = head & _LENGTH_MASK
            filling = head >> 56 & 7 if head & _FILLED else 0
            left = file_bytes - at - LENGTH_BYTES
            data = file.read(size + filling) if size + filling <= left else b""
            record = _decode(data[:size]) if data else None
            if record is None or record.type not in _TYPES or not self._follows(record):
                if is_last and (not data or _has_empty_sector(data, at + LENGTH_BYTES)):
                    self.torn = Torn(path, at)
                    return
                raise Damaged(f"{path}: the record at offset {at} is damaged")
            try:
                self._take(record, _Place(number, at + LENGTH_BYTES, size))
            except DecodeError as error:
                raise Damaged(f"{path}: the record at offset {at} cannot be read: {error}") from None
            at += LENGTH_BYTES + size + filling

    def _follows(self, record: LogRecord) -> bool:
        """Whether the record matches the rolling checksum."""
        if record.type == CHECKSUM:
            follows = self._crc in (0, record.crc)  # segments before the first may have been removed
            self._crc = record.crc
            return follows
        self._crc = google_crc32c.extend(self._crc, record.data)
        return record.crc == self._crc

    def _take(self, record: LogRecord, place: _Place) -> None:
        if record.type == ENTRY:
            entry = LogEntry.FromString(record.data)
            if self.first_index <= entry.index <= self.first_index + len(self._places):
                del self._places[entry.index - self.first_index :]  # overwrites the conflicting suffix
            else:
                self._places.clear()
                self.first_index = entry.index
            self._places.append(place)
            self.last_index, self.last_term = entry.index, entry.term
        elif record.type == STATE:
            self.commit = LogState.FromString(record.data).commit
        elif record.type == SNAPSHOT:
            self._snapshots.append(LogSnapshot.FromString(record.data).index)


def _segments(directory: Path) -> list[Path]:
    """The segments in order. Raises Damaged for a gap in the sequence."""
    found = {int(match[1], 16): path for path in directory.iterdir() if (match := _NAME.fullmatch(path.name))}
    for sequence in sorted(found)[1:]:
        if sequence - 1 not in found:
            raise Damaged(f"{directory}: the segment before {found[sequence].name} is missing")
    return [found[sequence] for sequence in sorted(found)]


def _decode(data: bytes) -> LogRecord | None:
    try:
        return LogRecord.FromString(data)
    except DecodeError:
        return None


def _has_empty_sector(data: bytes, offset: int) -> bool:
    """Whether the data spans a disk sector that was never written."""
    at = 0
    while at < len(data):
        end = at + _SECTOR_BYTES - (offset + at) % _SECTOR_BYTES
        if not any(data[at:end]):
            return True
        at = end
    return False
