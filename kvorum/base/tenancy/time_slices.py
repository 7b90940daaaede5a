"""Shares an event loop's time among tenants.

A tenant's work runs at once while the tenant has used little time. Otherwise it waits in the tenant's queue, and each
loop iteration runs one slice of one queue, round-robin. A quiet tenant thus waits for one slice, however many are busy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from kvorum.base.telemetry.long_steps import MIN_CAUSE_S, MIN_STEP_S, long_steps
from kvorum.base.timers import CallSoon

SLICE_S: Final = 0.002

QUIET_SHARE: Final = 0.1
"""A tenant that uses less than this share of the time, in bursts below a slice, never waits."""

Steps = Iterator[None]
"""Work that yields after each step of about a millisecond."""

_FINISHED: Final = object()


class TimeSlices:
    def __init__(self, call_soon: CallSoon, now: Callable[[], float]) -> None:
        self.now = now
        self._call_soon = call_soon
        self._waiting: deque[TimeShare] = deque()

    def schedule(self, share: TimeShare) -> None:
        if not self._waiting:
            self._call_soon(self._run_next)
        self._waiting.append(share)

    def _run_next(self) -> None:
        share = self._waiting.popleft()
        if self._waiting:
            self._call_soon(self._run_next)
        started = self.now()
        share.run_slice()
        if (took_s := self.now() - started) > MIN_STEP_S:
            long_steps.record(took_s)


class TimeShare:
    """One tenant's work, which runs in order."""

    __slots__ = ("_charged_at", "_is_active", "_now", "_owner", "_queue", "_slices", "_used_s")

    def __init__(self, slices: TimeSlices, **owner: object) -> None:
        self._owner = owner
        """The log fields that name the tenant in the warning about a long step."""
        self._slices = slices
        self._now = slices.now
        self._queue: deque[Steps] = deque()
        self._is_active = False  # running or scheduled
        self._used_s = self._charged_at = 0.0

    def sibling(self) -> TimeShare:
        """Returns another share of the same event loop, for work that must not wait behind this one's."""
        return TimeShare(self._slices, **self._owner)

    @property
    def must_wait(self) -> bool:
        """Whether work must go through `run`. Otherwise a short piece may run directly, followed by `charge`."""
        return self._is_active or self._used_s >= SLICE_S

    @property
    def is_exhausted(self) -> bool:
        return self._used_s >= SLICE_S

    def charge(self, started: float) -> None:
        """Counts the time since `started`, unless it is counted already."""
        now, started = self._now(), max(started, self._charged_at)
        self._used_s = max(0.0, self._used_s - (started - self._charged_at) * QUIET_SHARE) + now - started
        self._charged_at = now
        if now - started > MIN_CAUSE_S:
            long_steps.attribute(**self._owner)

    def call_now(self, callback: Callable[[], None]) -> None:
        """Runs a short piece ahead of the tenant's queue, and counts its time."""
        started = self._now()
        callback()
        self.charge(started)

    def call(self, callback: Callable[[], None]) -> None:
        """`run` for a single step."""
        self.run(_one_step(callback))

    def run(self, steps: Steps) -> None:
        """Runs the steps after the tenant's earlier ones."""
        self._queue.append(steps)
        if not self._is_active:
            self._is_active = True
            self.charge(self._now())  # an idle period has paid for earlier work
            self._run_steps()

    def defer(self, callback: Callable[[], None]) -> None:
        """As `call`, but never within this call."""
        self._queue.append(_one_step(callback))
        if not self._is_active:
            self._is_active = True
            self._slices.schedule(self)

    def run_slice(self) -> None:
        self._used_s = 0.0
        self._run_steps()

    def _run_steps(self) -> None:
        queue = self._queue
        try:
            while queue and self._used_s < SLICE_S:
                started = self._now()
                if next(queue[0], _FINISHED) is _FINISHED:
                    queue.popleft()
                self.charge(started)
        finally:
            if queue:
                self._slices.schedule(self)
            else:
                self._is_active = False


def _one_step(callback: Callable[[], None]) -> Steps:
    callback()
    yield from ()
