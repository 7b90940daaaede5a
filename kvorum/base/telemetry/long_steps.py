"""The longest recent step of a server process, and the warning about a step that has delayed all of its clients.

A *step* is work during which the process serves nothing else. The event loop reports each one to `record`. Code that
times a part of a step, and knows whose work that was, first reports it to `attribute`.
"""

import time
from collections.abc import Callable
from math import inf
from typing import Final

from kvorum.base.telemetry.log_interface import Log
from kvorum.base.telemetry.series import gauge

MIN_STEP_S: Final = 0.001
"""Callers do not report shorter steps, which then cost one comparison."""

LONG_STEP_S: Final = 0.1
MIN_CAUSE_S: Final = LONG_STEP_S / 2
"""A part that takes longer is named as the cause of its step."""

LOG_INTERVAL_S: Final = 10.0
PERIOD_S: Final = 60.0
"""The metric covers this period and the previous one, so that every scraper sees a step, and none resets it."""

LONGEST_STEP: Final = gauge(
    "kvorum_longest_step_seconds",
    "Longest time for which a process served nothing else, in the last one to two minutes; 0 if below 1 ms.",
    "process",
)


class LongSteps:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._log: Log | None = None
        self._process = ""
        self._longest_by_period: dict[int, float] = {}
        self._cause: dict[str, object] = {}
        self._next_line_at = -inf
        self._unlogged = 0

    def log_to(self, log: Log, process: str) -> None:
        """Starts the warnings, with this name for the process."""
        self._log = log
        self._process = process

    def attribute(self, **cause: object) -> None:
        """Adds log fields to the current step. The first value stays, because inner parts end first and know more."""
        self._cause = cause | self._cause

    def record(self, took_s: float) -> None:
        """Ends the current step."""
        now = self._now()
        period = int(now // PERIOD_S)
        longest = self._longest_by_period
        if period not in longest:
            longest = self._longest_by_period = {period - 1: longest.get(period - 1, 0.0), period: 0.0}
        longest[period] = max(longest[period], took_s)
        cause, self._cause = self._cause, {}
        if took_s > LONG_STEP_S:
            self._warn(took_s, now, cause)

    def longest_s(self) -> float:
        period = int(self._now() // PERIOD_S)
        return max(self._longest_by_period.get(recent, 0.0) for recent in (period - 1, period))

    def _warn(self, took_s: float, now: float, cause: dict[str, object]) -> None:
        if self._log is None or now < self._next_line_at:
            self._unlogged += 1
            return
        self._log.warn(
            "a long step delayed other requests",
            process=self._process,
            took=f"{took_s:.3f}s",
            **cause,
            unlogged=self._unlogged,
        )
        self._next_line_at = now + LOG_INTERVAL_S
        self._unlogged = 0


long_steps: Final = LongSteps(time.monotonic)
"""The steps of this process."""


class TickDelay:
    """Records the delay of a periodic timer as a step, which reveals long callbacks that nothing else times."""

    def __init__(self, steps: LongSteps, interval_s: float) -> None:
        self._steps = steps
        self._interval_s = interval_s
        self._due_at = inf

    def tick(self, now: float) -> None:
        delay_s = now - self._due_at
        self._due_at = now + self._interval_s
        if delay_s > max(LONG_STEP_S, self._steps.longest_s()):
            self._steps.record(delay_s)
