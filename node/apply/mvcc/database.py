"""The database under the store: one RocksDB, and the operations of the batch that is being built.

Writes gather in `pending`, a dict of rows, and reach RocksDB in one atomic write together with the cursor. RocksDB's
own log is off: after a crash the data and the cursor are a prefix of what was written, and raft sends the rest again.
A failed write consumes RocksDB's WriteBatch but not `pending`, so it can be repeated.

A RocksDB iterator that meets an error just becomes invalid, as at the end of its range; only `status()` tells the two
apart. rocksdict's `items`, `keys` and `values` hide that method, so every scan here uses the raw iterator. All reads
raise `ReadFailed`, and a scan that has raised must not be resumed.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path
from struct import Struct
from typing import Any, Final, NamedTuple, cast

from rocksdict import (
    AccessType,
    BlockBasedOptions,
    Cache,
    Checkpoint,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
    WriteOptions,
)

from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.apply.mvcc.rows import CURSOR

MIB: Final = 1 << 20

BLOCK_CACHE_BYTES: Final = 32 * MIB

ROWS_END: Final = b"\xff"
"""Greater than every row of every table."""

USERS_FORMAT: Final = 2
FORMAT: Final = USERS_FORMAT
"""The newest format of a store that this release reads. 1: keys, leases, members, alarms; 2: users and roles, too.

A store names the least format that covers what it holds. So members of two releases can share it, and the older one can
take it back, until something is used that the older does not know.
"""

_MAX_COMPACTION_BYTES: Final = 25 * 64 * MIB  # RocksDB's default

_BACKGROUND_ERRORS: Final = "rocksdb.background-errors"

_CURSOR: Final = Struct(">QQQqQ")
"""Of format 1. A later one appends its number, which releases that do not know it cannot read."""


class NewerFormat(Exception):
    """The store was written by a later release, and holds what this one does not know."""


@dataclass(frozen=True, slots=True)
class Cursor:
    """How far the raft log is applied: every entry up to `index`, and `requests_done` requests of the next one."""

    index: int = 0
    requests_done: int = 0
    term: int = 0


class Position(NamedTuple):
    """The cursor row: what one atomic write has brought the store to."""

    cursor: Cursor
    revision: int
    row_bytes: int  # keys and values of all rows that requests added, less those they replaced


def _options(*, create: bool) -> Options:
    """RocksDB's settings. With a million keys of 256 bytes they make 700 MiB of files and 220 MiB resident after all
    were written; a fresh process opens the store in 0.6 s and holds 65 MiB, most of it the index of keys."""
    options = Options(raw_mode=True)
    options.create_if_missing(create)
    table = BlockBasedOptions()
    table.set_block_cache(Cache(BLOCK_CACHE_BYTES))
    table.set_block_size(8 * 1024)
    table.set_bloom_filter(10, False)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    # Two memtables of 32 MiB: smaller ones stall writers more often, larger ones cost their size in memory.
    options.set_write_buffer_size(32 * MIB)
    options.set_max_write_buffer_number(2)
    # Values are stored as they go out, and read at random: decompressing a block costs more than the read it saves.
    options.set_compression_type(DBCompressionType.none())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_background_jobs(2)
    options.set_max_open_files(512)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(4 * MIB)
    options.set_max_manifest_file_size(4 * MIB)
    options.set_stats_dump_period_sec(0)
    return options


def exists(path: str) -> bool:
    """Whether there is a database at `path`. Raises ReadFailed for data files without `CURRENT`: RocksDB would create
    an empty database there and delete them."""
    directory = Path(path)
    if (directory / "CURRENT").exists():
        return True
    # RocksDB creates its first .log file after CURRENT, so an interrupted creation leaves none.
    if directory.exists() and any(file.suffix in (".sst", ".log") for file in directory.iterdir()):
        raise ReadFailed(f"Corruption: {directory / 'CURRENT'} is missing")
    return False


def link_files(path: str, links: str) -> None:
    """Fills the directory `links` with symbolic links to RocksDB's files at `path`. Raises OSError."""
    for file in Path(path).iterdir():
        if file.suffix != ".json":
            Path(links, file.name).symlink_to(file.absolute())


def _open(path: str, *, read_only: bool) -> Rdict:
    options = _options(create=not exists(path))
    access = AccessType.read_only() if read_only else AccessType.read_write()
    # Without `column_families` rocksdict takes the table options from the OPTIONS file, with an 8 MiB block cache.
    return Rdict(path, options, column_families={"default": options}, access_type=access)


class Seeker:
    """RocksDB's raw iterator, except that `valid` raises ReadFailed after an error."""

    __slots__ = ("_check", "_rows", "key", "next", "prev", "seek", "seek_for_prev", "value")

    def __init__(self, rows: RdictIter, check: Callable[[RdictIter], None]) -> None:
        self._rows = rows
        self._check = check
        self.seek, self.seek_for_prev = rows.seek, rows.seek_for_prev
        self.next, self.prev = rows.next, rows.prev
        self.key, self.value = rows.key, rows.value

    def valid(self) -> bool:
        """Whether the iterator is at a row."""
        if self._rows.valid():
            return True
        self._check(self._rows)
        return False


