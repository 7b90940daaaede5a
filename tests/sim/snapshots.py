"""A simulated member's snapshots: they arrive in one step, but are stored and accepted like real ones."""

from __future__ import annotations

from collections.abc import Callable

from kvorum.node import snapshot_files as snapshot_files
from kvorum.node.raft.core import Message
from kvorum.node.raft.driver import Driver
from tests.sim.clock import Scheduler
from tests.sim.database import DatabaseFiles
from tests.sim.directories import Directories
from tests.sim.worker import Worker


class MemberSnapshots:
    """The driver's `ReceivedSnapshots`, and a stand-in for the real receiver: one snapshot at a time."""

    def __init__(self, snap_path: str, databases: Directories, worker: Worker, scheduler: Scheduler) -> None:
        self.driver: Driver
        self._snap_path = snap_path
        self._databases = databases
        self._worker = worker
        self._scheduler = scheduler
        self._index = 0  # of the snapshot that awaits the core's decision, or was accepted

    # ReceivedSnapshots

    def mark_for_install(self, index: int) -> None:
        """See ReceivedSnapshots."""
        assert index == self._index
        snapshot_files.mark_committed(self._snap_path, index, self._databases)

    def reject(self, index: int) -> None:
        """See ReceivedSnapshots."""
        assert index == self._index
        self._index = 0
        self._run_in_background(lambda: snapshot_files.discard_received(self._snap_path, index, self._databases))

    def is_install_pending(self) -> bool:
        """See ReceivedSnapshots."""
        return snapshot_files.pending_snapshot_index(self._snap_path, self._databases) is not None

    def remove(self, path: str) -> None:
        """See ReceivedSnapshots."""
        self._databases.remove_tree(path)

    # Snapshots

    def checkpoint(self, path: str) -> DatabaseFiles:
        """See Snapshots."""
        return DatabaseFiles(dict(self._databases.open(path).flushed))

    def receive(self, message: Message, files: DatabaseFiles) -> bool:
        """See Snapshots."""
        snapshot = message.snapshot
        assert snapshot is not None
        term, commit = self.driver.term_and_commit
        if message.term < term or self._index:
            return False
        if snapshot.index <= commit:
            return True
        index = self._index = snapshot.index
        receiving_path = snapshot_files.snapshot_path(self._snap_path, index, snapshot_files.RECEIVING)
        names = self._databases.list_names(self._snap_path)
        if index in snapshot_files.snapshot_indexes(
            names, snapshot_files.RECEIVED
        ):  # a rejected one is not removed yet
            self._index = 0
            return False

        def write() -> None:
            self._databases.remove_tree(receiving_path)
            self._databases.put(receiving_path, files)
            snapshot_files.mark_received(self._snap_path, index, self._databases)
            self.driver.on_snapshot_received(message)

        self._run_in_background(write)
        return True

    def _run_in_background(self, work: Callable[[], None]) -> None:
        self._scheduler.call_after(self._scheduler.random.uniform(0.001, 0.2), lambda: self._worker.post(work))
