"""Rejects calls that would miss their deadlines anyway, so that an overloaded server completes the others in time.

A queue's wait is its length divided by the rate at which it drains (Little's law). Shedding begins only when that
predicts a miss, and the queue has been draining for a while. So a burst that fits in its deadline is not shed, nor are
calls that wait for an election.
"""

from collections import Counter
from collections.abc import Hashable, Iterable
from math import frexp, inf
from typing import Any, Final

MIN_CALLS: Final = 16
"""A shorter queue is never shed."""

SAMPLE_S: Final = 0.1
SCAN_S_PER_CALL: Final = 5e-6
"""The samples of very many calls are spaced, so that they take a few percent of the time."""

# These are parts of a call's timeout.
ENGAGE_WAIT: Final = 0.8
TARGET_WAIT: Final = 0.4
MIN_OBSERVED: Final = 0.25

RATE_WINDOW_S: Final = 1.0
RELEASE_S: Final = 1.0
"""Shedding ends after this long without a rejection."""


class QueueEstimate:
    """One queue. Its owner keeps `length` current, and calls `sample` about every SAMPLE_S while calls arrive."""

    __slots__ = ("_drained", "_drained_at", "_observed_s", "_rejected_at", "_window_s", "length")

    def __init__(self) -> None:
        self.length = 0
        self._drained_at = self._rejected_at = -inf
        self._drained = self._window_s = self._observed_s = 0.0

    def sample(self, finished: int, now: float) -> None:
        """`finished` calls have left since the last sample. A standstill says nothing about the rate."""
        elapsed_s = now - self._drained_at
        if now - self._rejected_at > RELEASE_S and (self.length < MIN_CALLS or elapsed_s > RATE_WINDOW_S):
            self._drained_at, self._drained, self._window_s, self._observed_s = now, 0.0, 0.0, 0.0
        elif finished > 0:
            weight = max(0.0, 1 - elapsed_s / RATE_WINDOW_S)
            self._drained, self._window_s = self._drained * weight + finished, self._window_s * weight + elapsed_s
            self._drained_at, self._observed_s = now, self._observed_s + elapsed_s

    def admits(self, timeout_s: float, now: float) -> bool:
        if self.length < MIN_CALLS or self._observed_s <= MIN_OBSERVED * timeout_s:
            return True
        max_wait_s = timeout_s * (TARGET_WAIT if now - self._rejected_at <= RELEASE_S else ENGAGE_WAIT)
        if self.length * self._window_s <= max_wait_s * self._drained:
            return True
        self._rejected_at = now
        return False


class CallShedder:
    """For one connection with many open calls. Those of one method with similar timeouts form a queue, so that slow
    lists cause no rejection of another client's calls, or of a quick get."""

    __slots__ = ("_queues", "_sample_at")

    def __init__(self) -> None:
        self._queues: dict[Hashable, QueueEstimate] = {}
        self._sample_at = -inf

    def admits(self, route: Hashable, timeout_s: float, streams: Iterable[Any], now: float) -> bool:
        """`streams` are the connection's. Those that have a deadline and no response yet have a `slot`."""
        if now >= self._sample_at:
            self._sample(streams, now)
        queue = self._queues.get((route, frexp(timeout_s)[1]))
        if queue is None:
            return True
        is_admitted = queue.admits(timeout_s, now)
        queue.length += is_admitted
        return is_admitted

    def _sample(self, streams: Iterable[Any], now: float) -> None:
        calls = [stream for stream in streams if stream.slot]
        lengths = Counter([(call.route, frexp(call.head.timeout_s or 0.0)[1]) for call in calls])
        self._queues = {key: self._queues.get(key) or QueueEstimate() for key in lengths}
        for key, length in lengths.items():
            queue = self._queues[key]
            finished, queue.length = queue.length - length, length
            queue.sample(finished, now)
        self._sample_at = now + max(SAMPLE_S, SCAN_S_PER_CALL * len(calls))
