"""The work that the apply process cannot do on arrival, by keyspace: parked writes, and long or waiting reads.

Keyspaces take turns in the order of `TimeShares`. Within one, writes and reads share its time equally, except that
nothing reads the keyspace while a write is in progress.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final, Protocol

from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine

Task = Iterator[bool]
"""Yields after each slice: True if it can continue immediately, False if it waits for a thread or its front."""

READ_TURN_S: Final = 0.001
WRITE_TURN_S: Final = 0.002
"""A request that arrives meanwhile has to wait."""

PAUSE_FACTOR: Final = 3
MAX_PAUSE_S: Final = 0.03
GRACE_S: Final = 0.05
"""In a cluster with named keyspaces, work that has lasted GRACE_S pauses for a multiple of the time that the process
has waited for a CPU. On a saturated machine it would otherwise delay the neighbours' requests in every process."""

MAX_TASKS: Final = 64
"""Concurrent long reads, which hold a database view. A keyspace may always have one."""

MAX_BLOCKED: Final = 1000
"""A keyspace's long reads that wait for credit or a thread. Further ones are not started."""


class Writes(Protocol):
    """See `WritePipeline`."""

    def execute_parked(self, keyspace: KeyspaceMachine, deadline: float) -> None: ...

    def commit(self, now: float) -> None: ...


class _Reads:
    """One keyspace's reads."""

    __slots__ = ("credit_s", "queued", "running", "senders", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[tuple[int, Task]] = deque()
        """Reads that have not begun, each with the number of the last parked request that it must see."""
        self.queued: deque[Task] = deque()
        self.running: deque[Task] = deque()
        self.senders: deque[Task] = deque()
        self.credit_s = 0.0
        """How much longer the keyspace has written than read."""

    def __len__(self) -> int:
        return len(self.waiting) + len(self.queued) + len(self.running) + len(self.senders)


class Backlog:
    def __init__(self, machine: StateMachine, now: Callable[[], float]) -> None:
        self._parking = machine.parking
        self._shares = machine.shares
        self._now = now
        self.reads: dict[KeyspaceMachine, _Reads] = {}
        self.busy: list[KeyspaceMachine] = []
        """After `run`: the keyspaces that could continue immediately, unless they pause."""
        self._busy_since: dict[KeyspaceMachine, float] = {}
        self._resume_at = self._waited_s = 0.0

    @property
    def running_reads(self) -> int:
        return sum(len(reads.running) for reads in self.reads.values())

    def count(self, keyspace: KeyspaceMachine) -> int:
        return len(self.reads.get(keyspace, ()))

    def add_waiting(self, keyspace: KeyspaceMachine, task: Task) -> None:
        """A read that takes one slice, after the keyspace's parked requests."""
        self._reads_of(keyspace).waiting.append((self._parking.last_number, task))

    def add_long(self, keyspace: KeyspaceMachine, task: Task) -> None:
        self._reads_of(keyspace).queued.append(task)

    def add_sender(self, keyspace: KeyspaceMachine, task: Task) -> None:
        """A task that does not read the keyspace, so that it continues during a write."""
        self._reads_of(keyspace).senders.append(task)

    def _reads_of(self, keyspace: KeyspaceMachine) -> _Reads:
        reads = self.reads.get(keyspace)
        if reads is None:
            reads = self.reads[keyspace] = _Reads()
        return reads

    def pace(self, waited_s: float) -> None:
        """Call it after `run`, with the total time that the process has waited for a CPU."""
        now = self._now()
        if now >= self._resume_at:
            pause_s = PAUSE_FACTOR * (waited_s - self._waited_s) if self._busy_since else 0.0
            self._resume_at = now + min(MAX_PAUSE_S, pause_s)
        self._waited_s = waited_s
        self._busy_since = {keyspace: self._busy_since.get(keyspace, now) for keyspace in self.busy}

    def due_at(self, now: float) -> float:
        return min((self._resume_at if self._is_paused(keyspace, now) else now for keyspace in self.busy), default=inf)

    def _is_paused(self, keyspace: KeyspaceMachine, now: float) -> bool:
        return now < self._resume_at and now - self._busy_since.get(keyspace, now) > GRACE_S

    def run(self, writes: Writes, read_turn_s: float = READ_TURN_S) -> None:
        """Gives a turn to the first keyspace, and to the next only if that one runs out of work."""
        self.busy = []
        order = self._shares.in_turn_order(self._parking.queues | self.reads)
        started = now = self._now()
        for position, keyspace in enumerate(order):
            if self._is_paused(keyspace, now):
                self.busy.append(keyspace)
                continue
            reads = self.reads.get(keyspace)
            queue = keyspace.queue
            has_more = False
            if reads is not None:
                may_read = queue is None or (reads.credit_s > 0 and not queue.has_begun)
                if may_read and (reads.queued or reads.waiting):
                    writes.commit(now)  # hashes see only what is committed
                    now = self._now()
                has_more = self._read(keyspace, reads, now + read_turn_s, may_read=may_read)
                before, now = now, self._now()
                self._shares.charge(keyspace, now - before)
                reads.credit_s = reads.credit_s - (now - before) if queue is not None else 0.0
                if not reads:
                    del self.reads[keyspace]
            if queue is not None and not (has_more and reads is not None and reads.credit_s > 0):
                was_writing = queue.has_begun
                writes.execute_parked(keyspace, now + WRITE_TURN_S)
                before, now = now, self._now()
                if reads is not None:
                    reads.credit_s = (reads.credit_s if has_more or was_writing else 0.0) + now - before
                has_more = keyspace.queue is not None or bool(reads)
            if has_more or now - started >= read_turn_s:
                self.busy += order[position + (not has_more) :]
                return

    def _read(self, keyspace: KeyspaceMachine, reads: _Reads, deadline: float, *, may_read: bool) -> bool:
        """Runs slices until the deadline, and at least one; returns whether more could run."""
        executed = inf if keyspace.queue is None else keyspace.queue.requests[0].number - 1
        senders, waiting, queued, running = reads.senders, reads.waiting, reads.queued, reads.running
        blocked_senders: list[Task] = []
        blocked: list[Task] = []
        spare_tasks = MAX_TASKS - self.running_reads + len(running)
        is_waiting_blocked = is_over = False
        while True:
            may_begin = may_read and bool(waiting) and waiting[0][0] <= executed and not is_waiting_blocked
            may_start = may_read and bool(queued) and len(blocked) < MAX_BLOCKED
            has_more = bool(senders or may_begin or may_start or (may_read and running))
            if not has_more or is_over:
                break
            if senders:
                _step(senders, blocked_senders)
            if may_begin:
                is_waiting_blocked = self._serve_waiting(waiting, executed, deadline)
            if may_start and len(running) < max(1, spare_tasks):
                running.append(queued.popleft())
            if may_read and running:
                _step(running, blocked)
            is_over = self._now() >= deadline
        senders.extend(blocked_senders)
        running.extend(blocked)
        return has_more

    def _serve_waiting(self, waiting: deque[tuple[int, Task]], executed: float, deadline: float) -> bool:
        """Returns whether the first one waits for its front."""
        while waiting and waiting[0][0] <= executed:
            if next(waiting[0][1], None) is not None:
                return True
            waiting.popleft()
            if self._now() >= deadline:
                break
        return False

    def close(self) -> None:
        """Releases all database views. Pending reads get no response."""
        self.reads.clear()


def _step(tasks: deque[Task], blocked: list[Task]) -> None:
    task = tasks.popleft()
    can_continue = next(task, None)
    if can_continue:
        tasks.append(task)
    elif can_continue is not None:
        blocked.append(task)
