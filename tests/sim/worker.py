"""One process of a simulated member: each loop iteration takes simulated time, during which it receives nothing."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Protocol

from tests.sim.clock import MemberClock, Scheduler, SimulatedTimer

CLOCK_READ_S = 0.00002
"""The time that passes between two clock reads within an iteration."""


class Crash(BaseException):
    """The member dies here, in the middle of whatever it does."""


class Owner(Protocol):
    """The generation that a process belongs to."""

    alive: bool

    def on_crash(self) -> None:
        """A process of it died."""

    def on_failure(self, process: str, error: BaseException) -> None:
        """One of its processes raised an unexpected exception."""


class Worker:
    """The event loop of one process. `run_once` returns the seconds until it must run again if not woken (inf: never).

    `post` runs a callback in an iteration: input from outside the member, timers, completed disk writes.
    """

    def __init__(self, name: str, owner: Owner, scheduler: Scheduler, clock: MemberClock) -> None:
        self.name = name
        self.run_once: Callable[[], float] = lambda: inf
        self.iterate: Callable[[], None] = self._run
        """One whole iteration. An asyncio loop wraps it."""
        self._owner = owner
        self._scheduler = scheduler
        self._clock = clock
        self._posted: deque[Callable[[], None]] = deque()
        self._busy_until = 0.0
        self.suspended_until = 0.0
        self._timer: SimulatedTimer | None = None
        self._due_s = inf
        self._running = False

    @property
    def alive(self) -> bool:
        """Whether its generation lives."""
        return self._owner.alive

    def now(self) -> float:
        """The member's monotonic clock, which advances during an iteration. As the most frequent call of a run, it
        repeats the formula of `MemberClock`."""
        scheduler, clock = self._scheduler, self._clock
        if self._running:
            scheduler.elapsed_s += CLOCK_READ_S
        return clock.began_at + (scheduler.now_s + scheduler.elapsed_s) * clock.rate

    def wake(self) -> None:
        self._schedule_run_at(self._scheduler.now_s)

    def post(self, work: Callable[[], None]) -> None:
        """Runs `work` in the next iteration, unless the member dies first."""
        if self._owner.alive:
            self._posted.append(work)
            self._schedule_run_at(self._scheduler.now_s)

    def call_later(self, delay_s: float, work: Callable[[], None]) -> SimulatedTimer:
        """The delay is measured by the member's clock."""
        return self._clock.call_after(delay_s, lambda: self.post(work))

    def pause(self, seconds: float) -> None:
        """Suspends the process. Suspensions add up, so they can last long after the last fault was injected."""
        self.suspended_until = self._busy_until = max(self._busy_until, self._scheduler.now_s) + seconds
        if self._timer is not None:
            due_s = self._due_s
            self._timer.cancel()
            self._timer = None
            self._schedule_run_at(due_s)

    def _schedule_run_at(self, time_s: float) -> None:
        if not self._owner.alive or self._running:
            return
        due_s = time_s if time_s > self._busy_until else self._busy_until
        if self._timer is not None:
            if self._due_s <= due_s:
                return
            self._timer.cancel()
        self._due_s = due_s
        self._timer = self._scheduler.call_at(due_s, self.iterate)

    def _run(self) -> None:
        self._timer = None
        if not self._owner.alive:
            return
        scheduler = self._scheduler
        self._running = True
        try:
            for _ in range(len(self._posted)):
                self._posted.popleft()()
                if not self._owner.alive:  # it ended itself
                    return
            timeout_s = self.run_once()
        except Crash:
            self._owner.on_crash()
            return
        except BaseException as error:
            self._owner.on_failure(self.name, error)
            return
        finally:
            self._running = False
            took_s = scheduler.elapsed_s
            scheduler.elapsed_s = 0.0
        self._busy_until = scheduler.now_s + took_s + scheduler.random.uniform(0.00001, 0.0001)
        if self._posted:
            timeout_s = 0.0
        if timeout_s < inf:
            self._schedule_run_at(self._busy_until + timeout_s / self._clock.rate)
