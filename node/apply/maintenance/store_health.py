"""Tracks the store's errors for the health endpoints, and recovers from those that make RocksDB reject writes.

Damage is local to this member, so it raises no CORRUPT alarm, which would stop writes in the whole cluster.
"""

from __future__ import annotations

from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.host import Host, Job
from kvorum.node.apply.host.quota import RESERVE_BYTES, is_disk_full
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.errors import describe_store_error, is_corruption, is_database_error

READ_ERROR_S: Final = 10.0

PROBE_S: Final = 3.0
PROBE_BYTES_PER_S: Final = 32 << 20
"""While RocksDB rejects writes, the disk is probed at this interval, or less often to stay below this rate."""

RESUME_S: Final = 30.0
"""After ENOSPC, RocksDB gets this long from the return of free space to resume, before it is reopened. With less than
a write buffer free it never resumes, so the store is then reopened after PROBE_S."""

REOPEN_BYTES: Final = 4 << 20
"""The free space that reopening needs beyond the memtables' size: RocksDB writes a new MANIFEST, OPTIONS and LOG."""

REPORT_S: Final = 30.0


class StoreHealth(BackgroundJob):
    """The state of one database. `corruption` lasts until the process exits; `error` is what may still clear."""

    def __init__(self, database: Database, host: Host, logger: Logger) -> None:
        self._database = database
        self._host = host
        self._logger = logger
        self.corruption = ""
        self._corruption_message = ""
        self._read_error = ""
        self._read_error_until = 0.0
        self._write_error = ""
        self._waiting_since = 0.0
        """When the write error began, or the disk last had too little space."""
        self._probe_at = 0.0
        self._report_at = 0.0
        self._probe: Job | None = None
        self._disk_accepts_writes = False
        database.on_read_error = self.on_read_error

    @property
    def error(self) -> str:
        return self._write_error or self._read_error

    @property
    def damage(self) -> str:
        """RocksDB's message for `corruption`, without the advice to the operator."""
        return self._corruption_message

    def on_read_error(self, error: Exception) -> None:
        if is_corruption(error):
            self._on_corruption(error)
            return
        if not self._read_error:
            self._logger.error("cannot read the store", error=str(error))
        self._read_error_until = self._host.now() + READ_ERROR_S
        self._read_error = describe_store_error(error)

    def tick(self, now: float) -> None:
        """Polls for background errors. Raises the database's error when damage blocks all writes."""
        if now >= self._read_error_until:
            self._read_error = ""
        if (
            self.corruption
            and (message := self._database.add_corrupt_file_name(self._corruption_message)) != self._corruption_message
        ):
            self.corruption = ""
            self._on_corruption(Exception(message))
        try:
            self._database.check_writable()
        except Exception as error:
            if not is_database_error(error):
                raise
            self._on_write_error(error, now)
        else:
            if self._write_error:
                self._write_error = ""
                self._logger.info("the store accepts writes again")

    def _on_corruption(self, error: Exception) -> None:
        if not self.corruption:
            self.corruption = describe_store_error(error)
            self._corruption_message = str(error)
            self._logger.error("the store is corrupt", error=self.corruption)

    def _on_write_error(self, error: Exception, now: float) -> None:
        if not self._write_error:
            self._write_error = describe_store_error(error)
            self._waiting_since = self._probe_at = self._report_at = now
            self._disk_accepts_writes = False
            self._logger.error("the store rejects writes", error=str(error))
        if is_corruption(error):
            self._on_corruption(error)
            if now >= self._waiting_since + PROBE_S:  # not immediately: a defragmentation that found it responds first
                raise error
        elif self._probe is None or not self._probe.is_alive():
            self._recover(now, is_disk_full(error))

    def _recover(self, now: float, is_full: bool) -> None:
        """Reopening drops the memtables, so it takes a new generation, which replays them from the WAL.

        A compaction that meets ENOSPC does not stop writes, so on a full disk only the memtables have to fit.
        """
        database, free_bytes = self._database, self._host.free_bytes()
        if is_full:
            needed_bytes = probe_bytes = database.files.unflushed_bytes + REOPEN_BYTES
        else:
            probe_bytes = database.files.unflushed_bytes + database.files.compaction_bytes + RESERVE_BYTES
            needed_bytes = probe_bytes + RESERVE_BYTES
        # With less free space, RocksDB does not retry a flush that met ENOSPC (`SstFileManagerImpl::ClearError`).
        delay_s = RESUME_S if is_full and free_bytes >= shares.write_buffer else PROBE_S
        if self._disk_accepts_writes:
            self._disk_accepts_writes = False
            self._host.request_restart(f"the disk accepts writes again; reopening the store ({self._write_error})")
        elif free_bytes < needed_bytes:
            self._waiting_since = now
            if now >= self._report_at:
                self._report_at = now + REPORT_S
                self._logger.error("the store needs more disk space", needed_bytes=needed_bytes, free_bytes=free_bytes)
        elif now >= max(self._probe_at, self._waiting_since + delay_s):
            self._probe_at = now + max(delay_s, probe_bytes / PROBE_BYTES_PER_S)
            self._probe = self._host.run_in_thread("disk-probe", lambda: self._run_probe(probe_bytes))

    def _run_probe(self, size_bytes: int) -> None:
        try:
            self._host.probe_disk(size_bytes)
        except OSError as error:
            self._logger.warn("the disk still rejects writes", error=str(error), needed_bytes=size_bytes)
        else:
            self._disk_accepts_writes = True
