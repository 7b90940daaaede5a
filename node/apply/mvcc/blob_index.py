"""Reads large history values directly from RocksDB's blob files, at a quarter of the cost of a lookup.

A lookup in RocksDB searches the tables, copies the value twice and computes its checksum without the CPU's instruction
for that. Instead, this module reads the record headers of each blob file once, and retains 28 bytes for each value.

The index is only a shortcut. A history row is written once and a blob file never changes, so a record with the row's
key has the row's value. The checksum covers both, and a read that fails for any reason is repeated through RocksDB,
which reports damage. The index does not know of deletions, so it may return a value that has been compacted. A front
reads values in the same way, from the locations that `locate` returns (`references.py`).
"""

from __future__ import annotations

import os
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from google_crc32c import extend, value

from kvorum.base.runtime.memory import shares
from kvorum.base.runtime.platforms import if_supported
from kvorum.node.apply.mvcc.blob_check import FOOTER_BYTES, HEADER, RECORD, unmask
from kvorum.node.apply.mvcc.rows import HISTORY, MARK_BYTES
from kvorum.node.links.references import LOCATION, MAX_OPEN_FILES, blob_file_name

MIN_RUN_ROWS: Final = 16
"""A keyspace with fewer values in a file is not indexed there, because a run takes about 500 bytes."""

MAX_READ_FACTOR: Final = 8
"""Indexing reads whole files, so it waits until they are at most this many times larger than the values that were
looked up. Otherwise one small list would read a large store from the disk, and evict the page cache."""

STEP_RECORDS: Final = 500
"""Indexed in one step: about a millisecond if the file is in the page cache."""

_RECORD_BYTES: Final = RECORD.size
_HEAD_BYTES: Final = _RECORD_BYTES + 32  # with the longest history row
_VALUE_BYTES: Final = 8 + LOCATION.size
_SUB_BITS: Final = 20
_MAX_SUB: Final = 1 << _SUB_BITS
_MAX_MAIN: Final = 1 << (63 - _SUB_BITS)
_unpack_record: Final = RECORD.unpack_from
_pack_location: Final = LOCATION.pack
_unpack_mark: Final = Struct(">QxQ").unpack_from
_unpack_row: Final = Struct(">xQxQ").unpack_from
_numbers_of: Final = itemgetter(1)


class _Run(NamedTuple):
    """The values of one keyspace in one file. `numbers` are their revisions, sorted."""

    keyspace: bytes
    """The prefix of its rows. A checksum cannot tell keyspaces apart: two prefixes may have the same one."""
    numbers: array[int]
    locations: bytearray


