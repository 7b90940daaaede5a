"""Decides when a member starts a lock attempt. This module is pure.

An attempt that has started costs further writes if its client gives up, and a server never rejects those. So the
backlog of an overload must wait here, where an attempt can still be rejected, and not in the log. Two limits do that:

- the starts in one iteration of the event loop, so that a busy front reads cancellations and releases first;
- the first writes in flight, for a front that starts attempts faster than the other processes execute them.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Hashable
from math import frexp, inf
from typing import Final, NamedTuple

from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.wire.admission.shedding import FIRST_ATTEMPT_DELAY, AttemptShedder

MIN_STARTS: Final = 64
"""This many may start in any iteration of the loop."""

START_SHARE: Final = 1 / 32
"""Further ones may start for this part of the time that the rest of the iteration has taken. An attempt causes about
20 times the work of its start, if the processes share a CPU. With a larger share, the attempts' own work would lengthen
each iteration and so start even more, until none finished in time."""

MIN_WRITES: Final = 64
"""This many may always be in flight. Their latency is the *base latency*, which shows the disks and the network."""

BASE_LATENCIES: Final = 2
"""A write to a busy log waits for the sync in progress, and then for its own."""

MAX_DELAY: Final = 1 / 8
"""The part of its timeout by which a write may take longer than that. Otherwise it is late."""

OVERLOAD_S: Final = 1.0
"""For this long after a rejection, a write may have no delay. Large batches are cheaper, but each lock is then held
for longer, so that more attempts must wait for it, which costs several further requests."""

BASE_SMOOTHING: Final = 1 / 16
"""The weight of each new measurement."""

STALL_S: Final = 1.0
"""The limit ends if attempts wait and no write finishes for once to twice this time. So writes that are stuck, as in an
election or at a client that does not read its response, hold up the others only briefly."""


class _Write(NamedTuple):
    started_at: float
    timeout_s: float | None
    shows_base: bool


class WriteWindow:
    """Bounds the writes in flight while they are late.

    There is no limit until one is, so slow disks, distant leaders and short bursts meet none. A round of late writes
    halves the limit, and a round of timely ones doubles it. If the disk becomes slower, the limit falls to MIN_WRITES,
    where the writes show the new base latency.
    """

    def __init__(self) -> None:
        self._writes: dict[Hashable, _Write] = {}
        self._max_writes = inf
        self._base_latency_s = 0.0
        self._overloaded_until = -inf

    def __contains__(self, key: Hashable) -> bool:
        return key in self._writes

    def has_capacity(self) -> bool:
        return len(self._writes) < self._max_writes

    def reset(self) -> None:
        """Ends the limit, and forgets the writes in flight."""
        self._writes.clear()
        self._max_writes = inf

    def on_rejection(self, now: float) -> None:
        self._overloaded_until = now + OVERLOAD_S

    def enter(self, key: Hashable, timeout_s: float | None, now: float) -> None:
        self._writes[key] = _Write(now, timeout_s, shows_base=len(self._writes) < MIN_WRITES)

    def leave(self, key: Hashable, now: float, *, has_failed: bool, has_queue: bool) -> None:
        """A write that has failed may not have reached the log, so it does not count for the base latency."""
        write = self._writes.pop(key, None)
        if write is None:
            return
        latency_s = now - write.started_at
        if write.shows_base and not has_failed:
            weight = BASE_SMOOTHING if self._base_latency_s else 1.0
            self._base_latency_s += weight * (latency_s - self._base_latency_s)
        is_late = write.timeout_s is not None and latency_s > self._allowed_latency_s(write.timeout_s, now)
        is_calm = not has_queue and now >= self._overloaded_until
        if is_calm and (not is_late or len(self._writes) < MIN_WRITES):
            self._max_writes = inf
        elif is_late:
            if self._max_writes == inf:
                self._max_writes = len(self._writes)
            self._max_writes = max(MIN_WRITES, self._max_writes - 0.5)
        elif has_queue:
            self._max_writes += 1

    def _allowed_latency_s(self, timeout_s: float, now: float) -> float:
        delay_s = 0.0 if now < self._overloaded_until else MAX_DELAY * timeout_s
        return BASE_LATENCIES * self._base_latency_s + delay_s


class LockPacer:
    """An attempt's `start` checks `admits`, and reports its first write to `on_write` and `on_written`."""

    def __init__(self, call_soon: CallSoon, call_later: CallLater, now: Callable[[], float]) -> None:
        self._call_later = call_later
        self._call_soon = call_soon
        self.now = now
        self._window = WriteWindow()
        self._waiting: deque[Callable[[], bool]] = deque()
        self._shedders = defaultdict[int, AttemptShedder](AttemptShedder)
        self._started = 0
        """It is reset only after it has reached `MIN_STARTS`, which saves a quiet server a callback for each start."""
        self._paused_at: float | None = None
        """Set while the next starts are scheduled."""
        self._written = 0
        self._written_at_check: int | None = None
        """Set while a check for a stall is scheduled."""

    def run(self, start: Callable[[], bool]) -> None:
        """Calls `start` now or later, in the order of arrival. It returns False if it has only failed its call, which
        delays no other attempt."""
        is_next = self._paused_at is None and not self._waiting
        if is_next and self._started < MIN_STARTS and self._window.has_capacity():
            self._started += 1
            start()
            return
        self._waiting.append(start)
        self._schedule()

    def admits(self, timeout_s: float, queued_at: float, first_delay: float = FIRST_ATTEMPT_DELAY) -> bool:
        """Whether an attempt may start now. This queue is the server's own backlog, so it is shed like its input."""
        now = self.now()
        if self._shedders[frexp(timeout_s)[1]].admits(timeout_s, now - queued_at, now, first_delay):
            return True
        self._window.on_rejection(now)
        return False

    def is_writing(self, attempt: Hashable) -> bool:
        return attempt in self._window

    def on_write(self, attempt: Hashable, timeout_s: float | None) -> None:
        self._window.enter(attempt, timeout_s, self.now())

    def on_written(self, attempt: Hashable, *, has_failed: bool) -> None:
        self._window.leave(attempt, self.now(), has_failed=has_failed, has_queue=bool(self._waiting))
        self._written += 1
        self._schedule()

    def _schedule(self) -> None:
        if not self._waiting or self._paused_at is not None:
            return
        if self._window.has_capacity():
            self._paused_at = self.now()
            self._call_soon(self._resume)
        elif self._written_at_check is None:
            self._written_at_check = self._written
            self._call_later(STALL_S, self._check_stall)

    def _check_stall(self) -> None:
        if self._written == self._written_at_check:
            self._window.reset()
        self._written_at_check = None
        self._schedule()

    def _resume(self) -> None:
        assert self._paused_at is not None
        resumed_at = self.now()
        until = resumed_at + START_SHARE * (resumed_at - self._paused_at)
        self._started = 0
        try:
            while self._waiting and self._window.has_capacity() and (self._started < MIN_STARTS or self.now() < until):
                self._started += self._waiting.popleft()()
        finally:
            self._paused_at = None
            self._schedule()
