"""Schedules the work that a member's apply process cannot do on arrival, so that no keyspace delays the others.

There are two kinds of such work. *Parked* requests are committed writes that wait in their keyspace's queue. *Tasks*
are generators that serve a read, or send a response, one short *slice* at a time. The event loop calls `run` in each
iteration that has such work, which gives the next keyspace a *turn* of one or two milliseconds for each kind.

Keyspaces take turns in the order of `WeightedScheduler`: the one that has used the least time for its weight goes
first. Within a keyspace, writes and reads share its time equally, except that nothing reads the keyspace while a write
is partly applied. This module rejects no request: above its limits, a read only waits. It discards tasks only in
`close`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from inspect import GEN_CLOSED, getgeneratorstate, isgenerator
from math import inf
from typing import Final, Protocol

from kvorum.base.telemetry.long_steps import MIN_CAUSE_S, long_steps
from kvorum.base.wire.admission.retry_order import RetryQueue
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine

Task = Iterator[bool]
"""A task yields after each slice: True if it can continue immediately, and False if it is *blocked*, which means that
it waits for a thread or for the front (the process that serves its client)."""

READ_TURN_S: Final = 0.001
WRITE_TURN_S: Final = 0.002
"""The length of a keyspace's turn for reads and for writes. A request that arrives meanwhile has to wait."""

PAUSE_FACTOR: Final = 3
MAX_PAUSE_S: Final = 0.03
GRACE_S: Final = 0.05
"""In a cluster with named keyspaces, work that has lasted GRACE_S pauses for a multiple of the time that the process
has waited for a CPU. On a saturated machine it would otherwise delay the neighbours' requests in every process."""

MAX_TASKS: Final = 64
"""The limit on running long reads, each of which holds a database view. A keyspace may always have one."""

MAX_BLOCKED: Final = 1000
"""While this many of a keyspace's long reads are blocked, no further one is started."""


class Writes(Protocol):
    """The methods of `WritePipeline` with which a turn executes parked requests and commits the store."""

    def execute_parked_requests(self, keyspace: KeyspaceMachine, deadline: float) -> None: ...

    def commit(self, now: float) -> None: ...


class _Reads:
    """One keyspace's tasks. Between slices, each is in exactly one of the four queues."""

    __slots__ = ("credit_s", "queued", "running", "senders", "waiting")

    def __init__(self) -> None:
        self.waiting: deque[tuple[int, Task]] = deque()
        """The short reads, each with the number of the last parked request that must be executed before it."""
        self.queued: RetryQueue[Task] = RetryQueue()
        """The long reads that have not started."""
        self.running: deque[Task] = deque()
        """The long reads that have started. They get slices in rotation."""
        self.senders: deque[Task] = deque()
        """The tasks that do not read the keyspace, and therefore continue during a write."""
        self.credit_s = 0.0
        """How much longer the keyspace has written than read. While it has parked requests, reads need a positive
        credit."""

    def __len__(self) -> int:
        return len(self.waiting) + len(self.queued) + len(self.running) + len(self.senders)


class DeferredWork:
    """The tasks of all keyspaces, and the scheduler for them and for parked requests.

    A keyspace is in one of these states:

    - Idle: it has no parked request, and no entry in `reads`.
    - Busy (in `busy`): it may have work that can continue immediately.
    - Paused: it has been busy for GRACE_S on a saturated machine, and gets no turn before `_resume_at`.
    - Blocked: all of its tasks wait for a thread or a front. The event loop polls them.

    Invariants: a short read runs only after the requests that were parked before it, and only senders run while a
    parked request is partly applied.
    """

    def __init__(self, machine: StateMachine, now: Callable[[], float]) -> None:
        self._parking = machine.parking
        self._shares = machine.shares
        self._now = now
        self.reads: dict[KeyspaceMachine, _Reads] = {}
        self.busy: list[KeyspaceMachine] = []
        """The keyspaces that could continue immediately after the last `run`, unless they are paused."""
        self._busy_since: dict[KeyspaceMachine, float] = {}
        self._resume_at = self._waited_s = 0.0

    @property
    def running_reads(self) -> int:
        return sum(len(reads.running) for reads in self.reads.values())

    def count(self, keyspace: KeyspaceMachine) -> int:
        """Returns the number of the keyspace's tasks."""
        return len(self.reads.get(keyspace, ()))

    def add_waiting(self, keyspace: KeyspaceMachine, task: Task) -> None:
        """Queues a read that takes one slice, to run after the requests that the keyspace has parked so far."""
        self._reads_of(keyspace).waiting.append((self._parking.last_number, task))

    def add_long(self, keyspace: KeyspaceMachine, task: Task) -> None:
        """Queues a read that takes many slices."""
        self._reads_of(keyspace).queued.append(task)

    def add_sender(self, keyspace: KeyspaceMachine, task: Task) -> None:
        """Queues a task that does not read the keyspace, so that it continues during a write."""
        self._reads_of(keyspace).senders.append(task)

    def _reads_of(self, keyspace: KeyspaceMachine) -> _Reads:
        reads = self.reads.get(keyspace)
        if reads is None:
            reads = self.reads[keyspace] = _Reads()
        return reads

    def pace(self, waited_s: float) -> None:
        """Sets the next pause. Call it after `run`, with the total time that the process has waited for a CPU."""
        now = self._now()
        if now >= self._resume_at:
            pause_s = PAUSE_FACTOR * (waited_s - self._waited_s) if self._busy_since else 0.0
            self._resume_at = now + min(MAX_PAUSE_S, pause_s)
        self._waited_s = waited_s
        self._busy_since = {keyspace: self._busy_since.get(keyspace, now) for keyspace in self.busy}

    def due_at(self, now: float) -> float:
        """Returns the time at which `run` should be called again, or infinity if no keyspace is busy."""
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
                if now - before > MIN_CAUSE_S:
                    long_steps.attribute(request="long read")
                self._shares.charge(keyspace, now - before)
                reads.credit_s = reads.credit_s - (now - before) if queue is not None else 0.0
                if not reads:
                    del self.reads[keyspace]
            if queue is not None and not (has_more and reads is not None and reads.credit_s > 0):
                was_writing = queue.has_begun
                writes.execute_parked_requests(keyspace, now + WRITE_TURN_S)
                before, now = now, self._now()
                if reads is not None:
                    reads.credit_s = (reads.credit_s if has_more or was_writing else 0.0) + now - before
                has_more = keyspace.queue is not None or bool(reads)
            if has_more or now - started >= read_turn_s:
                self.busy += order[position:] if has_more else order[position + 1 :]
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
                _start_next(queued, running)
            if may_read and running:
                _step(running, blocked)
            is_over = self._now() >= deadline
        senders.extend(blocked_senders)
        running.extend(blocked)
        return has_more

    def _serve_waiting(self, waiting: deque[tuple[int, Task]], executed: float, deadline: float) -> bool:
        """Serves the short reads that are ready, in order. Returns whether the next one is blocked by its front."""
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


def _start_next(queued: RetryQueue[Task], running: deque[Task]) -> None:
    while queued and _is_cancelled(queued[0]):
        queued.drop_oldest()
    if queued:
        running.append(queued.take())


def _is_cancelled(task: Task) -> bool:
    return isgenerator(task) and getgeneratorstate(task) == GEN_CLOSED


def _step(tasks: deque[Task], blocked: list[Task]) -> None:
    """Runs one slice of the first task, and then requeues it, moves it to `blocked`, or drops it if it has finished."""
    task = tasks.popleft()
    can_continue = next(task, None)
    if can_continue:
        tasks.append(task)
    elif can_continue is not None:
        blocked.append(task)
