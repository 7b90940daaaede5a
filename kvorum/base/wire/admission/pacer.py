"""Limits how many lock attempts start in one iteration of the event loop.

An attempt that has started costs further writes if its client gives up, and a server never rejects those. A busy server
must therefore read cancellations and releases before it starts more attempts, or it soon does nothing but clean up.
The number in flight has no limit, so a slow disk or a distant leader does not lower the rate. Nor must other load,
which makes iterations long: the starts get as much time as that load has taken.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from math import frexp
from typing import Final

from kvorum.base.timers import CallSoon
from kvorum.base.wire.admission.shedding import Shedder

MIN_STARTS: Final = 64
"""This many may start in any iteration of the loop."""


class LockPacer:
    def __init__(self, call_soon: CallSoon, now: Callable[[], float]) -> None:
        self._call_soon, self.now = call_soon, now
        self._waiting: deque[Callable[[], None]] = deque()
        self._shedders = defaultdict[int, Shedder](Shedder)
        self._started = 0
        """It is reset only after it has reached `MIN_STARTS`, which saves a quiet server a callback for each start."""
        self._paused_at: float | None = None
        self.calls = 0
        """The attempts and releases that have arrived since the pause. Each takes about as long as a start, and that
        time is not other load. The owner counts them."""

    def run(self, start: Callable[[], None]) -> None:
        """Calls `start` now or later, in the order of arrival."""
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
        self._paused_at, self.calls = self.now(), 0
        self._call_soon(self._resume)

    def _resume(self) -> None:
        assert self._paused_at is not None
        resumed_at = self.now()
        self._started, pause_s = 0, resumed_at - self._paused_at
        try:
            while self._waiting:
                self._started += 1
                self._waiting.popleft()()
                start_s = (self.now() - resumed_at) / self._started
                if self._started >= MIN_STARTS and (self._started + self.calls) * start_s >= pause_s:
                    break
        finally:
            self._paused_at = None
            if self._waiting:
                self._pause()
