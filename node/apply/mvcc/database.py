"""The RocksDB backend of the MVCC store, with its uncommitted write batch.

Writes accumulate in the dict `pending` and reach RocksDB atomically with the cursor. RocksDB's own WAL is disabled:
after a crash, data and cursor are a prefix of the writes, and raft replays the rest. A failed write consumes RocksDB's
WriteBatch but not `pending`, so it can be retried.

A RocksDB iterator that meets an error just becomes invalid, as at the end of its range; only `status()` tells the two
apart. rocksdict's `items`, `keys` and `values` hide that method, so every scan here uses the raw iterator. All reads
raise `ReadFailed`, and a scan that has raised must not be resumed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from math import inf
from struct import Struct
from typing import Any, Final, NamedTuple, cast

from rocksdict import (
    Checkpoint,
    RdictIter,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from kvorum.node.apply.mvcc.blob_index import BlobIndex
from kvorum.node.apply.mvcc.engine import MIB, listed_blob_files, open_rocksdb, utf8_path
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.iterators import Seeker, overlay
from kvorum.node.apply.mvcc.rows import BASE_FORMAT, CURSOR, V2, V2_END
from kvorum.node.apply.mvcc.store_files import StoreFiles

ROWS_END: Final = b"\xff"
"""Greater than every row of every table."""

ANY_SKIPS: Final = 0
NEIGHBOUR_SKIPS: Final = 16
"""The limit of a seeker that looks for an exact row, or for a key's next or previous version. Compaction deletes each
key's versions oldest first, so no deleted row lies between two that remain, and a gap means that there is none."""

USERS_FORMAT: Final = 2
POINTERS_FORMAT: Final = 3
CATALOG_FORMAT: Final = 4
KEYSPACES_FORMAT: Final = 5
V2_FORMAT: Final = 6
PARKED_FORMAT: Final = 7
IDENTITIES_FORMAT: Final = 8
REVOKED_NAMES_FORMAT: Final = 9
SETTINGS_FORMAT: Final = 10
RELEASED_NAMES_FORMAT: Final = 11
FORMAT: Final = RELEASED_NAMES_FORMAT
"""The newest supported store format. 1: keys, leases, members, alarms; 2: adds users and roles; 3: stores large values
once, in blob files; 4: adds the catalog entry of a replicated keyspace; 5: adds named keyspaces; 6: adds the v2
tree; 7: holds parked requests, and returns to its earlier format when they are complete; 8: adds user patterns
and revoked certificates; 9: adds revoked names; 10: adds the cluster's settings; 11: adds released names.

A store records the lowest format that covers its contents. So mixed-version clusters and rollbacks work until a feature
is used that the older release lacks.
"""

_L0_FILES: Final = 4  # RocksDB's default
_DEFERRED_L0_FILES: Final = 16  # RocksDB slows writes down from 20 files.

_PARALLEL_ROWS: Final = 120

_CURSOR: Final = Struct(">QQQqQ")
"""The cursor row in format 1. Later formats append their number, which older releases fail to parse."""


class NewerFormat(Exception):
    """A later release wrote the store in a format that this one does not support."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """The applied position in the Raft log: all entries up to `index`, plus `requests_done` requests of the next."""

    index: int = 0
    requests_done: int = 0
    term: int = 0


class Position(NamedTuple):
    """The cursor row: the store's state after one atomic write."""

    cursor: Cursor
    revision: int
    row_bytes: int  # keys and values of all rows that requests added, less those they replaced


