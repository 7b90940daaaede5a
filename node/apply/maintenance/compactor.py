"""Paces MVCC compaction in the apply process: short slices with pauses, so that requests are not delayed (C6)."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import Keyspaces, NamedKeyspace
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.errors import ReadFailed, is_corruption, is_database_error
from kvorum.node.apply.outbox import Outbox

MAX_ROWS: Final = 100
"""Rows per slice: 1 to 2 ms at about 12 us each."""

SLOW_SLICE_S: Final = 0.004
"""A slower slice (1 MiB values, a slow disk) halves the size of the next."""

RETRY_S: Final = 1.0


@dataclass(eq=False)
class Compactor:
    """Paces one keyspace's compaction; also holds the replies that wait for it to finish.

    It pauses for a total of `sleep_interval_s` per `batch_limit` rows.
    """

    compaction: Compaction
    outbox: Outbox
    metrics: ApplyMetrics
    now: Callable[[], float]
    logger: Logger
    batch_limit: int
    sleep_interval_s: float

    def __post_init__(self) -> None:
        self._max_rows = self._rows = min(self.batch_limit, MAX_ROWS)
        self._waiters: deque[tuple[int, int, int, bytes]] = deque()
        self._started_at: float | None = None  # start of the current compaction
        self._next_at = 0.0
        self._damage: ReadFailed | None = None

    @property
    def due_at(self) -> float | None:
        return None if self.compaction.is_idle or self._damage else self._next_at

    def add_waiter(self, origin: int, sequence: int, reply: bytes) -> None:
        """Sends `reply` when the current compaction finishes."""
        self._waiters.append((self.compaction.compacted_revision, origin, sequence, reply))

    def run_slice(self) -> None:
        """A slice of the compaction in progress, if it is time.

        Damage in the history suspends compaction, so that the live keys stay readable. Raises the database's error if
        damage blocks writes.
        """
        if self._damage is not None:
            self._fail_waiters(self._damage)
            return
        compaction = self.compaction
        started = self.now()
        if compaction.is_idle or started < self._next_at:
            return
        if self._started_at is None:
            self._started_at = started
        rows = self._rows
        finished_before = compaction.finished_revision
        try:
            compaction.step(rows)
        except Exception as error:
            if isinstance(error, ReadFailed) and is_corruption(error):
                self._damage = error
                self._fail_waiters(error)
                return
            if not is_database_error(error) or is_corruption(error):
                raise
            self.logger.error("cannot compact the database, trying again", error=str(error))
            self._next_at = started + RETRY_S
            return
        finished_at = self.now()
        took_s = finished_at - started
        self.metrics.compaction_slice_ms.observe(took_s * 1000)
        self._next_at = finished_at + self.sleep_interval_s * rows / self.batch_limit
        self._rows = max(1, rows // 2) if took_s > SLOW_SLICE_S else min(self._max_rows, rows * 2)
        if compaction.finished_revision != finished_before:
            self.metrics.on_compacted(finished_at - self._started_at)
            self._started_at = None if compaction.is_idle else finished_at
            self.logger.info("finished scheduled compaction", compact_revision=compaction.finished_revision)
            while self._waiters and self._waiters[0][0] <= compaction.finished_revision:
                _, front, sequence, reply = self._waiters.popleft()
                self.outbox.reply(front, sequence, reply)

    def abandon(self) -> None:
        """The keyspace is deleted, which completes its compactions."""
        for _, front, sequence, reply in self._waiters:
            self.outbox.reply(front, sequence, reply)

    def _fail_waiters(self, error: ReadFailed) -> None:
        while self._waiters:
            _, front, sequence, _ = self._waiters.popleft()
            self.outbox.fail(front, sequence, *error.status)


@dataclass(eq=False)
class Compactions(BackgroundJob):
    """The default keyspace compacts at its own pace. The named ones take turns and share another."""

    keyspaces: Keyspaces
    new_compactor: Callable[[Compaction], Compactor]
    now: Callable[[], float]

    def __post_init__(self) -> None:
        self.default = self.new_compactor(self.keyspaces.default.store.compaction)
        self._queue: dict[KeyspaceMachine, Compactor] = {}
        self._next_at = 0.0

    def start(self, keyspace: KeyspaceMachine) -> bool:
        """Returns whether the keyspace had no compactor yet."""
        is_new = keyspace is not self.keyspaces.default and keyspace not in self._queue
        if is_new:
            self._queue[keyspace] = self.new_compactor(keyspace.store.compaction)
        return is_new

    def add_waiter(self, keyspace: KeyspaceMachine, origin: int, sequence: int, reply: bytes) -> None:
        self.start(keyspace)
        self._queue.get(keyspace, self.default).add_waiter(origin, sequence, reply)

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        if keyspace in self._queue:
            self._queue.pop(keyspace).abandon()

    def due_at(self, now: float) -> float:
        named_at = self._next_at if self._queue else inf
        return named_at if (default_at := self.default.due_at) is None else min(default_at, named_at)

    def run_slice(self) -> None:
        self.default.run_slice()
        if self._queue and self.now() >= self._next_at:
            keyspace = next(iter(self._queue))
            compactor = self._queue.pop(keyspace)
            compactor.run_slice()
            if (due_at := compactor.due_at) is not None:
                self._queue[keyspace] = compactor
                self._next_at = due_at
            self.keyspaces.reclaims += keyspace.store.compaction.is_idle
