"""An in-memory database with RocksDB's guarantees, and no more than those after a crash.

Every write is atomic, and readers see a snapshot. RocksDB's own WAL is off, so a crash leaves the flushed data and a
prefix of the later writes (it also flushes by itself). `tests/sim/test_database.py` compares this with the real
database.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from random import Random
from typing import Any, Protocol

from kvorum.node.apply.mvcc.blob_index import BlobIndex
from kvorum.node.apply.mvcc.database import ROWS_END, Cursor, Database
from kvorum.node.apply.mvcc.store_files import BlobUsage, TableUsage

_Rows = dict[bytes, bytes]
_Write = list[tuple[bytes, bytes | None]]


class _View:
    """Sorted rows that never change."""

    __slots__ = ("keys", "rows")

    def __init__(self, keys: list[bytes], rows: _Rows) -> None:
        self.keys = keys
        self.rows = rows

    def between(self, start: bytes | None, end: bytes | None) -> Iterator[bytes]:
        first = 0 if start is None else bisect_left(self.keys, start)
        last = len(self.keys) if end is None else bisect_left(self.keys, end)
        return islice(self.keys, first, max(first, last))


class _Seeker:
    """A raw iterator of rocksdict."""

    def __init__(self, view: _View, end: bytes) -> None:
        self._view = view
        self._end_index = bisect_left(view.keys, end)
        self._index = -1

    def seek(self, row: bytes) -> None:
        self._index = bisect_left(self._view.keys, row)

    def seek_for_prev(self, row: bytes) -> None:
        self._index = min(bisect_right(self._view.keys, row), self._end_index) - 1

    def next(self) -> None:
        self._index += 1

    def prev(self) -> None:
        self._index -= 1

    def valid(self) -> bool:
        return 0 <= self._index < self._end_index

    def is_in_gap(self) -> bool:
        return False

    def key(self) -> bytes | None:
        return self._view.keys[self._index] if self.valid() else None

    def value(self) -> bytes | None:
        return self._view.rows[self._view.keys[self._index]] if self.valid() else None


class DatabaseFiles:
    """The durable and the unflushed state of one database."""

    def __init__(self, rows: _Rows | None = None, *, is_partly_removed: bool = False) -> None:
        self.is_partly_removed = is_partly_removed
        self.flushed: _Rows = rows if rows is not None else {}
        self.unflushed: list[_Write] = []
        self.unflushed_bytes = 0

    def crash(self, random: Random) -> DatabaseFiles:
        """The state that the next process finds."""
        rows = dict(self.flushed)
        for write in self.unflushed[: random.randint(0, len(self.unflushed))]:
            _apply(rows, write)
        return DatabaseFiles(rows, is_partly_removed=self.is_partly_removed)


def _apply(rows: _Rows, write: _Write) -> None:
    for row, value in write:
        if value is None:
            rows.pop(row, None)
        else:
            rows[row] = value


CheckpointSink = Callable[[str, DatabaseFiles], None]


class Disk(Protocol):
    """The disk under a database."""

    def before_write(self) -> None:
        """Raises if the disk is full, or the member crashes here."""

    def after_write(self) -> None:
        """Raises when the member dies here."""


class _SimulatedStoreFiles:
    """The `StoreFiles` of a database that has only rows."""

    table_bytes = 0
    table_usage = TableUsage(0, 0, 0)
    blob_usage = BlobUsage(0, 0, 0)

    def __init__(self, database: SimulatedDatabase) -> None:
        self._database = database

    def defragment(self, *_: float) -> None:
        """There are no files to rewrite."""

    rewrite_tables = rewrite_blobs = check_space = defragment

    def spare_bytes(self) -> int:
        return 0

    @property
    def size_bytes(self) -> int:
        return 100 * len(self._database._view.rows)

    @property
    def unflushed_bytes(self) -> int:
        return self._database.stored.unflushed_bytes


class SimulatedDatabase(Database):
    """`Database` on `DatabaseFiles`: the handling of rows and batches is the real code, only their storage is
    simulated."""

    def __init__(self, files: DatabaseFiles, put: CheckpointSink | None = None, disk: Disk | None = None) -> None:
        """`put(path, files)` takes the checkpoints that are made."""
        self.stored = files
        self.files: Any = _SimulatedStoreFiles(self)
        self._disk = disk
        self._put = put
        self._view = _View(sorted(files.flushed), dict(files.flushed))
        for write in files.unflushed:
            self._apply_to_view(write)
        self._shared = False
        self._db: Any = self
        self.pending = {}
        self.before_deletes = []
        self._path = self._opened_path = "db"
        self.blob_index = BlobIndex("db", dict)
        self.closed = False
        self.position = self._load_position()

    def _snapshot_view(self) -> _View:
        """The current rows, which later writes do not change."""
        assert not self.closed, "read after it was closed"
        self._shared = True
        return self._view

    # reading

    def get(self, row: bytes) -> bytes | None:
        if row in self.pending:
            return self.pending[row]
        return self._view.rows.get(row)

    def get_many(self, rows: list[bytes]) -> list[bytes | None]:
        return [self.get(row) for row in rows]

    def scan_committed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        view = self._snapshot_view()
        rows = view.rows
        return ((key, rows[key]) for key in view.between(start, end))

    def keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        return self._snapshot_view().between(start, end)

    def seeker(self, max_skipped: int, end: bytes = ROWS_END) -> Any:
        return _Seeker(self._snapshot_view(), end)

    # writing

    def _write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        assert not self.closed, "written after it was closed"
        if self._disk is not None:
            self._disk.before_write()
        write = list(rows)
        self.stored.unflushed.append(write)
        self.stored.unflushed_bytes += sum([len(row) + len(value or b"") for row, value in write])
        if self._shared:
            self._shared = False
            self._view = _View(self._view.keys[:], dict(self._view.rows))
        self._apply_to_view(write)
        if self._disk is not None:
            self._disk.after_write()

    def plant_row(self, row: bytes, value: bytes | None) -> None:
        """Changes the files behind the member's back. None removes the row."""
        changed = {**self.stored.flushed, row: value}
        self.stored.flushed = {key: stored for key, stored in changed.items() if stored is not None}
        self._view, self._shared = _View(self._view.keys[:], dict(self._view.rows)), False
        self._apply_to_view([(row, value)])

    def _apply_to_view(self, write: _Write) -> None:
        view = self._view
        for row, value in write:
            known = row in view.rows
            if value is not None:
                view.rows[row] = value
                if not known:
                    insort(view.keys, row)
            elif known:
                del view.rows[row]
                del view.keys[bisect_left(view.keys, row)]

    def add_corrupt_file_name(self, message: str) -> str:
        return message

    def check_writable(self) -> None:
        assert not self.closed

    def flush(self) -> Cursor:
        if self._disk is not None:
            self._disk.before_write()
        self.stored.flushed = self._snapshot_view().rows
        self.stored.unflushed = []
        self.stored.unflushed_bytes = 0
        return self.position.cursor

    def checkpoint(self, path: str) -> None:
        assert self._put is not None
        self._put(path, DatabaseFiles(self._snapshot_view().rows))

    def close(self) -> None:
        self.closed = True
