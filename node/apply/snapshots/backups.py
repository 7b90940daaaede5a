"""Creates backup files for the Snapshot RPC: apply exports the store, and a front streams the file.

A thread exports a small store from a view of the open database. A subprocess exports a large one from a checkpoint,
and also one with a long run of deleted rows.

A backup contains every committed write that the member had received before the request. So a request first waits for
parked writes, which other members may have acknowledged, and then for the next export: only one runs at a time.
Requests for one keyspace share the file, each under a name that the front unlinks after opening it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.checkpoint_worker import CheckpointError, CheckpointWorker
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.host.quota import RESERVE_BYTES
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.engine import MIB
from kvorum.node.apply.mvcc.errors import ReadFailed, describe_store_error
from kvorum.node.apply.snapshots.checkpoint import make_checkpoint
from kvorum.node.apply.snapshots.etcd_export import write_backup
from kvorum.node.apply.snapshots.thread_export import ThreadExport, TooManyDeletedRows
from kvorum.node.links.frames import BACKUP
from kvorum.node.snapshot_files import BACKUP as BACKUP_PREFIX
from kvorum.node.snapshot_files import OUTGOING, Files

MAX_THREAD_BYTES: Final = 256 * MIB
"""The largest store or keyspace that a thread exports. A flush and a subprocess cost tenths of a second before the
first row, but the subprocess neither shares the event loop's GIL nor keeps memtables in memory."""

BackupRequest = tuple[int, int]
"""(front, request number)."""


class ExportJob(Protocol):
    def result(self) -> bytes:
        """Waits for completion. Raises CheckpointError."""

    def kill(self) -> None: ...


def export_in_subprocess(
    checkpoint: str, path: str, *keyspace_id: str, member_settings: Mapping[str, str] = {}
) -> ExportJob:
    write = partial(write_backup, member_settings=member_settings)
    return CheckpointWorker("kvorum-backup", write, checkpoint, path, *keyspace_id)


