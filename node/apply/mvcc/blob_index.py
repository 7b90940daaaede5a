"""Reads large history values directly from RocksDB's blob files, at a quarter of the cost of a lookup.

A lookup in RocksDB searches the tables, copies the value twice and computes its checksum without the CPU's instruction
for that. Instead, this module reads the record headers of each blob file once, and retains 20 bytes for each value.

The index is only a shortcut. A history row is written once and a blob file never changes, so a record with the row's
key has the row's value. The checksum covers both, and a read that fails for any reason is repeated through RocksDB,
which reports damage. The index does not know of deletions, so it may return a value that has been compacted.
"""

import os
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from google_crc32c import extend, value

from kvorum.node.apply.mvcc.blob_check import FOOTER_BYTES, HEADER, RECORD, unmask
from kvorum.node.apply.mvcc.rows import HISTORY, MARK_BYTES

MIN_RUN_ROWS: Final = 16
"""A keyspace with fewer values in a file is not indexed there, because a run takes about 500 bytes."""

MAX_OPEN_FILES: Final = 256
STEP_RECORDS: Final = 500
"""Indexed in one step: about a millisecond if the file is in the page cache."""

_MAX_ROW_BYTES: Final = 32
_SUB_BITS: Final = 20
_MARK: Final = Struct(">QxQ")
_LOCATION: Final = Struct("<III")  # offset and size of the value, checksum of the row and the value


class _Run(NamedTuple):
    """The values of one keyspace in one file. `numbers` are their revisions, sorted."""

    first_row: bytes
    table: bytes
    """The prefix of its rows. A checksum cannot tell keyspaces apart: two prefixes may have the same one."""
    file: str
    numbers: "array[int]"
    locations: bytearray


class BlobIndex:
    """The index of the database at `path`. `list_files` returns the blob files that are complete and in use."""

    def __init__(self, path: str, list_files: Callable[[], Collection[str]]) -> None:
        self._directory = Path(path)
        self._list_files = list_files
        self._indexed: set[str] = set()
        self._runs: list[_Run] = []
        self._first_rows: list[bytes] = []
        self._descriptors: dict[str, int] = {}
        self.is_wanted = False
        """Whether there has been a read. Until then, a store is spared the work and the memory."""

    def read(self, rows: list[bytes]) -> list[bytes | None]:
        """The values of history rows, with None for each that must be looked up."""
        self.is_wanted = True
        runs, first_rows, descriptors = self._runs, self._first_rows, self._descriptors
        if not runs:
            return [None] * len(rows)
        values: list[bytes | None] = []
        unpack_mark, unpack_location, pread = _MARK.unpack_from, _LOCATION.unpack_from, os.pread
        for row in rows:
            _, table, file, numbers, locations = runs[bisect_right(first_rows, row) - 1]
            main, sub = unpack_mark(row, -MARK_BYTES)
            number = main << _SUB_BITS | sub
            position = bisect_left(numbers, number)
            kv = None
            if position < len(numbers) and numbers[position] == number and row.startswith(table):
                offset, size_bytes, checksum = unpack_location(locations, position * 12)
                try:
                    kv = pread(descriptors.get(file) or self._open(file), size_bytes, offset)
                except OSError:
                    pass  # RocksDB has deleted the file, or will report the error
                else:
                    if extend(value(row), kv) != checksum:
                        kv = None
            values.append(kv)
        return values

    def _open(self, file: str) -> int:
        if len(self._descriptors) >= MAX_OPEN_FILES:
            self.close_files()
        descriptor = self._descriptors[file] = os.open(self._directory / file, os.O_RDONLY)
        return descriptor

    def close_files(self) -> None:
        """Call it periodically: an open file occupies the disk even after RocksDB has deleted it."""
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def update(self) -> Iterator[None]:
        """Drops the files that are deleted and indexes the new ones, in steps."""
        files = set(self._list_files())
        self._indexed &= files
        self._set_runs([run for run in self._runs if run.file in files])
        for file in sorted(files - self._indexed, reverse=True):  # the newest have the most live values
            runs: list[_Run] = []
            try:
                yield from _index_file(self._directory, file, runs)
            except OSError:
                runs.clear()  # as in `read`
            self._indexed.add(file)
            self._set_runs(self._runs + [run for run in runs if len(run.numbers) >= MIN_RUN_ROWS])
            yield

    def _set_runs(self, runs: list[_Run]) -> None:
        self._runs = sorted(runs, key=lambda run: run.first_row)
        self._first_rows = [run.first_row for run in self._runs]


def _index_file(directory: Path, file: str, runs: list[_Run]) -> Iterator[None]:
    """Appends to `runs`. RocksDB writes the records in key order. It need not detect damage, because `read` does."""
    with (directory / file).open("rb", buffering=0) as opened:
        descriptor = opened.fileno()
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_SEQUENTIAL)
        offset, end = len(HEADER), min(os.fstat(descriptor).st_size - FOOTER_BYTES, 1 << 32)
        table, count = b"", 0
        while offset < end:
            head = os.pread(descriptor, RECORD.size + _MAX_ROW_BYTES, offset)
            if len(head) < RECORD.size:
                return
            row_bytes, size_bytes, _, checksum = RECORD.unpack_from(head)
            value_at = offset + RECORD.size + row_bytes
            offset = value_at + size_bytes
            row = head[RECORD.size : RECORD.size + row_bytes]
            prefix = row[:-MARK_BYTES]
            if len(row) == row_bytes and prefix.endswith(HISTORY) and offset <= end:
                main, sub = _MARK.unpack_from(row, -MARK_BYTES)
                if not (main >> (63 - _SUB_BITS) or sub >> _SUB_BITS):
                    if prefix != table:
                        table = prefix
                        runs.append(_Run(row, table, file, array("Q"), bytearray()))
                    runs[-1].numbers.append(main << _SUB_BITS | sub)
                    runs[-1].locations.extend(_LOCATION.pack(value_at, size_bytes, unmask(checksum)))
            count += 1
            if count % STEP_RECORDS == 0:
                yield
