"""Virtual time: this queue orders all events of a run, and every choice comes from its seed."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any


class SimulatedTimer(list[Any]):
    """[time, sequence number, callback]. A run creates a hundred thousand, and a list is the cheapest to create and to
    order."""

    __slots__ = ()

    def cancel(self) -> None:
        self[2] = None


class Scheduler:
    """Pending events, ordered by time and then by insertion. `now_s` is the true simulated time."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_s = 0.0
        self.elapsed_s = 0.0
        """The time that the current loop iteration has taken so far; its effects are delayed by that much."""
        self.event_count = 0
        self._queue: list[SimulatedTimer] = []
        self._sequence = 0

    def call_at(self, time_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        """Calls back at that time, or at once if it is past."""
        self._sequence += 1
        timer = SimulatedTimer((time_s if time_s > self.now_s else self.now_s, self._sequence, callback))
        heappush(self._queue, timer)
        return timer

    def call_after(self, delay_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        return self.call_at(self.now_s + self.elapsed_s + delay_s, callback)

    def run_until(self, time_s: float, done: Callable[[], bool] | None = None) -> bool:
        """Runs events up to that time, or until `done()` is true after one; returns whether it was."""
        queue = self._queue
        while queue and queue[0][0] <= time_s:
            timer = heappop(queue)
            at_s, _, callback = timer
            if callback is None:
                continue
            self.now_s = at_s
            self.event_count += 1
            timer[2] = None
            callback()
            if done is not None and done():
                return True
        self.now_s = max(self.now_s, time_s)
        return False


class MemberClock:
    """A member's monotonic clock, with an arbitrary origin and some drift."""

    def __init__(self, scheduler: Scheduler, began_at: float, rate: float) -> None:
        self._scheduler = scheduler
        self.began_at = began_at
        self.rate = rate

    def __call__(self) -> float:
        return self.began_at + (self._scheduler.now_s + self._scheduler.elapsed_s) * self.rate

    def call_after(self, delay_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        """The delay is measured by this clock."""
        return self._scheduler.call_after(delay_s / self.rate, callback)
