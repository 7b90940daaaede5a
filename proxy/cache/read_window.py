"""Keeps the backlog of an overload of lists in the proxy, where a list that times out has cost next to nothing.

Otherwise it waits in several queues in a row. Those behind the apply process serve all responses in turn, so that each
is built and forwarded, and none is complete in time. This module is pure.
"""

from math import inf
from typing import Final

from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.wire.admission.wait_queue import ReadWaitQueue

MIN_READS: Final = 16

OVERLOAD_DELAY: Final = 1 / 2
TARGET_DELAY: Final = 1 / 12
"""Parts of a read's timeout. Its delay is its latency beyond that of the quickest, which shows the link's."""

CALM_S: Final = 1.0
"""The limit ends after once to twice this time without a delayed read. So reads that are stuck, as in an election or at
a slow client, hold up the others only briefly."""


class ReadWindow:
    """Bounds the lists in flight during an overload.

    There is no limit until a read has a delay of OVERLOAD_DELAY, so distant members and bursts that complete in time
    never meet one. From then on, each read beyond TARGET_DELAY lowers the limit, and a timely one raises it.
    """

    def __init__(self, call_soon: CallSoon, call_later: CallLater) -> None:
        self._call_soon, self._call_later = call_soon, call_later
        self.queue = ReadWaitQueue()
        """Reads wait here while the window has no capacity."""
        self._reads = 0
        self._max_reads = inf
        self._min_latency_s = inf
        self._delayed_reads = 0
        """Since the last check for calm."""

    def has_capacity(self) -> bool:
        return self._reads < self._max_reads

    def enter(self) -> None:
        self._reads += 1

    def leave(self, latency_s: float, timeout_s: float | None, *, is_complete: bool) -> None:
        """Only a complete read shows the link's latency: another may have failed inside the proxy."""
        self._reads -= 1
        if is_complete:
            self._min_latency_s = min(self._min_latency_s, latency_s)
        if timeout_s is not None and self._is_delayed(latency_s, timeout_s, is_complete):
            self._lower_limit()
        elif self.queue and is_complete:
            self._max_reads += 1
        elif self.queue:
            self.queue.count_abandoned(1)  # it was probably sent too late
        if self.queue:
            # Not at once: the event loop reads a socket up to 32 times in an iteration, but serves each client's once.
            # The member could then deliver responses faster than they leave.
            self._call_soon(self._resume)
        elif not self._reads:
            self._min_latency_s = inf  # the next reads may go to another member

    def _is_delayed(self, latency_s: float, timeout_s: float, is_complete: bool) -> bool:
        """A read that fails late starts the limit whatever the quickest one took, because that may be late too."""
        link_s = self._min_latency_s if self._min_latency_s < inf else 0.0
        if self._max_reads < inf:
            return latency_s - link_s > TARGET_DELAY * timeout_s
        return latency_s - (link_s if is_complete else 0.0) > OVERLOAD_DELAY * timeout_s

    def _lower_limit(self) -> None:
        if self._max_reads == inf:
            self._call_later(CALM_S, self._check_calm)
        self._max_reads = max(MIN_READS, min(self._max_reads - 1, self._reads))
        self._delayed_reads += 1

    def _check_calm(self) -> None:
        if self._delayed_reads:
            self._delayed_reads = 0
            self._call_later(CALM_S, self._check_calm)
        else:
            self._max_reads = inf
            self._resume()

    def _resume(self) -> None:
        self.queue.resume_while(self.has_capacity)
