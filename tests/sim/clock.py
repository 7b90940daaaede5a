"""Virtual time: this queue orders all events of a run, and every choice comes from its seed."""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random


class SimulatedTimer:
    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class Scheduler:
    """Pending events, ordered by time and then by insertion. `now_s` is the true simulated time."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_s = 0.0
        self.elapsed_s = 0.0
        """The time that the current loop iteration has taken so far; its effects are delayed by that much."""
        self.event_count = 0
        self._queue: list[tuple[float, int, SimulatedTimer]] = []
        self._sequence = 0

    def call_at(self, time_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        """Calls back at that time, or at once if it is past."""
        timer = SimulatedTimer(callback)
        self._sequence += 1
        heappush(self._queue, (max(time_s, self.now_s), self._sequence, timer))
        return timer

    def call_after(self, delay_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        return self.call_at(self.now_s + self.elapsed_s + delay_s, callback)

    def run_until(self, time_s: float, done: Callable[[], bool] | None = None) -> bool:
        """Runs events up to that time, or until `done()` is true after one; returns whether it was."""
        queue = self._queue
        while queue and queue[0][0] <= time_s:
            at_s, _, timer = heappop(queue)
            callback = timer.callback
            if callback is None:
                continue
            self.now_s = at_s
            self.event_count += 1
            timer.callback = None
            callback()
            if done is not None and done():
                return True
        self.now_s = max(self.now_s, time_s)
        return False


class MemberClock:
    """A member's monotonic clock, with an arbitrary origin and some drift."""

    def __init__(self, scheduler: Scheduler, began_at: float, rate: float) -> None:
        self._scheduler = scheduler
        self._began_at = began_at
        self.rate = rate

    def __call__(self) -> float:
        return self._began_at + (self._scheduler.now_s + self._scheduler.elapsed_s) * self.rate

    def call_after(self, delay_s: float, callback: Callable[[], None]) -> SimulatedTimer:
        """The delay is measured by this clock."""
        return self._scheduler.call_after(delay_s / self.rate, callback)
