"""Frees disk space in the background: the garbage in blob files, and the second copies that formats 1 and 2 held."""

from __future__ import annotations

from math import inf
from typing import Final

from kvorum.log import Logger
from kvorum.node.apply.host import Host, Job
from kvorum.node.apply.mvcc.database import BlobUsage
from kvorum.node.apply.mvcc.engine import BLOB_FILE_BYTES, MIB
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.space import RESERVE_BYTES

GARBAGE_SHARE: Final = 0.4
MIN_GARBAGE_BYTES: Final = 64 * MIB
"""With this much garbage in the store the oldest blob files are rewritten. Over a cycle through all files that copies
at most 1.5 bytes per byte freed."""

REWRITTEN_SHARE: Final = 0.25

SPARE_FILES: Final = 128
MEAN_FILE_BYTES: Final = 4 * MIB
"""Each flush with a large value makes a blob file. Small ones are merged when there are this many more than needed."""

RETRY_S: Final = 60.0
MIN_PAUSE_S: Final = 0.002


def needs_rewrite(blobs: BlobUsage, store_bytes: int) -> bool:
    """Whether the oldest blob files should be rewritten."""
    return (
        blobs.garbage_bytes >= max(MIN_GARBAGE_BYTES, GARBAGE_SHARE * store_bytes)
        or blobs.files > SPARE_FILES + store_bytes // MEAN_FILE_BYTES
    )


class Reclaimer:
    """`run` migrates rows in slices; `tick` starts and collects the thread that rewrites files."""

    def __init__(self, store: Store, host: Host, logger: Logger) -> None:
        self._database = store.database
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

    def tick(self, now: float) -> None:
        """Call it regularly."""
        if self._job is not None:
            if not self._job.is_alive():
                self._job = None
                self._collect()
        elif now >= self._not_before and not self._migration.has_rows:
            blobs, store_bytes = self._database.blob_usage, self._database.size_bytes
            if self._migration.in_progress or needs_rewrite(blobs, store_bytes):
                copied_bytes = min(
                    blobs.size_bytes - blobs.garbage_bytes, int(blobs.files * REWRITTEN_SHARE + 1) * BLOB_FILE_BYTES
                )
                self._start(store_bytes - blobs.size_bytes + copied_bytes + 2 * RESERVE_BYTES, now)

    def _start(self, needed_bytes: int, now: float) -> None:
        if self._host.free_bytes() >= needed_bytes:
            self._job = self._host.run_aside("reclaim", self._rewrite)
        else:  # RocksDB would reject all writes after running out of space
            self._not_before = now + RETRY_S
            self._logger.warn("not enough disk space to rewrite the store's files", needed_bytes=needed_bytes)

    def _rewrite(self) -> None:
        try:
            # At least one file: RocksDB rounds the share down.
            self._database.defragment(min(1.0, REWRITTEN_SHARE + 1 / max(1, self._database.blob_usage.files)))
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
        self._not_before = self._host.now() + RETRY_S
        self._logger.error("cannot reclaim disk space, trying again", error=str(error))
