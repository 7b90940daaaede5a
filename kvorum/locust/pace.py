"""The schedule of one user's tasks, and how long the cluster has delayed them. It does no I/O.

A user waits for each response, so a stalled cluster gets no further calls, and only one would show the stall. Real
clients would have sent theirs. The user therefore makes up for those tasks, and their latencies count from when they
were due. Only the time in calls counts as the cluster's: a task that the generator itself has missed is dropped.
"""

from typing import Final

MIN_MISSED_SAMPLES: Final = 100
TASKS_PER_MISSED_SAMPLE: Final = 20
"""Together they limit the work of reporting the backlog of a long overload. It still dominates the p99."""


class Pace:
    def __init__(self, rate: float, now: float, phase: float) -> None:
        """`phase`, from 0 to 1, shifts the schedule. Users that start together would otherwise call in bursts."""
        self._period_s = 1 / rate
        self._due_at = now + (phase - 0.5) * self._period_s
        self._tasks = 0
        self._calls = 0
        self._calling_since = now
        self._in_calls_s = 0.0
        """Of the current task, up to `_calling_since`."""
        self.late_s = 0.0
        """How long the cluster has delayed the start of the current task."""

    def on_call_begun(self, now: float) -> None:
        self._count_call_time(now)
        self._calls += 1

    def on_call_ended(self, now: float) -> None:
        self._count_call_time(now)
        self._calls -= 1

    def wait_s(self, now: float) -> float:
        """Ends the current task, and returns the time until the next."""
        backlog_s = self._backlog_s(now)
        self._tasks += 1
        self._in_calls_s = 0.0
        self._due_at = max(self._due_at + self._period_s, now - backlog_s)
        self.late_s = max(0.0, now - self._due_at)
        return max(0.0, self._due_at - now)

    def missed_waits_s(self, now: float) -> list[float]:
        """At the end of a run: how long each task that is due has waited for the cluster."""
        backlog_s = min(self._backlog_s(now), now - self._due_at - self._period_s)
        if backlog_s <= 0:
            return []
        limit = max(MIN_MISSED_SAMPLES, self._tasks // TASKS_PER_MISSED_SAMPLE)
        step_s = max(self._period_s, backlog_s / limit)
        return [backlog_s - number * step_s for number in range(int(backlog_s / step_s))]

    def _backlog_s(self, now: float) -> float:
        """How long the cluster has delayed the next task. The first one delays none, since it connects and prepares."""
        self._count_call_time(now)
        return max(0.0, self.late_s + self._in_calls_s - self._period_s) if self._tasks else 0.0

    def _count_call_time(self, now: float) -> None:
        if self._calls:
            self._in_calls_s += now - self._calling_since
        self._calling_since = now
