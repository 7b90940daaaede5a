"""Feeds Raft log entries to the state machine in time slices, and accounts for them until the store commits."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.links.frames import Frame

MAX_TURN_ROWS: Final = 2000
"""A turn also ends at this much work for the commit, which can take longer than the execution."""


class EntryExecutor:
    def __init__(self, machine: StateMachine, timer: ApplyTimer, now: Callable[[], float]) -> None:
        self._machine = machine
        self._timer = timer
        self._now = now
        self._queue: deque[Frame] = deque()
        self._loaded: Frame | None = None
        self._executed: dict[int, int] = {}
        self.executed_bytes = 0
        self.added_frames = self.finished_frames = 0

    def add(self, frame: Frame) -> None:
        self.added_frames += 1
        self._queue.append(frame)

    @property
    def has_work(self) -> bool:
        return bool(self._queue) or self._loaded is not None

    def run(self, now: float, deadline: float, respond: Callable[[], bool]) -> bool:
        """Executes until that time, and at least one slice. Returns the result of `respond`, which is called once,
        before the metrics of the last slice are updated."""
        machine = self._machine
        queue = self._queue
        while True:
            requests = machine.executed_requests
            frame = self._loaded
            if frame is None:
                frame = self._loaded = queue.popleft()
                machine.load_frame(frame.data)
            is_done = machine.step()
            before, now = now, self._now()
            is_last = now >= deadline or (is_done and not queue)
            result = is_last and respond()
            if is_done:
                self._loaded = None
                self.finished_frames += 1
                size_bytes = frame.end - frame.start
                self.executed_bytes += size_bytes
                self._executed[frame.kind] = self._executed.get(frame.kind, 0) + size_bytes
            self._timer.observe_slice(now - before, machine.executed_requests - requests, machine.failures_by_op)
            machine.failures_by_op.clear()
            if is_last:
                return result

    def run_parked_requests(self, keyspace: KeyspaceMachine, deadline: float) -> None:
        """Continues the keyspace's queue for one step or more: until that time, or the end of a long request, so that
        reads get in before the next."""
        machine = self._machine
        started, requests, queue = self._now(), machine.executed_requests, machine.parking.queues[keyspace]
        while True:
            had_begun = queue.has_begun
            machine.step_parked_requests(keyspace)
            if (now := self._now()) >= deadline or keyspace.queue is None or (had_begun and not queue.has_begun):
                break
            if keyspace.store.mvcc.uncommitted_rows >= MAX_TURN_ROWS:
                break
        self._timer.observe_slice(now - started, machine.executed_requests - requests, machine.failures_by_op)
        machine.failures_by_op.clear()

    def take_executed(self) -> dict[int, int]:
        executed, self._executed = self._executed, {}
        self.executed_bytes = 0
        return executed
