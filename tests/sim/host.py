"""The environment of apply in a simulated member: its store, threads and files."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any, Protocol
from unittest.mock import patch

from kvorum.base.runtime.memory import UNLIMITED, shares
from kvorum.node.apply.host.checkpoint_info import CheckpointInfo
from kvorum.node.apply.host.host import Job
from kvorum.node.apply.host.snapshot_install import install_snapshot, remove_outgoing
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.mvcc.database import ANY_SKIPS, Cursor, Database
from kvorum.node.apply.mvcc.message import HeaderFields
from kvorum.node.apply.mvcc.state import Event as StoreEvent
from kvorum.node.apply.mvcc.steps import Reply
from kvorum.node.apply.mvcc.store import NamedStore, Store
from kvorum.node.apply.mvcc.txn import WriteTxn
from kvorum.node.apply.snapshots.etcd_export import write_store
from kvorum.node.apply.snapshots.thread_export import DatabaseView
from kvorum.node.links.events import Oversized
from kvorum.node.membership import TABLE, Membership
from tests.sim.clock import Scheduler
from tests.sim.database import SimulatedDatabase
from tests.sim.directories import Directories
from tests.sim.worker import Crash, Worker

SLOW_KEY = b"slow"
"""Deleting this key takes `Settings.slow_delete_s`: it stands for thousands of keys."""


class LiveGeneration(Protocol):
    """A member's generation."""

    alive: bool
    member: Any
    world: Any
    scheduler: Scheduler

    def on_crash(self) -> None:
        """The member has crashed in a disk operation."""


class _Observed(Store):
    """A store that reports its revisions."""

    report: Callable[[int, list[StoreEvent]], None]
    keyspace_id = 0
    _unreported: tuple[StoreEvent, ...] = ()

    def _step(self, txn: WriteTxn, steps: Any) -> list[bytes] | None:
        pieces = super()._step(txn, steps)
        if pieces is not None and (not txn.has_events or txn.oversized is not None):
            with patch.object(shares, "events", UNLIMITED):
                self._unreported += tuple(self.history(txn.main, max_rows=1, max_bytes=1)[0])
        return pieces

    def report_revisions(self) -> None:
        if self._unreported or self._events:
            from_history, self._unreported = self._unreported, ()
            whole = [event for event in self._events if not isinstance(event[1], Oversized)]
            self.report(self.keyspace_id, sorted([*from_history, *whole]))

    def take_events(self) -> list[StoreEvent]:
        self.report_revisions()
        return super().take_events()


class _ObservedStore(_Observed):
    """Also reports a commit during which the member crashes: it may be on disk."""

    simulate_slow_request: Callable[[], None]
    report_v2: Callable[[], None] | None = None

    def begin_delete_range(self, request: bytes, *options: Any) -> Reply:
        if SLOW_KEY in request:
            self.simulate_slow_request()
        return super().begin_delete_range(request, *options)

    def commit(self, cursor: Cursor) -> None:
        try:
            super().commit(cursor)
        finally:
            self.report_revisions()
            if self.report_v2 is not None:
                self.report_v2()


class ObservedNamedStore(_Observed, NamedStore):
    def __init__(self, root: _ObservedStore, keyspace_id: int, *options: Any) -> None:
        super().__init__(root, keyspace_id, *options)
        self.report, self.keyspace_id = root.report, keyspace_id

    def before_commit(self) -> None:
        self.report_revisions()
        super().before_commit()


class _Job:
    """Background work that completes after a simulated delay."""

    def __init__(
        self, generation: LiveGeneration, scheduler: Scheduler, work: Callable[[], None], duration_s: float
    ) -> None:
        self._work: Callable[[], None] | None = work
        self._generation = generation
        scheduler.call_after(duration_s, self._run)

    def _run(self) -> None:
        if self._generation.alive:
            try:
                self.join()
            except Crash:
                self._generation.on_crash()

    def is_alive(self) -> bool:
        return self._work is not None

    def join(self) -> None:
        work, self._work = self._work, None
        if work is not None:
            work()


class SimulatedHost:
    """`Host` of apply."""

    def __init__(self, generation: LiveGeneration, worker: Worker) -> None:
        self._generation = generation
        self._worker = worker
        self.now: Callable[[], float] = worker.now
        self.wall_ns: Callable[[], int] = lambda: int(generation.scheduler.now_s * 1e9)
        self.cpu_wait_s: Callable[[], float] = lambda: generation.scheduler.now_s / 4
        self.background_heartbeats: AbstractContextManager[None] = nullcontext()

    def heartbeat(self, now: float) -> None:
        pass

    def long_operation(self, name: str) -> AbstractContextManager[None]:
        return nullcontext()

    def open_store(self, lessor: Lessor, identity: HeaderFields) -> Store:
        member = self._generation.member
        config, databases = member.config, member.disk.databases
        remove_outgoing(config.snap_path, databases)
        installed = install_snapshot(config.db_path, config.snap_path, databases)
        database = SimulatedDatabase(databases.open(config.db_path), databases.put, member.disk)
        databases.sync(str(Path(config.db_path).parent))
        store = _ObservedStore(database, lessor, identity, cache_bytes=1 << 14)
        assert installed is None or store.cursor.index == installed
        store.report = partial(member.world.on_revisions, member.id)
        store.simulate_slow_request = self._simulate_slow_request
        return store

    def _simulate_slow_request(self) -> None:
        scheduler = self._generation.scheduler
        scheduler.elapsed_s += self._generation.world.settings.slow_delete_s * scheduler.random.uniform(0.9, 1.1)

    def files_on_disk(self, _directory: str) -> list[str]:
        return []

    def free_bytes(self) -> int:
        return 0 if self._generation.member.disk.is_full else 1 << 40

    def run_in_thread(self, name: str, work: Callable[[], None]) -> Job:
        scheduler = self._generation.scheduler
        return _Job(self._generation, scheduler, work, scheduler.random.uniform(0.001, 0.3))

    def read_checkpoint(self, path: str) -> CheckpointInfo:
        database = SimulatedDatabase(self._generation.member.disk.databases.open(path))
        cursor = database.position.cursor
        state = Membership(database.scan(TABLE, bytes((TABLE[0] + 1,)))).state()
        return CheckpointInfo(cursor.index, cursor.term, state.SerializeToString(deterministic=True))

    def close(self) -> None:
        pass


class SimulatedBackup:
    """`WriteTxn` of apply: a file for a client."""

    def __init__(self, files: Directories, source: str | Database, path: str, keyspace_id: str | int = 0) -> None:
        """`source` is the path of a checkpoint, or the open database."""
        self._keyspace_id = int(keyspace_id)
        self._files = files
        self._source = source
        self._path = path

    def result(self) -> bytes:
        file, source = BytesIO(), self._source
        database = (
            SimulatedDatabase(self._files.open(source))
            if isinstance(source, str)
            else DatabaseView(source.seeker(ANY_SKIPS))
        )
        write_store(file, database, self._keyspace_id)
        self._files.write(self._path, file.getvalue())
        return b""

    def kill(self) -> None:
        pass