class BlobIndex:
    """The index of the database at `path`. `list_files` returns the names of the complete blob files in use."""

    def __init__(self, path: str, list_files: Callable[[], Iterable[str]]) -> None:
        self._directory = Path(path)
        self.directory = os.fsencode(self._directory.absolute())
        self._list_files = list_files
        self._files: dict[str, list[_Run]] = {}
        self._keyspaces: dict[bytes, tuple[list[int], list[_Run]]] = {}  # each run's first number, sorted, and the runs
        self._descriptors: dict[int, int] = {}
        self._listed_files: set[str] | None = None  # at the last `update`
        self._size_bytes = 0
        self._unindexed_bytes = 0
        self.looked_up_bytes = 0
        """The size of the values that readers had to look up since files were last indexed. They add to it."""
        self.is_stale = False
        """Whether an indexed file was missing since the last `update` began."""

    @property
    def should_grow(self) -> bool:
        """Whether enough lookups have missed the index to justify reading the files that the last `update` skipped."""
        return 0 < self._unindexed_bytes <= self.looked_up_bytes * MAX_READ_FACTOR

    def can_refer(self, keyspace: bytes) -> bool:
        """Whether a front could read some values below the prefix `keyspace`."""
        return keyspace in self._keyspaces and sum(map(bool, self._files.values())) <= MAX_OPEN_FILES

    def locate(self, rows: list[bytes], keyspace: bytes = b"") -> list[bytearray | None]:
        """The LOCATION of each history row below the prefix `keyspace`, or None if it is not indexed."""
        if keyspace not in self._keyspaces:
            return [None] * len(rows)
        first_numbers, runs = self._keyspaces[keyspace]
        # The searches run in C. No run has the number 0, which stands for a sub-revision that is not indexed.
        numbers = [0 if sub >> _SUB_BITS else main << _SUB_BITS | sub for main, sub in map(_unpack_row, rows)]
        found_runs = [runs[position - 1] for position in map(bisect_right, repeat(first_numbers), numbers)]
        positions = map(bisect_right, map(_numbers_of, found_runs), numbers, strict=True)
        size_bytes = LOCATION.size
        return [
            run[2][(end - 1) * size_bytes : end * size_bytes] if run[1][end - 1] == number else None
            for run, end, number in zip(found_runs, positions, numbers, strict=True)
        ]

    def read(self, rows: list[bytes], keyspace: bytes = b"") -> list[bytes | None]:
        """The values of history rows below the prefix `keyspace`, with None for each that must be looked up."""
        descriptors, pread = self._descriptors, os.pread
        values: list[bytes | None] = []
        for location in self.locate(rows, keyspace):
            kv = None
            if location is not None:
                file, offset, size_bytes, checksum, row_checksum = LOCATION.unpack(location)
                try:
                    kv = pread(descriptors.get(file) or self._open(file), size_bytes, offset)
                except FileNotFoundError:
                    self.is_stale = True
                except OSError:
                    pass  # RocksDB will report the error
                else:
                    if extend(row_checksum, kv) != checksum:
                        kv = None
            values.append(kv)
        return values

    def _open(self, file: int) -> int:
        if len(self._descriptors) >= MAX_OPEN_FILES:
            self.close_files()
        descriptor = self._descriptors[file] = os.open(self._directory / blob_file_name(file), os.O_RDONLY)
        return descriptor

    def close_files(self) -> None:
        """Call it periodically: an open file occupies the disk even after RocksDB has deleted it."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def update(self) -> Iterator[None]:
        """Drops the files that are deleted, and indexes those written since the last call, which are still in the
        page cache. If `should_grow`, it indexes all others too. It works in steps."""
        self.is_stale = False
        files = set(self._list_files())
        for file in self._files.keys() - files:
            for run in self._files.pop(file):
                self._remove(run)
            yield
        written = set() if self._listed_files is None else files - self._listed_files
        self._listed_files = files
        for file in sorted(written, reverse=True):
            if self._size_bytes < max_eager_bytes():
                yield from self._index(file)
        new_files = files - self._files.keys()
        self._unindexed_bytes = sum(_size_of(self._directory / file) for file in new_files)
        if not self.should_grow:
            return
        for file in sorted(new_files, reverse=True):  # the newest have the most live values
            yield from self._index(file)
        self._unindexed_bytes = self.looked_up_bytes = 0

    def _index(self, file: str) -> Iterator[None]:
        runs: list[_Run] = []
        try:
            yield from _index_file(self._directory, file, runs)
        except OSError:
            runs.clear()  # as in `read`
        self._files[file] = [run for run in runs if len(run.numbers) >= MIN_RUN_ROWS]
        for run in self._files[file]:
            self._add(run)
        yield

    def _add(self, run: _Run) -> None:
        first_numbers, runs = self._keyspaces.setdefault(run.keyspace, ([], []))
        position = bisect_right(first_numbers, run.numbers[0])
        first_numbers.insert(position, run.numbers[0])
        runs.insert(position, run)
        self._size_bytes += _VALUE_BYTES * len(run.numbers)

    def _remove(self, run: _Run) -> None:
        first_numbers, runs = self._keyspaces[run.keyspace]
        position = runs.index(run, bisect_left(first_numbers, run.numbers[0]))
        del first_numbers[position], runs[position]
        self._size_bytes -= _VALUE_BYTES * len(run.numbers)
        if not runs:
            del self._keyspaces[run.keyspace]


def max_eager_bytes() -> int:
    """The size up to which the index grows without any reader: 300,000 values, unless memory is short."""
    return shares.block_cache // 4


def _size_of(path: Path) -> int:
    """Garbage counts too, because indexing cannot skip it."""
    try:
        return path.stat().st_size
    except OSError:
        return 0  # RocksDB has deleted the file, or will report the error


def _index_file(directory: Path, file: str, runs: list[_Run]) -> Iterator[None]:
    """Appends to `runs`. RocksDB writes the records in key order. It need not detect damage, because `read` does."""
    with (directory / file).open("rb", buffering=0) as opened:
        descriptor = opened.fileno()
        with if_supported():
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_SEQUENTIAL)
        if os.pread(descriptor, len(HEADER), 0) != HEADER:
            return  # damage, or a format that only RocksDB can read
        offset, end = len(HEADER), min(os.fstat(descriptor).st_size - FOOTER_BYTES, 1 << 32)
        number = int(Path(file).stem)
        table = b""
        while offset < end:
            for _ in range(STEP_RECORDS):
                head = os.pread(descriptor, _HEAD_BYTES, offset) if offset < end else b""
                if len(head) < _RECORD_BYTES:
                    return
                row_bytes, size_bytes, _, checksum = _unpack_record(head)
                value_at = offset + _RECORD_BYTES + row_bytes
                offset = value_at + size_bytes
                row = head[_RECORD_BYTES : _RECORD_BYTES + row_bytes]
                prefix = row[:-MARK_BYTES]
                if len(row) != row_bytes or offset > end or not prefix.endswith(HISTORY):
                    continue
                main, sub = _unpack_mark(row, -MARK_BYTES)
                if 0 < main < _MAX_MAIN and sub < _MAX_SUB:
                    if prefix != table:
                        table = prefix
                        runs.append(_Run(table.removesuffix(HISTORY), array("Q"), bytearray()))
                        _, numbers, locations = runs[-1]
                    numbers.append(main << _SUB_BITS | sub)
                    locations += _pack_location(number, value_at, size_bytes, unmask(checksum), value(row))
            yield
