"""The files of the store's RocksDB instance: their sizes, their rewriting, and the verification of blob files."""

import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate
from math import ceil
from pathlib import Path
from typing import Final, NamedTuple

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from kvorum.node.apply.mvcc.blob_check import BlobCheck
from kvorum.node.apply.mvcc.engine import MIB, check_space, listed_blob_files, margin_bytes
from kvorum.node.apply.mvcc.errors import ReadFailed

_MAX_COMPACTION_BYTES: Final = 25 * 64 * MIB  # RocksDB's default

_SPACE_POLL_S: Final = 6.0
"""After a compaction has filled the disk, RocksDB rejects others until it notices free space. It checks every 5 s."""

_BACKGROUND_ERRORS: Final = "rocksdb.background-errors"
_BLOB_GC: Final = "enable_blob_garbage_collection"
_UNFLUSHED_TOMBSTONES: Final = ("rocksdb.num-deletes-active-mem-table", "rocksdb.num-deletes-imm-mem-tables")
_BLOB_BYTES: Final = "rocksdb.live-blob-file-size"


class BlobUsage(NamedTuple):
    """Space usage of all blob files. Garbage is deleted values in files that also hold live ones."""

    files: int
    size_bytes: int
    garbage_bytes: int


class TableUsage(NamedTuple):
    """Space usage of all SST files. A deleted row stays, with a tombstone, until RocksDB compacts both."""

    size_bytes: int
    rows: int
    tombstones: int


