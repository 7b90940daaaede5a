"""The apply process's interface to the clock, threads and disk. The simulator substitutes its own."""

from __future__ import annotations

import errno
import os
import select
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Protocol

from kvorum.base.runtime.cpu_pressure import cpu_wait_s
from kvorum.base.runtime.lifeline import Lifeline
from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.host.checkpoint_info import CheckpointInfo, read_in_subprocess
from kvorum.node.apply.host.heartbeat import HeartbeatThread
from kvorum.node.apply.host.quota import is_no_space
from kvorum.node.apply.host.snapshot_install import install_snapshot, remove_outgoing
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc import rows
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.engine import MIB, database_exists, link_files
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.membership import TABLE, Membership
from kvorum.node.remote.old_peers import OldPeer
from kvorum.node.snapshot_files import Files

RETRY_S: Final = 1.0
"""Retry interval for opening the database on a full disk."""

PROBE_NAME: Final = "probe.sst"
"""In the store's directory, so that the same quota applies. RocksDB ignores files without a number."""

ConfirmStore = Callable[[int, int], bool]
"""Takes the index and term of the store's cursor and waits at the start gate; False means stop."""


class Stopped(Exception):
    """The supervisor requested a stop before the database was open."""


class CannotOpen(Exception):
    """The database cannot be opened; the member must not start."""


class Job(Protocol):
    def is_alive(self) -> bool: ...

    def join(self) -> None: ...


class Host(Protocol):
    """The operating system for apply. `now` is monotonic seconds; enter `background_heartbeats` around long work."""

    now: Callable[[], float]
    wall_ns: Callable[[], int]
    cpu_wait_s: Callable[[], float]
    background_heartbeats: AbstractContextManager[None]

    def heartbeat(self, now: float) -> None: ...

    def long_operation(self, name: str) -> AbstractContextManager[None]:
        """Wraps work that may legitimately block the event loop for many seconds."""

    def open_store(self, lessor: Lessor, header_fields: HeaderFields) -> Store:
        """Opens the database, first installing any pending snapshot. Raises Stopped and CannotOpen."""

    def free_bytes(self) -> int: ...

    def files_on_disk(self, directory: str) -> list[str]:
        """The names in a directory; none if it is unreadable, or on another disk than the store."""

    def probe_disk(self, size_bytes: int) -> None:
        """Writes, syncs and removes a file of this size next to the store's. For a thread. Raises OSError."""

    def request_restart(self, reason: str) -> None: ...

    def run_in_thread(self, name: str, work: Callable[[], None]) -> Job:
        """Starts work that must not block the event loop. `work` handles its own exceptions."""

    def read_checkpoint(self, path: str) -> CheckpointInfo:
        """Reads a checkpoint's metadata. Slow; call it from a thread. Raises CheckpointError."""

    def close(self) -> None:
        """Called after the event loop has stopped."""


