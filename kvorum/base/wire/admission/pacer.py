"""Limits how many lock attempts start in one iteration of the event loop.

An attempt that has started costs further writes if its client gives up, and a server never rejects those. A busy server
must therefore read cancellations and releases before it starts more attempts, or it soon does nothing but clean up.
The number in flight has no limit, so a slow disk or a distant leader does not lower the rate. Other load makes
iterations long, so the starts also get a share of each iteration's time.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from math import frexp
from typing import Final

from kvorum.base.timers import CallSoon
from kvorum.base.wire.admission.shedding import Shedder

MIN_STARTS: Final = 64
"""This many may start in any iteration of the loop."""

START_SHARE: Final = 1 / 32
"""Further ones may start for this part of the time that the rest of the iteration has taken. An attempt causes about
20 times the work of its start, if the processes share a CPU. With a larger share, the attempts' own work would lengthen
each iteration and so start even more, until none finished in time."""


class LockPacer:
    def __init__(self, call_soon: CallSoon, now: Callable[[], float]) -> None:
        self._call_soon, self.now = call_soon, now
        self._waiting: deque[Callable[[], bool]] = deque()
        self._shedders = defaultdict[int, Shedder](Shedder)
        self._started = 0
        """It is reset only after it has reached `MIN_STARTS`, which saves a quiet server a callback for each start."""
        self._paused_at: float | None = None

    def run(self, start: Callable[[], bool]) -> None:
        """Calls `start` now or later, in the order of arrival. It returns False if it has only failed its call, which
        delays no other attempt."""
        if self._paused_at is None and self._started < MIN_STARTS:
            self._started += 1
            start()
            return
        self._waiting.append(start)
        if self._paused_at is None:
            self._pause()

    def admits(self, timeout_s: float, queued_at: float, *, is_abandoned: bool) -> bool:
        """Whether an attempt may start now. This queue is the server's own backlog, so it is shed like its input: a
        client follows an attempt that has timed out with a release, but not one that was rejected."""
        now = self.now()
        has_expired = is_abandoned and now - queued_at > timeout_s / 2  # the client's timer has started earlier
        return self._shedders[frexp(timeout_s)[1]].admits(timeout_s, timeout_s if has_expired else now - queued_at, now)

    def _pause(self) -> None:
        self._paused_at = self.now()
        self._call_soon(self._resume)

    def _resume(self) -> None:
        assert self._paused_at is not None
        resumed_at = self.now()
        self._started, until = 0, resumed_at + START_SHARE * (resumed_at - self._paused_at)
        try:
            while self._waiting and (self._started < MIN_STARTS or self.now() < until):
                self._started += self._waiting.popleft()()
        finally:
            self._paused_at = None
            if self._waiting:
                self._pause()
