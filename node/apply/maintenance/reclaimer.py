"""Frees disk space in the background: deleted rows and values, and the second copies that formats 1 and 2 held."""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.host import Host, Job
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.maintenance.scrubber import Scrubber
from kvorum.node.apply.maintenance.store_health import StoreHealth
from kvorum.node.apply.mvcc.engine import LARGE_VALUE_BYTES, MIB
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.mvcc.store_files import BlobUsage, TableUsage

GARBAGE_SHARE: Final = 0.4
MIN_GARBAGE_BYTES: Final = 64 * MIB
"""With this much garbage in the store the SST files are rewritten, and then the oldest blob files if it is in those.
Over a cycle through all files that copies at most 1.5 bytes per byte freed."""

ROW_OVERHEAD_BYTES: Final = 64
"""More than RocksDB adds to a row in an SST file."""

REWRITTEN_SHARE: Final = 0.25

V2_FREED_BYTES: Final = 16 * MIB
"""The v2 tree has no compactions, so garbage is estimated whenever it has freed this much, and again when it
has stopped freeing: a large deletion takes many sweeps, and its last part would otherwise never be counted."""

SPARE_FILES: Final = 128
MEAN_FILE_BYTES: Final = 4 * MIB
"""Each flush with a large value makes a blob file. Small ones are merged when there are this many more than needed."""

RETRY_S: Final = 60.0
MIN_PAUSE_S: Final = 0.002


def needs_rewrite(blobs: BlobUsage, table_bytes: int, table_garbage_bytes: int = 0) -> bool:
    store_bytes = blobs.size_bytes + table_bytes
    return (
        blobs.garbage_bytes + table_garbage_bytes >= max(MIN_GARBAGE_BYTES, GARBAGE_SHARE * store_bytes)
        or blobs.files > SPARE_FILES + store_bytes // MEAN_FILE_BYTES
    )


def table_garbage(tables: TableUsage, used_bytes: int) -> int:
    """Estimates the deleted bytes in SST files from their tombstones, whichever tables the rows were in.

    A deleted row counts as an average one. If the deleted rows were the large ones, the bytes that the data in use
    cannot explain are a better estimate: it is stored at most twice.
    """
    by_count = tables.size_bytes * tables.tombstones // max(1, tables.rows)
    live_bytes = 2 * used_bytes + ROW_OVERHEAD_BYTES * max(0, tables.rows - tables.tombstones)
    by_size = min(tables.size_bytes - live_bytes, tables.tombstones * LARGE_VALUE_BYTES)
    return min(tables.size_bytes, max(by_count, by_size))