class Database:
    """RocksDB opened at `path`, raising the database's own exception where it cannot be.

    `read_only` changes no file of RocksDB's, but rocksdict rewrites its own `rocksdict-config.json`. To prevent that,
    pass a directory that `link_files` has filled as `links`.
    """

    on_read_error: Callable[[ReadFailed], None] | None = None
    """Called with every read error before it is raised."""

    def __init__(self, path: str, *, read_only: bool = False, links: str = "") -> None:
        assert read_only or not links
        self._path = path
        self._opened_path = links or path
        try:
            self._db = _open(self._opened_path, read_only=read_only)
        except Exception as error:
            if type(error) is Exception:
                error.args = (str(error).replace(self._opened_path, path),)
            raise
        self._read_options = ReadOptions()
        # The stub declares `disable_wal` a method; it is a property.
        self._write_options = WriteOptions()
        cast(Any, self._write_options).disable_wal = True
        self.pending: dict[bytes, bytes | None] = {}
        try:
            self.position = self._load_position()
        except (NewerFormat, ReadFailed):
            self._db.close()
            raise

    def make_writable(self) -> None:
        """Reopen a read-only database for writing. After an error it is still open for reading."""
        read_only, self._db = self._db, _open(self._path, read_only=False)
        read_only.close()

    def _load_position(self) -> Position:
        row = self.get(CURSOR)
        self._format = b"" if row is None else row[_CURSOR.size :]
        if self.format > FORMAT:
            raise NewerFormat(
                f"it has format {self.format} of the store, and this release reads {FORMAT} at most: "
                "start the release that it was used with last, or restore a backup"
            )
        if row is None:
            return Position(Cursor(), 1, 0)
        index, requests_done, term, revision, row_bytes = _CURSOR.unpack_from(row)
        return Position(Cursor(index, requests_done, term), revision, row_bytes)

    @property
    def format(self) -> int:
        """The least format that covers what the store holds."""
        return int.from_bytes(self._format, "big") or 1

    def need_format(self, number: int) -> None:
        """The batch being built holds what came with this format: from its commit on no earlier release opens it."""
        assert number <= FORMAT
        if number > self.format:
            self._format = bytes((number,))

    # --- reading -----------------------------------------------------------------------------------------------------

    def get(self, row: bytes) -> bytes | None:
        """The value of a row as the batch being built leaves it; None when there is none."""
        if row in self.pending:
            return self.pending[row]
        try:
            value: bytes | None = self._db.get(row)
        except Exception as error:
            raise self._read_failed(error) from None
        return value

    def get_many(self, rows: list[bytes]) -> list[bytes | None]:
        """The values of many rows, in order. In key order and close together they cost 1.3 us each, not 3.8."""
        try:
            values = cast(list[bytes | None], self._db.get(cast(Any, rows)))
        except Exception as error:
            raise self._read_failed(error) from None
        if self.pending:
            pending = self.pending
            return [pending.get(row, value) for row, value in zip(rows, values, strict=True)]
        return values

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Rows of [start, end) in order, as they stand now: later writes do not show. 0.4 us a row."""
        rows = self.committed(start, end)
        changed = sorted(item for item in self.pending.items() if start <= item[0] < end)
        return overlay(rows, changed) if changed else rows

    def scan_values(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """As `scan`, the values alone: 0.3 us a row."""
        if any(start <= row < end for row in self.pending):
            return map(itemgetter(1), self.scan(start, end))
        options = _up_to(end)
        return self._column(self._db.iter(options), RdictIter.value, start, options)

    def scan_back(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `scan`, from the last row to the first."""
        rows = self._items_back(self._db.iter(self._read_options), start, end)
        changed = sorted((item for item in self.pending.items() if start <= item[0] < end), reverse=True)
        return overlay(rows, changed, back=True) if changed else rows

    def committed(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """As `scan`, without the batch being built."""
        options = _up_to(end)
        return self._items(self._db.iter(options), start, options)

    def table(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The committed rows of the table with this one-byte prefix."""
        return self.committed(prefix, bytes((prefix[0] + 1,)))

    def keys(self, start: bytes, end: bytes) -> Iterator[bytes]:
        """The committed rows of [start, end), without values: 0.2 us a row."""
        options = _up_to(end)
        return self._column(self._db.iter(options), RdictIter.key, start, options)

    def verify(self, start: bytes = b"", end: bytes = ROWS_END) -> None:
        """Read [start, end), which checks the checksum of every block."""
        for _ in self.keys(start, end):
            pass

    def seeker(self) -> Seeker:
        """A raw iterator over what is committed now. Let go of it soon: it holds files, and the lock after close."""
        return Seeker(self._db.iter(self._read_options), self._check)

    # The callers create the iterators, which fixes their view before the first row is taken. An iterator points into
    # its ReadOptions for the upper bound without holding a reference, so `_options` keeps them alive.

    def _items(self, rows: RdictIter, start: bytes, _options: ReadOptions) -> Iterator[tuple[bytes, bytes]]:
        rows.seek(start)
        while (row := rows.key()) is not None:
            yield row, rows.value()
            rows.next()
        self._check(rows)

    def _column(
        self, rows: RdictIter, read: Callable[[RdictIter], bytes | None], start: bytes, _options: ReadOptions
    ) -> Iterator[bytes]:
        rows.seek(start)
        while (found := read(rows)) is not None:
            yield found
            rows.next()
        self._check(rows)

    def _items_back(self, rows: RdictIter, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        rows.seek_for_prev(end)  # rocksdict's bounds do not work downwards
        while (row := rows.key()) is not None and row >= start:
            if row != end:
                yield row, rows.value()
            rows.prev()
        self._check(rows)

    def _check(self, rows: RdictIter) -> None:
        try:
            rows.status()
        except Exception as error:
            raise self._read_failed(error) from None

    def _read_failed(self, error: Exception) -> Exception:
        if type(error) is not Exception:
            return error
        failed = ReadFailed(str(error).replace(self._opened_path, self._path))
        if self.on_read_error is not None:
            self.on_read_error(failed)
        return failed

    # --- writing -----------------------------------------------------------------------------------------------------

    def commit(self, position: Position) -> None:
        """Write everything pending and the position, atomically. Raises the database's error; nothing is lost then."""
        cursor = position.cursor
        row = _CURSOR.pack(cursor.index, cursor.requests_done, cursor.term, position.revision, position.row_bytes)
        self.pending[CURSOR] = row + self._format
        self._write(self.pending.items())
        self.pending = {}
        self.position = position

    def write_apart(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write rows at once, beside the batch being built: for the slices of a compaction."""
        self._write(rows)

    def _write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        batch = WriteBatch(raw_mode=True)
        put = batch.put
        delete = batch.delete
        for row, value in rows:
            if value is None:
                delete(row)
            else:
                put(row, value)
        self._db.write(batch, self._write_options)

    def check_writable(self) -> None:
        """Raise the error of a background flush or compaction that makes RocksDB reject writes."""
        if self._property(_BACKGROUND_ERRORS):
            self._write(())

    def flush(self) -> Cursor:
        """Make everything committed durable; returns the cursor that is durable then.

        Takes tens of milliseconds: call it from a thread of its own. The cursor is read before the flush begins.
        """
        cursor = self.position.cursor
        self._db.flush(wait=True)
        return cursor

    def checkpoint(self, path: str) -> None:
        """Hard links of the files at `path`, which must not exist; flushes first what is not."""
        Checkpoint(self._db).create_checkpoint(path)

    def defragment(self, start: bytes | None = None, end: bytes | None = None) -> None:
        """Rewrite the files of [start, end), dropping what is deleted. Long: call it from a thread of its own."""
        errors = self._property(_BACKGROUND_ERRORS)
        self._db.compact_range(start, end)  # RocksDB's C API drops the status
        self.check_writable()
        if self._property(_BACKGROUND_ERRORS) > errors:
            raise Exception(f"RocksDB could not rewrite its files; the disk may be full: see {self._path}/LOG")

    # --- figures -----------------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """Files and memtables together; files that a compaction replaced and a reader still holds do not count."""
        return self._property("rocksdb.live-sst-files-size") + self.unflushed_bytes

    @property
    def unflushed_bytes(self) -> int:
        """What memory alone holds: about what the next flush writes."""
        return self._property("rocksdb.cur-size-all-mem-tables")

    @property
    def compaction_bytes(self) -> int:
        """An upper estimate of what the RocksDB compaction that is due writes before it frees anything."""
        # Not `compaction-pending`, which stays 0 after a compaction has failed.
        if not self._property("rocksdb.estimate-pending-compaction-bytes"):
            return 0
        return min(self.size_bytes, _MAX_COMPACTION_BYTES)

    def unlisted_files(self) -> list[str]:
        """Data files that the MANIFEST lacks, after a crash or its truncation. Opening for writing deletes them."""
        listed = {Path(file["name"]).name for file in self._db.live_files()}
        return sorted({file.name for file in Path(self._path).glob("[0-9]*.sst")} - listed)

    def _property(self, name: str) -> int:
        value = self._db.property_int_value(name)
        assert value is not None, name
        return value

    def close(self) -> None:
        """Close. Iterators still referenced keep the lock."""
        self._db.close()


def _up_to(end: bytes) -> ReadOptions:
    options = ReadOptions()
    options.set_iterate_upper_bound(end)
    return options


def overlay(
    rows: Iterable[tuple[bytes, bytes]], changed: Iterable[tuple[bytes, bytes | None]], *, back: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """`rows` with `changed` laid over them, both sorted (`back`: downwards); None in `changed` takes a row away."""
    changes = iter(changed)
    change = next(changes, None)
    for item in rows:
        while change is not None and (change[0] >= item[0] if back else change[0] <= item[0]):
            hides = change[0] == item[0]
            if change[1] is not None:
                yield change[0], change[1]
            change = next(changes, None)
            if hides:
                break
        else:
            yield item
    while change is not None:
        if change[1] is not None:
            yield change[0], change[1]
        change = next(changes, None)