class StoreFiles:
    """The files at `path`, which `rocksdb` has open. The three callbacks are the methods of its `Database`."""

    def __init__(
        self,
        path: str,
        rocksdb: Rdict,
        enable_blobs: Callable[[], None],
        check_writable: Callable[[], None],
        report_read_error: Callable[[Exception], Exception],
    ) -> None:
        self._path = path
        self.rocksdb = rocksdb
        """Replaced when the database is reopened for writing."""
        self._enable_blobs = enable_blobs
        self._check_writable = check_writable
        self._report_read_error = report_read_error
        self._blob_search: BlobCheck | None = None
        self._closing = threading.Event()
        self._rewrite_lock = threading.Lock()

    # --- rewriting: these take long, so call them from a thread ------------------------------------------------------

    def defragment(self) -> None:
        """Rewrite all files, dropping what is deleted."""
        self.rewrite_tables()
        self.rewrite_blobs(1.0)

    def rewrite_tables(self) -> None:
        """Rewrite the SST files. That also deletes the blob files that hold only garbage."""
        with self._rewrite_lock:
            self._enable_blobs()
            self._compact(CompactOptions())

    def rewrite_blobs(self, fraction: float) -> None:
        """Copy the live values out of this share of the blob files, the oldest first, in steps that fit on the disk."""
        with self._rewrite_lock:
            files = listed_blob_files(self.rocksdb)
            remaining = list(files)[: ceil(len(files) * fraction)]
            while remaining:
                table_bytes = min(self.table_bytes, _MAX_COMPACTION_BYTES)
                spare_bytes = self.spare_bytes() - table_bytes
                count = sum(size_bytes <= spare_bytes for size_bytes in accumulate(map(files.__getitem__, remaining)))
                self._rewrite_oldest(files, max(1, count), table_bytes)
                before, files = files, listed_blob_files(self.rocksdb)
                if before.keys() <= files.keys():
                    raise Exception(f"RocksDB did not rewrite {remaining[0]}: see {self._path}/LOG")
                remaining = [name for name in remaining if name in files]

    def _rewrite_oldest(self, files: dict[str, int], count: int, table_bytes: int) -> None:
        """Checks for damage and disk space beforehand, because RocksDB rejects all writes after meeting either."""
        oldest = list(files)[: count + 1]  # RocksDB takes a share, and flushes may add files meanwhile
        for _ in self.verify_blob_files(oldest):
            self._raise_if_closing()
        self.check_space(sum(map(files.__getitem__, oldest[:count])) + table_bytes)
        options = CompactOptions()
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        cutoff = min(1.0, (count + 0.1) / len(files))
        # Only for this run: otherwise every compaction would copy the oldest values, garbage or not.
        try:
            self.rocksdb.set_options({_BLOB_GC: "true", "blob_garbage_collection_age_cutoff": str(cutoff)})
            self._compact(options)
        finally:
            self.rocksdb.set_options({_BLOB_GC: "false"})

    def spare_bytes(self) -> int:
        return shutil.disk_usage(self._path).free - margin_bytes(self.unflushed_bytes)

    def check_space(self, size_bytes: int) -> None:
        """Raise a database error unless new files of this size fit, with a margin for concurrent writes."""
        check_space(self._path, size_bytes, self.unflushed_bytes)

    def _raise_if_closing(self) -> None:
        if self._closing.is_set():
            raise Exception("Shutdown in progress")

    def _compact(self, options: CompactOptions) -> None:
        if self._try_compact(options):
            return
        self._closing.wait(_SPACE_POLL_S)
        self._raise_if_closing()
        if not self._try_compact(options):
            raise Exception(f"RocksDB could not rewrite its files; the disk may be full: see {self._path}/LOG")

    def _try_compact(self, options: CompactOptions) -> bool:
        errors = self.background_errors
        # RocksDB splits the work at this many input bytes, and deletes each part's inputs before it starts the next.
        step_bytes = min(_MAX_COMPACTION_BYTES, max(MIB, self.spare_bytes() // 2))
        try:
            self.rocksdb.set_options({"max_compaction_bytes": str(step_bytes)})
            self.rocksdb.compact_range(None, None, options)  # RocksDB's C API drops the status
        finally:
            self.rocksdb.set_options({"max_compaction_bytes": str(_MAX_COMPACTION_BYTES)})
        self._raise_if_closing()
        self._check_writable()
        return self.background_errors == errors

    # --- sizes -------------------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """Files and memtables together; files that a compaction replaced and a reader still holds do not count."""
        return self.table_bytes + self._property(_BLOB_BYTES) + self.unflushed_bytes

    @property
    def table_bytes(self) -> int:
        return self._property("rocksdb.live-sst-files-size")

    @property
    def table_usage(self) -> TableUsage:
        """Row counts of the SST files. RocksDB loads them for a few files at a time, so they are extrapolated."""
        files = [file for file in self.rocksdb.live_files() if file["num_entries"]]
        size_bytes = self.table_bytes
        scale = size_bytes / max(1, sum(file["size"] for file in files))
        deletions = round(scale * sum(file["num_deletions"] for file in files))
        rows = round(scale * sum(file["num_entries"] for file in files)) - deletions
        return TableUsage(size_bytes, rows, deletions + sum(map(self._property, _UNFLUSHED_TOMBSTONES)))

    @property
    def blob_usage(self) -> BlobUsage:
        """Deleted values count as garbage once RocksDB has compacted their rows."""
        names = ("rocksdb.num-blob-files", _BLOB_BYTES, "rocksdb.live-blob-file-garbage-size")
        return BlobUsage(*map(self._property, names))

    @property
    def unflushed_bytes(self) -> int:
        """The size of the memtables: roughly what the next flush writes."""
        return self._property("rocksdb.cur-size-all-mem-tables")

    @property
    def compaction_bytes(self) -> int:
        """An upper estimate of what the RocksDB compaction that is due writes before it frees anything."""
        # Not `compaction-pending`, which stays 0 after a compaction has failed.
        if not self._property("rocksdb.estimate-pending-compaction-bytes"):
            return 0
        return min(self.table_bytes + self.unflushed_bytes, _MAX_COMPACTION_BYTES)

    @property
    def background_errors(self) -> int:
        """The number of flushes and compactions that have failed."""
        return self._property(_BACKGROUND_ERRORS)

    # --- verification ------------------------------------------------------------------------------------------------

    def unlisted_files(self) -> list[str]:
        """Data files that the MANIFEST lacks, after a crash or its truncation. Opening for writing deletes them."""
        listed = {Path(file["name"]).name for file in self.rocksdb.live_files()} | set(listed_blob_files(self.rocksdb))
        files = Path(self._path).glob("[0-9]*")
        return sorted({file.name for file in files if file.suffix in (".sst", ".blob")} - listed)

    def check_blob_files(self) -> None:
        """Raise ReadFailed if one is missing. RocksDB notices that only when it reads from it."""
        for name in sorted(listed_blob_files(self.rocksdb)):
            if not Path(self._path, name).exists():
                raise ReadFailed(f"Corruption: {Path(self._path, name)} is missing")

    def verify_blob_files(self, names: Iterable[str] | None = None) -> Iterator[int]:
        """Read these files, or all, and yield the approximate size of each step. Raise ReadFailed if one is damaged.
        Unlike a scan of the rows, this also reads the deleted values."""
        names = listed_blob_files(self.rocksdb) if names is None else names
        check = BlobCheck(Path(self._path, name) for name in names)
        while not check.advance(MIB):
            yield MIB
        if check.error is not None:
            raise self._report_read_error(Exception(f"IO error: {check.error}"))
        if check.corrupt is not None:
            raise self._report_read_error(Exception(f"Corruption: invalid blob file {check.corrupt}"))

    def search_corrupt_blob_file(self, max_bytes: float) -> Path | None:
        """Continues one search through all blob files for up to `max_bytes`. Returns the file, once it is found."""
        if self._blob_search is None:
            self._blob_search = BlobCheck(Path(self._path, name) for name in sorted(listed_blob_files(self.rocksdb)))
        self._blob_search.advance(max_bytes)
        return self._blob_search.corrupt

    def _property(self, name: str) -> int:
        value = self.rocksdb.property_int_value(name)
        assert value is not None, name
        return value

    def close(self) -> None:
        """Aborts a rewrite, and closes RocksDB."""
        self._closing.set()
        is_aborting = self._rewrite_lock.locked()
        if is_aborting:
            self.rocksdb.cancel_all_background(True)  # flushes first
        with self._rewrite_lock:
            try:
                self.rocksdb.close()
            except Exception as error:
                if not (is_aborting and "Shutdown in progress" in str(error)):
                    raise
