"""A waiting member's part of `cluster init --from`: it receives a snapshot, and builds a store for later use.

member/restore/CLUSTER_ID/snapshot  The file, as far as it has arrived.
member/restore/CLUSTER_ID/progress  The number of bytes that the import has read.
member/restore/CLUSTER_ID/db        The store.
member/restore/CLUSTER_ID/ready     The store is durable. The file has the Raft term at which the cluster starts.

`kvorum.node.join.restored` installs the store after the commit.
"""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.base.cli.tables import format_size
from kvorum.base.runtime.durable_files import make_directories
from kvorum.base.telemetry.log import Logger
from kvorum.node import datadir
from kvorum.node.apply.host.checkpoint_worker import CheckpointError, CheckpointWorker
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.config import Config
from kvorum.node.datadir import STAGED_READY, DataDirError
from kvorum.node.identity import MemberIdentity, encode_bootstrap_entry
from kvorum.node.join.waiting import Candidate
from kvorum.pb.join_pb2 import RestorePlan, StagingStatus, UploadRequest

SNAPSHOT: Final = "snapshot"
PROGRESS: Final = "progress"

SPACE_FACTOR: Final = 2
"""The file and the store exist together. A store that is larger than the file may still fill the disk."""


class Staging:
    """Stages the restore to which the member has agreed last. A failure deletes the files, and is reported as text."""

    def __init__(self, config: Config, log: Logger) -> None:
        self._data_dir = config.data_dir
        self._log = log
        self._candidate = Candidate(0)
        self._plan = RestorePlan()
        self._error = ""
        self._switching = asyncio.Lock()
        self._worker: CheckpointWorker | None = None
        self._building: asyncio.Task[None] | None = None

    @property
    def _directory(self) -> Path:
        return datadir.staged_path(self._data_dir, self._candidate.agreed_cluster_id)

    async def follow(self, candidate: Candidate) -> None:
        """Deletes the files of any other agreement, and continues with those of this one."""
        async with self._switching:
            if candidate != self._candidate:
                await self.close()
                self._switch_to(candidate)

    def _switch_to(self, candidate: Candidate) -> None:
        self._candidate, self._plan, self._error = candidate, RestorePlan.FromString(candidate.restore), ""
        try:
            for path in datadir.list_directory(str(self._directory.parent)):
                if path != self._directory:
                    shutil.rmtree(path)
            if candidate.restore and not self._directory.exists():
                self._begin()
        except (OSError, DataDirError) as error:
            self._fail(str(error))
        self._build_if_complete()

    def _begin(self) -> None:
        make_directories(self._directory)
        needed_bytes = SPACE_FACTOR * self._plan.size_bytes + datadir.NEW_WAL_BYTES
        free_bytes = shutil.disk_usage(self._directory).free
        if free_bytes < needed_bytes:
            self._fail(f"it needs {format_size(needed_bytes)} of disk space, and has {format_size(free_bytes)}")

    def status(self) -> StagingStatus:
        if not self._candidate.restore or self._error:
            return StagingStatus(error=self._error)
        size_bytes = self._plan.size_bytes
        if (self._directory / STAGED_READY).exists():
            return StagingStatus(received_bytes=size_bytes, restored_bytes=size_bytes, is_ready=True)
        status = StagingStatus()
        with suppress(FileNotFoundError):  # nothing has arrived, or the import has not begun
            status.received_bytes = (self._directory / SNAPSHOT).stat().st_size
            status.restored_bytes = int.from_bytes((self._directory / PROGRESS).read_bytes())
        return status

    def write(self, request: UploadRequest) -> None:
        """Appends the part of the data that continues the file. The status shows the client where to go on."""
        received_bytes = self.status().received_bytes
        data = request.data[received_bytes - request.offset :][: self._plan.size_bytes - received_bytes]
        if self._error or request.offset > received_bytes or not data:
            return
        try:
            with (self._directory / SNAPSHOT).open("ab") as file:
                file.write(data)
        except OSError as error:
            self._fail(str(error))
        self._build_if_complete()

    def _build_if_complete(self) -> None:
        status = self.status()
        if self._candidate.restore and status.received_bytes == self._plan.size_bytes and not status.is_ready:
            candidate = self._candidate
            identity = MemberIdentity(candidate.id, candidate.agreed_cluster_id, True, candidate.agreed)
            arguments = candidate.restore.hex(), encode_bootstrap_entry(identity).hex()
            self._log.info("restoring snapshot", size_bytes=self._plan.size_bytes)
            try:
                self._worker = CheckpointWorker("kvorum-restore", _build_store, str(self._directory), *arguments)
            except OSError as error:
                self._fail(str(error))
            else:
                self._building = asyncio.create_task(self._await_store(self._worker))

    async def _await_store(self, worker: CheckpointWorker) -> None:
        try:
            await asyncio.to_thread(worker.result)
        except (CheckpointError, ReadFailed) as error:
            if worker is self._worker:  # otherwise `close` has killed it
                self._fail(str(error))

    def _fail(self, error: str) -> None:
        self._error = error
        self._log.warn("failed to restore the snapshot", error=error)
        shutil.rmtree(self._directory, ignore_errors=True)  # the next agreement or start deletes any rest

    async def close(self) -> None:
        """Stops an import that is in progress."""
        worker, self._worker = self._worker, None
        if worker is not None and self._building is not None:
            worker.kill()
            await self._building


def _build_store(directory: str, plan: str, bootstrap_entry: str) -> bytes:
    """Runs in the subprocess, so that the member's main process does not load RocksDB. The last two are hexadecimal."""
    from kvorum.node.join.staged_store import build_store

    build_store(Path(directory), RestorePlan.FromString(bytes.fromhex(plan)), bytes.fromhex(bootstrap_entry))
    return b""