class Reclaimer(BackgroundJob):
    """`run_slice` migrates rows; `tick` manages the thread that rewrites the files, which all keyspaces share."""

    def __init__(
        self, keyspaces: Keyspaces, health: StoreHealth, scrubber: Scrubber, host: Host, logger: Logger
    ) -> None:
        self._keyspaces = keyspaces
        self._health = health
        self._scrubber = scrubber
        store = self._store = keyspaces.default.store
        self._database = store.database
        self._seen_compaction = -1
        self._awaited_revision = 0
        self._v2_freed_bytes: int | None = None
        """As of the last tick, while the tree has kept freeing space since an estimate."""
        self._table_garbage_bytes = 0
        self._surviving_tombstones = 0
        """Those left by a rewrite that freed little, as when RocksDB only moves a file. They trigger no other."""
        self._migration = store.migration
        self._host = host
        self._logger = logger
        self._not_before = 0.0
        self._job: Job | None = None
        self._error: Exception | None = None
        self._has_logged = False

    def due_at(self, now: float) -> float:
        return self._not_before if self._migration.has_rows else inf

    def run_slice(self) -> None:
        """A slice of the migration, which takes at most half of the process's time."""
        started = self._host.now()
        if started < self.due_at(started):
            return
        if not self._has_logged:
            self._has_logged = True
            self._logger.info("migrating the store", format=self._database.format)
        try:
            self._migration.step()
        except Exception as error:
            self._on_error(error)
        else:
            finished_at = self._host.now()
            self._not_before = finished_at + max(MIN_PAUSE_S, finished_at - started)

    def tick(self, now: float) -> None:
        if self._health.corruption:
            return
        if self._job is not None:
            if not self._job.is_alive():
                self._job = None
                self._finish_rewrite()
        elif (
            now >= self._not_before
            and not self._migration.has_rows
            and not self._must_await_compaction()
            and (self._scrubber.is_done if self._migration.in_progress else self._has_garbage())
        ):
            self._job = self._host.run_in_thread("reclaim", self._rewrite_files)

    def _must_await_compaction(self) -> bool:
        """A rewrite during a compaction also copies rows that are about to be deleted. If that fills the disk, RocksDB
        demands the size of all inputs before it recovers, and even a defragmentation fails.

        The wait must end, so it covers neither compactions that are scheduled meanwhile, nor named keyspaces.
        """
        compaction = self._store.compaction
        if not compaction.is_idle and self._database.files.spare_bytes() < self._database.files.table_bytes:
            self._awaited_revision = self._awaited_revision or compaction.compacted_revision
            if compaction.finished_revision < self._awaited_revision:
                return True
        self._awaited_revision = 0
        return False

    def _has_garbage(self) -> bool:
        blobs = self._database.files.blob_usage
        tables = self._database.files.table_usage
        compaction = self._store.compaction
        finished = compaction.finished_revision + self._keyspaces.reclaims
        v2 = self._store.v2
        if v2 is not None:
            finished += 1 + v2.freed_bytes // V2_FREED_BYTES
        used_bytes = blobs.size_bytes + tables.size_bytes
        is_due = finished != self._seen_compaction
        if v2 is not None and (is_due or self._v2_freed_bytes is not None):
            has_stopped = not is_due and v2.freed_bytes == self._v2_freed_bytes
            self._v2_freed_bytes = None if has_stopped else v2.freed_bytes
            is_due |= has_stopped
        if is_due:
            # RocksDB counts deleted values only when it compacts their rows, which a quiet store never does.
            self._seen_compaction = finished
            used_bytes = self._keyspaces.used_bytes()
            used_bytes += v2.window_bytes if v2 is not None else 0
            blobs = blobs._replace(garbage_bytes=max(blobs.garbage_bytes, blobs.size_bytes - used_bytes))
        self._surviving_tombstones = min(self._surviving_tombstones, tables.tombstones)
        tables = tables._replace(tombstones=tables.tombstones - self._surviving_tombstones)
        self._table_garbage_bytes = table_garbage(tables, used_bytes)
        return needs_rewrite(blobs, tables.size_bytes, self._table_garbage_bytes)

    def _rewrite_files(self) -> None:
        database = self._database
        try:
            before_bytes, garbage_bytes = database.files.table_bytes, self._table_garbage_bytes
            database.files.check_space(max(0, before_bytes - garbage_bytes))
            database.files.rewrite_tables()
            tables = database.files.table_usage
            self._surviving_tombstones = (
                tables.tombstones if tables.size_bytes > before_bytes - garbage_bytes / 4 else 0
            )
            if needs_rewrite(database.files.blob_usage, database.files.table_bytes):
                database.files.rewrite_blobs(REWRITTEN_SHARE)
        except Exception as error:
            self._error = error

    def _finish_rewrite(self) -> None:
        failure, self._error = self._error, None
        if failure is not None:
            self._on_error(failure)
        elif self._migration.in_progress:
            try:
                self._migration.finish()
            except Exception as error:
                self._on_error(error)
            else:
                self._logger.info("migrated the store", format=self._database.format)

    def _on_error(self, error: Exception) -> None:
        if not is_database_error(error):
            raise error
        self._seen_compaction = -1
        self._not_before = self._host.now() + RETRY_S
        self._logger.error("cannot reclaim disk space, trying again", error=str(error))
