"""Measures time in a load test: a clock that all workers share, the delay from write to event, and lack of CPU.

It does no I/O, and rejects nothing. To bound memory, it forgets the oldest writes beyond `EventDelays.MAX_WRITES`. An
event whose write is still unknown after `EventDelays.MAX_WAIT_S` is counted without a delay.
"""

import math
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final

MAX_DRIFT: Final = 100e-6
"""The assumed difference in rate between two clocks. Quartz oscillators are specified to about 50 ppm each."""


class SharedClock:
    """The master's monotonic clock, as a worker estimates it from round trips (Cristian's algorithm).

    A sample is wrong by at most half its round trip, plus the drift since. The sample with the lowest bound is used.
    """

    def __init__(self, local_now: Callable[[], float]) -> None:
        self.local_now = local_now
        self._offset_s = 0.0
        self._error_s = math.inf
        self._sampled_at = 0.0

    def now(self) -> float:
        return self.local_now() + self._offset_s

    def on_reply(self, sent_at: float, master_time: float) -> None:
        """Takes a sample: the master read `master_time` for a message that was sent at the local time `sent_at`."""
        now = self.local_now()
        error_s = (now - sent_at) / 2
        if error_s <= self._error_s + (now - self._sampled_at) * MAX_DRIFT:
            self._offset_s, self._error_s, self._sampled_at = master_time + error_s - now, error_s, now


class EventDelays:
    """Matches watch events with the send times of their writes, by revision. Either may become known first.

    Each event is reported exactly once: at once if its write is known, or else when that arrives or the event expires.
    """

    MAX_WRITES: Final = 200_000
    MAX_WAIT_S: Final = 30.0
    """How long an event waits for its write, which another worker may have to report."""

    def __init__(self, report: Callable[[str, float | None, int], None]) -> None:
        """`report` receives each event's name, delay in seconds and size. The delay is None if the write is unknown,
        as for an expired lease or another program's write."""
        self._report = report
        self._sent_at: OrderedDict[int, float] = OrderedDict()
        self._last_dropped = (0, 0.0)
        self._waiting: OrderedDict[int, list[tuple[str, float, int]]] = OrderedDict()

    def on_write(self, revision: int, sent_at: float) -> None:
        self._sent_at[revision] = sent_at
        if len(self._sent_at) > self.MAX_WRITES:
            self._last_dropped = max(self._last_dropped, self._sent_at.popitem(last=False))
        for name, arrived_at, size_bytes in self._waiting.pop(revision, ()):
            self.on_event(name, revision, arrived_at, size_bytes)

    def on_event(self, name: str, revision: int, now: float, size_bytes: int) -> None:
        sent_at = self._sent_at.get(revision)
        if sent_at is None and revision <= self._last_dropped[0]:
            sent_at = self._last_dropped[1]  # a lower bound of the delay: the latest events must not escape --max-p99
        if sent_at is not None:
            self._report(name, max(0.0, now - sent_at), size_bytes)  # the clock's error may exceed a short delay
        else:
            self.expire(now)
            self._waiting.setdefault(revision, []).append((name, now, size_bytes))

    def expire(self, now: float = math.inf) -> None:
        """Reports the events that have waited too long; by default, all."""
        while self._waiting and next(iter(self._waiting.values()))[0][1] + self.MAX_WAIT_S < now:
            for name, _, size_bytes in self._waiting.popitem(last=False)[1]:
                self._report(name, None, size_bytes)


class Saturation:
    """The fraction of time in which a process of the load generator lacked CPU, as sampled by a periodic timer."""

    INTERVAL_S: Final = 0.1
    BUSY_CPU: Final = 0.9
    LATE_S: Final = 0.02
    """A timer this late shows a long event loop iteration, or other processes that occupy the cores."""

    def __init__(self) -> None:
        self._total_s = self._saturated_s = 0.0

    def on_timer(self, elapsed_s: float, cpu_s: float) -> None:
        self._total_s += elapsed_s
        if cpu_s >= self.BUSY_CPU * elapsed_s or elapsed_s >= self.INTERVAL_S + self.LATE_S:
            self._saturated_s += elapsed_s

    @property
    def fraction(self) -> float:
        return self._saturated_s / self._total_s if self._total_s else 0.0


class Stalls:
    """The periods in which a process was busy without a break, as sampled by a fast timer.

    A response may wait that long in the process. A burst, such as one write's events for all watchers, delays them
    although the process is idle for most of the time.
    """

    INTERVAL_S: Final = 0.01

    def __init__(self) -> None:
        self._total_s = self._current_s = 0.0
        self._counts: Counter[float] = Counter()
        """The number of stalls by their length, in multiples of the interval."""

    def on_timer(self, elapsed_s: float, cpu_s: float) -> None:
        self._total_s += elapsed_s
        if cpu_s >= Saturation.BUSY_CPU * elapsed_s:
            self._current_s += elapsed_s
            return
        if length_s := round(self._current_s + max(0.0, elapsed_s - self.INTERVAL_S), 2):
            self._counts[length_s] += 1
        self._current_s = 0.0

    @property
    def p99_s(self) -> float:
        """The length that stalls reached for a hundredth of the time."""
        covered_s = 0.0
        for length_s, count in sorted([*self._counts.items(), (self._current_s, 1)], reverse=True):
            covered_s += length_s * count
            if covered_s >= self._total_s / 100:
                return length_s
        return 0.0
