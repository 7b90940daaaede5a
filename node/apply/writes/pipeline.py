"""The write pipeline: execute entries in memory, respond, and commit to the store later.

The WAL makes a write durable and reads see the uncommitted batch, so no client waits for the commit. One commit for
many entries is much cheaper than one for each.

    IDLE or COMMIT_DEFERRED       -- execute ------->  COMMIT_DEFERRED
    IDLE or COMMIT_DEFERRED       -- speculate ----->  AWAITING_WAL_SYNC  -- resume -->  COMMIT_DEFERRED
    COMMIT_DEFERRED or DISK_FULL  -- commit -------->  IDLE
    COMMIT_DEFERRED or DISK_FULL  -- commit fails -->  DISK_FULL
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Final

from kvorum.node.apply.host.host import Host
from kvorum.node.apply.machine.context import Replies
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc.errors import is_database_error
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.apply.writes.execution import EntryExecutor
from kvorum.node.apply.writes.speculative import Speculation, entry_index_of, is_report_for
from kvorum.node.links.frames import DEFERRED_REPLIES, SYNCED, Frame, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.shared_indexes import SharedIndexes

TIME_BUDGET_S: Final = 0.004
"""Entries are executed for this long before other work runs."""

DEFER_S: Final = 0.05
DEFER_BYTES: Final = 256 << 10
DEFER_ROWS: Final = 400
"""The commit is due after this time, or this many logged bytes or rows: it should take about a millisecond."""

RETRY_S: Final = 1.0

FINISH_PARKED_S: Final = 3.0
"""At shutdown, parked requests get this long, so that an earlier release can open the store."""

_ENTRIES: Final = int(Kind.ENTRIES)


class PipelineState(Enum):
    IDLE = auto()
    """All are in the store."""
    COMMIT_DEFERRED = auto()
    """Some are only in the WAL and in memory."""
    AWAITING_WAL_SYNC = auto()
    """The last one may not be in the WAL yet: nothing may be read, sent or committed."""
    DISK_FULL = auto()
    """The store rejects writes, for this or another reason. Reads continue; no further entry is executed."""


IDLE: Final = PipelineState.IDLE
COMMIT_DEFERRED: Final = PipelineState.COMMIT_DEFERRED
AWAITING_WAL_SYNC: Final = PipelineState.AWAITING_WAL_SYNC
DISK_FULL: Final = PipelineState.DISK_FULL


class WritePipeline:
    """The pipeline for raft's entry frames. No other code clears `ExecutionContext.replies`."""

    def __init__(
        self,
        machine: StateMachine,
        timer: ApplyTimer,
        links: Streams,
        indexes: SharedIndexes,
        host: Host,
        *,
        respond: Callable[[Replies], None],
        has_commit_waiters: Callable[[], bool],
        on_commit: Callable[[int, float], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        """`has_commit_waiters` returns whether anything besides its client waits for the executed entry. `on_commit`
        receives the logged bytes and the duration of a commit; `on_error` the database's error, which it may raise."""
        self.state = IDLE
        self.commit_at = inf
        self.has_entries = False
        self._machine = machine
        self._links = links
        self._now = host.now
        self._background_heartbeats = host.background_heartbeats
        self._respond = respond
        self._has_commit_waiters = has_commit_waiters
        self._on_commit = on_commit
        self._on_error = on_error
        self._executor = EntryExecutor(machine, timer, host.now)
        self._speculation = Speculation(indexes, self._query_sync)
        self._unsynced: Frame | None = None  # an entry that is executed once the WAL holds it

    @property
    def due_at(self) -> float:
        if self.state is AWAITING_WAL_SYNC:
            return inf if self._speculation.has_queried else self.commit_at
        return 0.0 if self.has_entries and self.state is not DISK_FULL else self.commit_at

    def on_frame(self, frame: Frame) -> None:
        """Queues entries, or takes raft's report of a sync. Later entries imply that earlier ones are synced."""
        kind = frame.kind
        unsynced = self._unsynced
        if unsynced is not None and (
            kind in (Kind.ENTRIES, Kind.SPECULATIVE_ENTRIES)
            or (kind == Kind.SYNCED and is_report_for(frame, entry_index_of(unsynced)))
        ):
            self._unsynced = None
            self._executor.add(unsynced)
            self.has_entries = True
        if kind == _ENTRIES:
            self._executor.add(frame)
            self.has_entries = True
        elif kind == Kind.SPECULATIVE_ENTRIES:
            self._unsynced = frame
            self._query_sync(entry_index_of(frame))
        else:
            assert kind in (Kind.SYNCED, Kind.SYNCED_AND_REPLIED), f"apply got a frame of kind {kind}"

    def execute(self, now: float) -> None:
        if self.state is not DISK_FULL:
            self._execute_slices(now, self._send_replies)

    def execute_parked_requests(self, keyspace: KeyspaceMachine, deadline: float) -> None:
        """Continues the keyspace's queue, and responds. Also while the disk is full, because reads wait for it."""
        assert self.state is not AWAITING_WAL_SYNC
        with self._background_heartbeats:
            self._executor.run_parked_requests(keyspace, deadline)
        self._send_replies()
        if self.state is not DISK_FULL:
            self._schedule_commit(self._now())

    def catch_up_check(self, keyspace: KeyspaceMachine | None) -> Callable[[], bool]:
        """Returns a function that reports whether the entries received until now are applied, in one keyspace or in
        all. A full disk ends the wait for entries, because none is executed then."""
        parking, executor, frames = self._machine.parking, self._executor, self._executor.added_frames
        last_parked: int | None = None

        def is_applied() -> bool:
            nonlocal last_parked
            if last_parked is None and (executor.finished_frames >= frames or self.state is DISK_FULL):
                last_parked = parking.last_number
            return last_parked is not None and parking.has_executed(last_parked, keyspace)

        return is_applied

    def speculate(self, frame: Frame, now: float) -> bool:
        """Executes the entry of a SPECULATIVE_ENTRIES frame before it is synced. Returns False if that is not possible
        now; then pass the frame to `on_frame`."""
        if self.has_entries or now >= self.commit_at or self._unsynced is not None or self.state is DISK_FULL:
            return False
        self._executor.add(frame)
        forwarded = self._execute_slices(now, self._send_or_forward_replies)
        index = entry_index_of(frame)
        if self._speculation.has_replied(index):
            self._machine.context.replies = {}
        else:
            self.state = AWAITING_WAL_SYNC
            self._speculation.begin(index, forwarded=forwarded)
        return True

    def resume(self, arrivals: Arrivals, now: float) -> Arrivals | None:
        """In AWAITING_WAL_SYNC: None while the state lasts, then everything that has arrived during it."""
        held = self._speculation.hold_until_synced(arrivals, is_commit_due=now >= self.commit_at)
        if held is not None:
            self.state = COMMIT_DEFERRED
            if self._speculation.raft_responded:
                self._machine.context.replies = {}
            else:
                self._send_replies()
        return held

    def commit(self, now: float) -> None:
        """Writes what was executed to the store, unless a retry is not due yet, and returns raft its credit."""
        assert self.state is not AWAITING_WAL_SYNC, "the store must not get ahead of the WAL"
        if self.state is IDLE or (self.state is DISK_FULL and now < self.commit_at):
            return
        machine = self._machine
        rows = machine.keyspaces.uncommitted_rows() if machine.keyspaces.named else {}
        started = self._now()
        if self._commit_to_store():
            took_s = self._now() - started
            all_rows = sum(rows.values())
            for keyspace, count in rows.items():
                machine.shares.charge(keyspace, took_s * count / (all_rows or 1))
            executed = self._executor.take_executed()
            for kind, size_bytes in executed.items():
                self._links.consume(Process.RAFT, kind, size_bytes)
            self._on_commit(sum(executed.values()), took_s)

    def close(self) -> None:
        """Commits, unless the WAL may lack an executed entry."""
        machine = self._machine
        if self.state is not AWAITING_WAL_SYNC or self._speculation.is_synced:
            if machine.parking.queues and self.state is not DISK_FULL:
                machine.finish_parked_requests(self._now() + FINISH_PARKED_S)
                self.state = COMMIT_DEFERRED
            if self.state is not IDLE:
                self._commit_to_store()
        machine.parking.close()

    def _execute_slices(self, now: float, respond: Callable[[], bool]) -> bool:
        executor = self._executor
        with self._background_heartbeats:
            forwarded = executor.run(now, now + TIME_BUDGET_S, respond)
        self.has_entries = executor.has_work
        self._schedule_commit(now)
        return forwarded

    def _schedule_commit(self, now: float) -> None:
        if self.state is IDLE:
            self.state = COMMIT_DEFERRED
            self.commit_at = now + DEFER_S
        machine = self._machine
        rows = (
            sum(machine.keyspaces.uncommitted_rows().values())
            if machine.keyspaces.named
            else machine.default.store.mvcc.uncommitted_rows
        )
        if (
            self.has_entries
            or self._executor.executed_bytes >= DEFER_BYTES
            or rows + len(machine.parking.unstored) >= DEFER_ROWS
        ):
            self.commit_at = now

    def _commit_to_store(self) -> bool:
        try:
            with self._background_heartbeats:
                self._machine.commit()
        except Exception as error:
            if not is_database_error(error):
                raise
            self.state = DISK_FULL
            self.commit_at = self._now() + RETRY_S
            self._on_error(error)
            return False
        self.state = IDLE
        self.commit_at = inf
        return True

    def _send_replies(self) -> bool:
        replies = self._machine.context.replies
        if replies:
            self._machine.context.replies = {}
            self._respond(replies)
        return False

    def _send_or_forward_replies(self) -> bool:
        """Returns whether raft got the responses; it takes only those of a whole entry for one front."""
        machine = self._machine
        if machine.has_frame:
            return False
        if self._speculation.claim_replies(machine.dispatched_index):
            return self._send_replies()
        if len(machine.context.replies) != 1:
            return False
        ((front, replies),) = machine.context.replies.items()
        if front < Process.FRONT:
            return False
        payload = DEFERRED_REPLIES.pack(machine.dispatched_index, front, self._has_commit_waiters()) + b"".join(replies)
        self._links.send(Process.RAFT, Kind.DEFERRED_REPLIES, payload)
        return True

    def _query_sync(self, index: int) -> None:
        self._links.send(Process.RAFT, Kind.SYNC_QUERY, SYNCED.pack(index))