class HistoryView:
    """Reads history rows that exist now, even after a compaction has deleted them.

    History rows never change, so this needs no snapshot: a deleting write leaves an iterator in `before_deletes`.
    """

    __slots__ = ("_before_deletes", "_database", "_pending")

    def __init__(self, database: Database) -> None:
        self._database = database
        self._pending = database.pending
        self._before_deletes = database.before_deletes

    def get(self, row: bytes) -> bytes:
        return self._database.get(row) or self._get_deleted(row)

    def get_many(self, rows: list[bytes]) -> list[bytes]:
        values = self._database.get_history(rows)
        if all(values):
            return cast(list[bytes], values)
        return [value or self._get_deleted(row) for row, value in zip(rows, values, strict=True)]

    def blob_source(self) -> tuple[BlobIndex, bytes]:
        return self._database.blob_source()

    @property
    def can_refer(self) -> bool:
        """Whether a front could read some of the large values itself."""
        index, prefix = self.blob_source()
        return index.can_refer(prefix)

    def _get_deleted(self, row: bytes) -> bytes:
        if value := self._pending.get(row):
            return value
        for seeker in self._before_deletes:
            seeker.seek(row)
            if seeker.valid() and seeker.key() == row:
                return cast(bytes, seeker.value())
        raise self._database.missing_row_error(row)