@dataclass(eq=False)
class Backups:
    """The backup request queue. `run_in_thread`, `now` and `free_bytes` come from `Host`."""

    database: Database
    snap_path: str
    logger: Logger
    _: KW_ONLY
    run_in_thread: Callable[[str, Callable[[], None]], Job]
    now: Callable[[], float]
    free_bytes: Callable[[], int]
    on_duration: Callable[[float], None]
    start_export: Callable[..., ExportJob] = export_in_subprocess
    start_thread_export: Callable[[Database, str, int], ExportJob] = ThreadExport
    max_thread_bytes: int = MAX_THREAD_BYTES
    files: Files = field(default_factory=Files)
    on_corruption: Callable[[ReadFailed], None] = lambda _error: None
    keyspace_size: Callable[[int], int | None] = lambda _keyspace_id: None

    def __post_init__(self) -> None:
        self._unready: list[tuple[Callable[[], bool], int, BackupRequest]] = []  # with the keyspace's ID
        self._waiting: dict[int, list[BackupRequest]] = {}  # by keyspace, round robin
        self._current_requests: list[BackupRequest] = []  # served by the current run
        self._runs = 0
        self._job: Job | None = None
        self._failure = ""  # of the last run
        self._export_job: ExportJob | None = None
        self._closed = False

    @property
    def is_busy(self) -> bool:
        return self._job is not None or bool(self._waiting or self._unready)

    def request(
        self, front: int, request_id: int, keyspace_id: int = 0, is_ready: Callable[[], bool] = lambda: True
    ) -> None:
        """Queues a snapshot request, by default for the whole cluster; the fronts limit their number. Its export does
        not start before `is_ready` returns True."""
        self._unready.append((is_ready, keyspace_id, (front, request_id)))

    def poll(self) -> list[tuple[int, bytes]]:
        """Starts queued requests and returns (front, BACKUP payload) for finished ones, without blocking. Call it after
        attempting to commit all executed writes."""
        unready, self._unready = self._unready, []
        for is_ready, keyspace_id, request in unready:
            if is_ready():
                self._waiting.setdefault(keyspace_id, []).append(request)
            else:
                self._unready.append((is_ready, keyspace_id, request))
        if self._job is None:
            self._start_next()
            return []
        if self._job.is_alive():
            return []
        self._job.join()
        self._job = None
        responses = [
            (
                front,
                BACKUP.pack(request_id, not self._failure)
                + (self._failure or self._link_path(front, request_id)).encode(errors="surrogateescape"),
            )
            for front, request_id in self._current_requests
        ]
        self._start_next()
        return responses

    def close(self) -> None:
        self._closed = True
        if self._export_job is not None:
            self._export_job.kill()
        if self._job is not None:
            self._job.join()
            self._job = None

    def _start_next(self) -> None:
        if self._job is None and self._waiting:
            keyspace_id = next(iter(self._waiting))
            self._current_requests = self._waiting.pop(keyspace_id)
            self._runs += 1
            self._failure = ""
            # Clients may have read these changes, which are committed once the disk has space.
            has_uncommitted = bool(self.database.pending)
            self._job = self.run_in_thread(
                "backup", partial(self._export, has_uncommitted, keyspace_id, self.keyspace_size(keyspace_id))
            )

    def _link_path(self, front: int, request_id: int) -> str:
        return f"{self.snap_path}/{BACKUP_PREFIX}{front}-{request_id}"

    def _export(self, has_uncommitted: bool, keyspace_id: int, size_bytes: int | None) -> None:
        """Runs in a thread and must not raise."""
        started = self.now()
        path = f"{self.snap_path}/{BACKUP_PREFIX}{self._runs}"
        checkpoint = f"{self.snap_path}/{OUTGOING}{BACKUP_PREFIX}{self._runs}"
        try:
            if has_uncommitted:
                raise CheckpointError("no disk space to commit the latest writes")
            # The files and memtables are an upper bound on the backup, which stores each version once.
            size_bytes = self.database.files.size_bytes if size_bytes is None else size_bytes
            self._check_capacity(size_bytes)
            if size_bytes > self.max_thread_bytes or not self._export_in_thread(path, keyspace_id):
                make_checkpoint(self.database, checkpoint, self.free_bytes())
                self._run(self.start_export(checkpoint, path, *([str(keyspace_id)] if keyspace_id else [])))
            for request in self._current_requests:
                self.files.link(path, self._link_path(*request))
        except ReadFailed as error:
            # The checkpoint is about to be removed; its files are links to those of the store.
            error = ReadFailed(str(error).replace(checkpoint, str(Path(self.snap_path).with_name("db"))))
            self.on_corruption(error)
            self._failure = f"cannot create a snapshot: {describe_store_error(error)}"
        except Exception as error:  # rocksdict raises plain Exceptions
            self._failure = f"cannot create a snapshot: {error}"
            if not self._closed:
                self.logger.error("cannot create a snapshot for a client", error=str(error))
        else:
            self.on_duration(self.now() - started)
        self._export_job = None
        try:
            self.files.remove_tree(checkpoint)
            with suppress(FileNotFoundError):
                self.files.remove_file(path)
        except OSError as error:
            self.logger.warn("cannot remove snapshot files", path=path, error=str(error))

    def _export_in_thread(self, path: str, keyspace_id: int) -> bool:
        """Returns False if a subprocess must do it instead."""
        try:
            self._run(self.start_thread_export(self.database, path, keyspace_id))
        except TooManyDeletedRows:
            self.files.remove_file(path)
            return False
        return True

    def _run(self, job: ExportJob) -> None:
        self._export_job = job
        if self._closed:  # closed just before the line above
            job.kill()
        job.result()

    def _check_capacity(self, size_bytes: int) -> None:
        """A file that fills the disk would stop all writes."""
        free_bytes = self.free_bytes()
        if free_bytes < size_bytes + RESERVE_BYTES:
            raise CheckpointError(f"the disk has {free_bytes} bytes left, and the file may take {size_bytes}")
