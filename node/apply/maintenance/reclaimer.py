"""Frees disk space in the background: the garbage in blob files, and the second copies that formats 1 and 2 held."""

from __future__ import annotations

from math import inf
from typing import Final, Protocol

from kvorum.node.apply.host.host import Host, Job
from kvorum.node.apply.mvcc.database import BlobUsage
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.mvcc.store import Store
from kvorum.telemetry.log import Logger

GARBAGE_SHARE: Final = 0.4
MIN_GARBAGE_BYTES: Final = 64 * MIB
"""With this much garbage in the store the oldest blob files are rewritten. Over a cycle through all files that copies
at most 1.5 bytes per byte freed."""

REWRITTEN_SHARE: Final = 0.25

V2_FREED_BYTES: Final = 16 * MIB
"""The v2 tree has no compactions, so garbage is estimated whenever it has freed this much."""

SPARE_FILES: Final = 128
MEAN_FILE_BYTES: Final = 4 * MIB
"""Each flush with a large value makes a blob file. Small ones are merged when there are this many more than needed."""

RETRY_S: Final = 60.0
MIN_PAUSE_S: Final = 0.002


def needs_rewrite(blobs: BlobUsage, table_bytes: int) -> bool:
    """Whether the oldest blob files should be rewritten."""
    store_bytes = blobs.size_bytes + table_bytes
    return (
        blobs.garbage_bytes >= max(MIN_GARBAGE_BYTES, GARBAGE_SHARE * store_bytes)
        or blobs.files > SPARE_FILES + store_bytes // MEAN_FILE_BYTES
    )


class OtherKeyspaces(Protocol):
    """The named keyspaces, which share the files."""

    reclaims: int
    """Rises when they have deleted rows."""

    def used_bytes(self) -> int:
        """Their total size."""


class Reclaimer:
    """The background space reclaimer. `run` migrates rows in slices; `tick` manages the thread that rewrites files."""

    def __init__(self, store: Store, host: Host, logger: Logger, others: OtherKeyspaces | None = None) -> None:
        self._others = others
        self._database = store.database
        self._store = store
        self._seen_compaction = -1
        self._migration = store.migration
        self._host = host
        self._logger = logger
        self._not_before = 0.0
        self._job: Job | None = None
        self._error: Exception | None = None
        self._has_logged = False

    @property
    def due_at(self) -> float:
        """When `run` has work."""
        return self._not_before if self._migration.has_rows else inf

    def run(self) -> None:
        """A slice of the migration, which takes at most half of the process's time."""
        began = self._host.now()
        if began < self.due_at:
            return
        if not self._has_logged:
            self._has_logged = True
            self._logger.info("migrating the store", format=self._database.format)
        try:
            self._migration.step()
        except Exception as error:
            self._on_error(error)
        else:
            ended = self._host.now()
            self._not_before = ended + max(MIN_PAUSE_S, ended - began)

    def tick(self, now: float, *, is_verified: bool) -> None:
        """Call it regularly, unless the store is damaged. `is_verified`: all SST files were read since the start."""
        if self._job is not None:
            if not self._job.is_alive():
                self._job = None
                self._collect()
        elif (
            now >= self._not_before
            and not self._migration.has_rows
            and (is_verified if self._migration.in_progress else self._has_garbage())
        ):
            self._job = self._host.run_in_thread("reclaim", self._rewrite)

    def _has_garbage(self) -> bool:
        blobs, compaction = self._database.blob_usage, self._store.compaction
        finished = compaction.finished_revision + (self._others.reclaims if self._others else 0)
        v2 = self._store.v2
        if v2 is not None:
            finished += 1 + v2.freed_bytes // V2_FREED_BYTES
        if finished != self._seen_compaction:
            # RocksDB counts deleted values only when it compacts their rows, which a quiet store never does.
            self._seen_compaction = finished
            used_bytes = self._store.sizes()[1] + (self._others.used_bytes() if self._others else 0)
            used_bytes += v2.window_bytes if v2 is not None else 0
            blobs = blobs._replace(garbage_bytes=max(blobs.garbage_bytes, blobs.size_bytes - used_bytes))
        return needs_rewrite(blobs, self._database.table_bytes)

    def _rewrite(self) -> None:
        database = self._database
        try:
            database.check_space(database.table_bytes)
            database.rewrite_tables()
            if needs_rewrite(database.blob_usage, database.table_bytes):
                database.rewrite_blobs(REWRITTEN_SHARE)
        except Exception as error:
            self._error = error

    def _collect(self) -> None:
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