class ProcessHost:
    def __init__(
        self,
        db_path: str,
        snap_path: str,
        lifeline: Lifeline,
        logger: Logger,
        confirm_store: ConfirmStore = lambda _index, _term: True,
        run_dir: str | None = None,
        check_peers: Callable[[Membership], None] = lambda _membership: None,
    ) -> None:
        """`check_peers` gets the stored members before the store is opened for writing, and may raise OldPeer."""
        self._check_peers = check_peers
        self._confirm_store = confirm_store
        self._run_dir = run_dir
        self.now: Callable[[], float] = time.monotonic
        self.wall_ns: Callable[[], int] = time.time_ns
        self.cpu_wait_s: Callable[[], float] = cpu_wait_s
        self.background_heartbeats: AbstractContextManager[None] = HeartbeatThread(lifeline)
        self.heartbeat: Callable[[float], None] = lifeline.heartbeat
        self.long_operation: Callable[[str], AbstractContextManager[None]] = lifeline.long_operation
        self._heartbeat_thread = self.background_heartbeats
        self.read_checkpoint: Callable[[str], CheckpointInfo] = read_in_subprocess
        self._db_path = db_path
        self._snap_path = snap_path
        self._lifeline = lifeline
        self._logger = logger

    def open_store(self, lessor: Lessor, header_fields: HeaderFields) -> Store:
        with self._lifeline.long_operation("opening the database"):
            installed = self._install_snapshot()
            store = self._open_with_retries(lessor, header_fields)
            Files().sync(str(Path(self._db_path).parent))  # RocksDB does not fsync the parent directory
        index = store.cursor.index
        if installed is not None and index != installed:
            store.close()
            raise CannotOpen(f"{self._db_path}: the snapshot for index {installed} is at index {index}")
        return store

    def _open_with_retries(self, lessor: Lessor, header_fields: HeaderFields) -> Store:
        while True:
            try:
                return self._check_and_open(lessor, header_fields)
            except Stopped, OldPeer:
                raise
            except Exception as error:
                if not is_no_space(error):
                    raise CannotOpen(f"cannot open the database {self._db_path}: {error}") from error
                self._logger.error("cannot open the database, trying again", error=str(error))
            select.select([self._lifeline], [], [], RETRY_S)
            if self._lifeline.stop_requested():
                raise Stopped

    def _check_and_open(self, lessor: Lessor, header_fields: HeaderFields) -> Store:
        """Reads all that a start needs before opening for writing, which deletes files that the MANIFEST lacks."""
        if not database_exists(self._db_path):
            if not self._confirm_store(0, 0):
                raise Stopped
            return Store.open(self._db_path, lessor, header_fields)
        with self._linked_files() as links:
            database = Database(self._db_path, read_only=True, links=links)
            return self._verify_and_make_writable(database, lessor, header_fields)

    def _verify_and_make_writable(self, database: Database, lessor: Lessor, header_fields: HeaderFields) -> Store:
        try:
            database.files.check_blob_files()
            store = Store(database, lessor, header_fields)
            database.verify(end=rows.CURRENT)
            database.verify(rows.CURRENT_END, rows.HISTORY)
            database.verify(rows.HISTORY_END, rows.VERSIONS)
            database.verify(rows.VERSIONS_END)
            self._check_peers(Membership(database.scan_table(TABLE)))
            if not self._confirm_store(store.cursor.index, store.cursor.term):
                raise Stopped
            Path(self._db_path, PROBE_NAME).unlink(missing_ok=True)
            database.make_writable()
        except BaseException:
            database.close()
            raise
        return store

    @contextmanager
    def _linked_files(self) -> Iterator[str]:
        """`links` for Database, in the generation's directory; none if the disk has no space for them."""
        with ExitStack() as stack:
            try:
                links = stack.enter_context(TemporaryDirectory(dir=self._run_dir))
                link_files(self._db_path, links)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                    raise
                links = ""
            yield links

    def _install_snapshot(self) -> int | None:
        files = Files()
        try:
            remove_outgoing(self._snap_path, files)
            installed = install_snapshot(self._db_path, self._snap_path, files)
        except OSError as error:
            raise CannotOpen(f"cannot install a snapshot: {error}") from error
        if installed is not None:
            self._logger.info("installed a snapshot from the leader", snapshot_index=installed)
        return installed

    def free_bytes(self) -> int:
        disk = os.statvfs(self._db_path)
        return disk.f_bavail * disk.f_frsize

    def files_on_disk(self, directory: str) -> list[str]:
        try:
            is_same_disk = Path(directory).stat().st_dev == Path(self._db_path).stat().st_dev
            return [file.name for file in Path(directory).iterdir()] if is_same_disk else []
        except OSError:  # The raft process reports a fault of its own directory.
            return []

    def probe_disk(self, size_bytes: int) -> None:
        path = Path(self._db_path, PROBE_NAME)
        block = os.urandom(MIB)  # a compressing file system would not count zeros
        try:
            with path.open("wb") as file:
                for _ in range(0, size_bytes, MIB):
                    file.write(block)
                file.flush()
                os.fdatasync(file.fileno())
        finally:
            path.unlink(missing_ok=True)

    def request_restart(self, reason: str) -> None:
        self._lifeline.request_restart(reason)

    def run_in_thread(self, name: str, work: Callable[[], None]) -> Job:
        thread = threading.Thread(target=work, name=name, daemon=True)
        thread.start()
        return thread

    def close(self) -> None:
        self._heartbeat_thread.close()