class Database:
    """A RocksDB instance at `path`. Raises RocksDB's own exception if it cannot be opened.

    `read_only` changes no RocksDB file, but rocksdict rewrites its own `rocksdict-config.json`. To prevent that, pass a
    directory that `link_files` has filled as `links`.
    """

    on_read_error: Callable[[ReadFailed], None] | None = None
    """Called with every read error before it is raised."""

    format: int
    """Disregards parked requests."""
    has_parked_requests = False

    defers_compactions = False
    """Whether RocksDB should collect more flushed files than usual before it compacts them, from the next `flush`."""
    _l0_files = _L0_FILES

    def __init__(self, path: str, *, read_only: bool = False, links: str = "") -> None:
        assert read_only or not links
        self._path = path
        self._opened_path = links or path
        try:
            self._db = open_rocksdb(self._opened_path, read_only=read_only)
        except Exception as error:
            if type(error) is Exception:
                error.args = (str(error).replace(self._opened_path, path),)
            raise
        # The stub declares `disable_wal` a method; it is a property.
        self._write_options = WriteOptions()
        cast(Any, self._write_options).disable_wal = True
        self._writes_blobs = False
        self.files = StoreFiles(path, self._db, self._enable_blobs, self.check_writable, self._report_read_error)
        self.blob_index = BlobIndex(path, lambda: listed_blob_files(self._db))
        self._reader = ThreadPoolExecutor(1, "store-read")
        self.pending: dict[bytes, bytes | None] = {}
        self.before_deletes: list[Seeker] = []
        try:
            self.position = self._load_position()
        except NewerFormat, ReadFailed:
            self._db.close()
            raise

    def make_writable(self) -> None:
        """Reopen a read-only database for writing. After an error it is still open for reading."""
        blobs = self.format >= POINTERS_FORMAT
        read_only, self._db = self._db, open_rocksdb(self._path, read_only=False, blobs=blobs)
        self.files.rocksdb = self._db
        self._writes_blobs = blobs
        read_only.close()

    def _load_position(self) -> Position:
        row = self.get(CURSOR)
        self.format = int.from_bytes((row or b"")[_CURSOR.size :], "big") or 1
        if self.format > FORMAT:
            raise NewerFormat(
                f"the store has format {self.format}, but this release supports only up to {FORMAT}: "
                "start the release that last used it, or restore a backup"
            )
        if row is None:
            return Position(Cursor(), 1, 0)
        if self.format >= PARKED_FORMAT and (base_format := self.get(BASE_FORMAT)):
            self.format, self.has_parked_requests = base_format[0], True
        index, requests_done, term, revision, row_bytes = _CURSOR.unpack_from(row)
        return Position(Cursor(index, requests_done, term), revision, row_bytes)

    def require_format(self, number: int) -> None:
        """Raises the format with the pending batch. After the commit, earlier releases cannot open the store."""
        assert number <= FORMAT
        self.format = max(self.format, number)

    @property
    def has_v2_rows(self) -> bool:
        """A later format than that of the v2 tree does not imply one."""
        return self.format >= V2_FORMAT and any(self.scan_committed(V2, V2_END))

    # --- reading -----------------------------------------------------------------------------------------------------

    def get(self, row: bytes) -> bytes | None:
        """The value of a row, including uncommitted writes; None if it is absent."""
        if row in self.pending:
            return self.pending[row]
        try:
            value: bytes | None = self._db.get(row)
        except Exception as error:
            raise self._report_read_error(error) from None
        return value

    def get_many(self, rows: list[bytes]) -> list[bytes | None]:
        """The values of many rows, in order. In key order and close together they cost 1.3 us each, not 3.8."""
        get = cast("Callable[[list[bytes]], list[bytes | None]]", self._db.get)
        try:
            if len(rows) < _PARALLEL_ROWS:
                values = get(rows)
            else:  # rocksdict releases the GIL here, and each blob is a read and a checksum of its own
                half = len(rows) // 2
                second = self._reader.submit(get, rows[half:])
                values = get(rows[:half]) + second.result()
        except Exception as error:
            raise self._report_read_error(error) from None
        if self.pending:
            pending = self.pending
            return [pending.get(row, value) for row, value in zip(rows, values, strict=True)]
        return values

    def get_history(self, rows: list[bytes]) -> list[bytes | None]:
        """As `get_many`, but faster for large values. It may still return a row that a compaction has deleted."""
        index, prefix = self.blob_source()
        values = index.read(rows, prefix)
        if not all(values):
            looked_up = self.get_many([row for row, value in zip(rows, values, strict=True) if not value])
            index.looked_up_bytes += sum(map(len, filter(None, looked_up)))
            found = iter(looked_up)
            values = [value or next(found) for value in values]
        return values

    def blob_source(self) -> tuple[BlobIndex, bytes]:
        """The index of the store's blob files, and the prefix of this keyspace's rows in them."""
        return self.blob_index, b""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The rows of [start, end) in order, as of now: later writes are invisible. 0.4 us per row.

        It passes any number of deleted rows at once. While the member serves, use it only where there are none, such
        as in the history after the compacted revision, and otherwise `scans.py`.
        """
        rows = self.scan_committed(start, end)
        changed = sorted(item for item in self.pending.items() if start <= item[0] < end)
        return overlay(rows, changed) if changed else rows

    def scan_committed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `scan`, without the batch being built."""
        options = _options_with_upper_bound(end)
        return self._items(self._db.iter(options), start, options)

    def scan_table(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self.scan_committed(prefix, bytes((prefix[0] + 1,)))

    def keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """The committed rows of [start, end), without values: 0.2 us a row."""
        options = _options_with_upper_bound(end)
        return self._keys(self._db.iter(options), start, options)

    def verify(self, start: bytes = b"", end: bytes = ROWS_END) -> None:
        """Read [start, end), which checks the checksum of every block."""
        for _ in self.keys(start, end):
            pass

    def seeker(self, max_skipped: int, end: bytes = ROWS_END) -> Seeker:
        """A raw iterator over the committed rows below `end`. Each move passes at most `max_skipped` deleted rows, or
        any number for `ANY_SKIPS`. Release it soon: it pins files, and the lock even after close."""
        options = _options_with_upper_bound(end)
        options.set_max_skippable_internal_keys(max_skipped)
        return Seeker(self._db.iter(options), self._check_iterator, options)

    # The callers create the iterators, which fixes their view before the first row is taken. An iterator points into
    # its ReadOptions for the upper bound without holding a reference, so `_options` keeps them alive.

    def _items(self, rows: RdictIter, start: bytes, _options: ReadOptions) -> Iterator[tuple[bytes, bytes]]:
        rows.seek(start)
        while (row := rows.key()) is not None:
            yield row, rows.value()
            rows.next()
        self._check_iterator(rows)

    def _keys(self, rows: RdictIter, start: bytes, _options: ReadOptions) -> Iterator[bytes]:
        rows.seek(start)
        while (row := rows.key()) is not None:
            yield row
            rows.next()
        self._check_iterator(rows)

    def _check_iterator(self, rows: RdictIter) -> None:
        try:
            rows.status()
        except Exception as error:
            raise self._report_read_error(error) from None

    def missing_row_error(self, row: bytes) -> Exception:
        return self._report_read_error(Exception(f"Corruption: row {row.hex()} is missing in {self._path}"))

    def add_corrupt_file_name(self, message: str) -> str:
        """Adds the name of the corrupt file where RocksDB's message lacks it. A member that serves searches only a
        slice at each call, so it may take several."""
        if not message.startswith("Corruption") or self._path in message:
            return message
        corrupt = self.files.search_corrupt_blob_file(inf if self.on_read_error is None else 16 * MIB)
        return f"{message} in {corrupt}" if corrupt else message

    def _report_read_error(self, error: Exception) -> Exception:
        if type(error) is not Exception:
            return error
        failed = ReadFailed(self.add_corrupt_file_name(str(error).replace(self._opened_path, self._path)))
        if self.on_read_error is not None:
            self.on_read_error(failed)
        return failed

    # --- writing -----------------------------------------------------------------------------------------------------

    def commit(self, position: Position) -> None:
        """Write everything pending and the position, atomically. Raises the database's error; nothing is lost then."""
        self.stage_position(position)
        self._write(self.pending.items())
        self.pending = {}
        self.position = position

    def stage_position(self, position: Position) -> None:
        cursor = position.cursor
        row = _CURSOR.pack(cursor.index, cursor.requests_done, cursor.term, position.revision, position.row_bytes)
        stored_format = self.format
        if self.has_parked_requests:
            self.pending[BASE_FORMAT] = bytes((stored_format,))
            stored_format = max(stored_format, PARKED_FORMAT)
        self.pending[CURSOR] = row + bytes((stored_format,)) if stored_format > 1 else row

    def set_has_parked_requests(self, has_parked_requests: bool) -> None:
        """With the pending batch. Earlier releases cannot open the store meanwhile."""
        if self.has_parked_requests and not has_parked_requests:
            self.pending[BASE_FORMAT] = None
        self.has_parked_requests = has_parked_requests

    def write_unbatched(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Writes rows immediately, bypassing the pending batch. Used for compaction slices."""
        self._write(rows)

    def delete_history(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """As `write_unbatched`, while every existing HistoryView keeps its rows."""
        self.before_deletes.append(self.seeker(NEIGHBOUR_SKIPS))
        self.before_deletes = []
        self._write(rows)

    def _enable_blobs(self) -> None:
        """Not before format 3: members of earlier releases reject a snapshot with blob files."""
        if not self._writes_blobs and self.format >= POINTERS_FORMAT:
            self._db.set_options({"enable_blob_files": "true"})
            self._writes_blobs = True

    def _write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._enable_blobs()
        batch = WriteBatch(raw_mode=True)
        put = batch.put
        delete = batch.delete
        for row, value in rows:
            if value is None:
                delete(row)
            else:
                put(row, value)
        try:
            self._db.write(batch, self._write_options)
        except Exception as error:
            if type(error) is Exception:
                error.args = (self.add_corrupt_file_name(str(error)),)
            raise

    def check_writable(self) -> None:
        """Raise the error of a background flush or compaction that makes RocksDB reject writes."""
        if self.files.background_errors:
            self._write(())

    def flush(self) -> Cursor:
        """Make everything committed durable; returns the cursor that is durable then.

        Takes tens of milliseconds: call it from a thread of its own. The cursor is read before the flush begins.
        """
        l0_files = _DEFERRED_L0_FILES if self.defers_compactions else _L0_FILES
        if l0_files != self._l0_files:
            self._l0_files = l0_files  # RocksDB keeps the new value even if it then fails to write its OPTIONS file.
            self._db.set_options({"level0_file_num_compaction_trigger": str(l0_files)})
        cursor = self.position.cursor
        self._db.flush(wait=True)
        return cursor

    def checkpoint(self, path: str) -> None:
        """Flushes, then hard-links the files into `path`, which must not exist."""
        Checkpoint(self._db).create_checkpoint(utf8_path(path))

    def close(self) -> None:
        """Close, and abort a defragmentation. Iterators still referenced keep the lock."""
        self._reader.shutdown()
        self.blob_index.close_files()
        self.files.close()


def _options_with_upper_bound(end: bytes) -> ReadOptions:
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    return options
