"""Adaptive request batching in the front: one batch in flight, as long as responses are fast.

Requests that arrive while a batch is in flight form the next one. With a few synchronous clients, the other processes
then wake once per batch, which lowers latency. Large batches are sent without waiting, so that the processes overlap.

Clients that get responses together often send their next requests together. Waiting for them merges two alternating
batches, which cuts latency and saves a third of the CPU with eight clients. If they do not return in time, this wait
backs off exponentially.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.timers import CallLater, CallSoon, Timer

HELD_S: Final = 0.002
"""Maximum time that requests wait for the batch in flight."""

GATHERED_S: Final = 0.003
"""Maximum wait for the other clients of the last batch. Event loop timers may fire a millisecond early."""

LEAST_PROPOSALS: Final = 16
LEAST_READS: Final = 32
"""A batch of this size that covers half the clients is sent without waiting for the one in flight. Smaller batches
would cost more than the overlap saves."""

MAX_AWAITED: Final = 16
"""Never wait for more requests than this: the per-batch cost is then small, and the other processes would idle."""

WORTH_WAITING: Final = 3
SHORT_S: Final = 0.0006
"""A client is late if it exceeds both this multiple of the last batch's duration and this minimum time."""

MIN_SKIPPED: Final = 16
MAX_SKIPPED: Final = 4096
"""Backoff limit: after each futile wait, twice as many batches are sent without waiting."""

PERSISTENCE: Final = 64
"""Persistent mode divides the backoff by this, so an occasional miss skips no batch."""


class Batcher:
    """The batching policy for one kind of request. `leave` sends the batch and calls `left`. `give_way` yields the CPU,
    because the kernel often wakes the receiver on the sender's core."""

    def __init__(
        self,
        leave: Callable[[], None],
        call_soon: CallSoon,
        call_later: CallLater,
        give_way: Callable[[], None],
        least: int,
        is_persistent: Callable[[], bool] = lambda: False,
    ) -> None:
        self._leave = leave
        self._yield_cpu = give_way
        self._least = least
        self._call_soon = call_soon
        self._call_later = call_later
        self._is_persistent = is_persistent
        self.holds = True
        """If false, requests are sent in the event loop iteration in which they arrive."""
        self.is_set = False
        """Whether the pending batch is scheduled."""
        self.wanted = least
        """The batch is sent immediately at this size."""
        self._awaits = False  # waiting for the other clients of the last batch
        self._is_in_progress = False
        self._left_at = 0.0
        self._took_s = 0.0  # latency of the last batch
        self._gather_until = 0.0
        self._waits_since = 0.0  # since when the batch has waited only for more requests
        self._skip = 0
        self._skipped_next = MIN_SKIPPED
        self._timer: Timer | None = None

    def set_least(self, least: int) -> None:
        """Sets the size at which half of all requests are sent despite a batch in flight; 0: always wait."""
        self._least = least
        if not self._awaits:
            self.wanted = least

    def set(self, now: float, *, is_lone: bool) -> None:
        """Schedules a batch on its first request. `is_lone`: no other request is in flight or arrived with it."""
        self.is_set = True
        self._waits_since = now
        if self._is_in_progress and now < self._left_at + HELD_S:
            self._timer = self._call_later(self._left_at + HELD_S - now, self._leave)
        elif self._awaits and now < self._gather_until:
            self._timer = self._call_later(self._gather_until - now, self._give_up)
        elif is_lone:  # waiting for the end of the iteration would add nothing
            self._leave()
            self._yield_cpu()
        else:
            self._call_soon(self._leave)

    def left(self, now: float, waiting: int) -> None:
        """Records a sent batch; `waiting` requests are in flight."""
        if self._awaits:
            self._await_nobody()
            if now - self._waits_since <= max(SHORT_S, WORTH_WAITING * self._took_s):
                self._skipped_next = max(self._skipped_next // 2, MIN_SKIPPED)
            else:
                self._miss()
        if self._least:
            self.wanted = max(self._least, waiting // 2)
        self.is_set = False
        self._is_in_progress = self.holds
        self._left_at = now
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def answered(self, now: float, count: int, gathered: int) -> None:
        """Records the response to a batch of `count` requests; `gathered` more have queued meanwhile."""
        self._is_in_progress = False
        self._took_s = now - self._left_at
        self._waits_since = now
        if 1 < count + gathered <= MAX_AWAITED and self._skip == 0 and self.holds:
            self._awaits = True
            self.wanted = count + gathered
            self._gather_until = now + GATHERED_S
            if self._timer is not None:
                self._timer.cancel()
                self._timer = self._call_later(GATHERED_S, self._give_up)
            return
        self._skip = max(0, self._skip - 1)
        if self._timer is not None:
            self._leave()

    def _give_up(self) -> None:
        """Backs off after a futile wait."""
        self._await_nobody()
        self._miss()
        self._leave()

    def _await_nobody(self) -> None:
        self._awaits = False
        self.wanted = self._least

    def _miss(self) -> None:
        self._skip = self._skipped_next // PERSISTENCE if self._is_persistent() else self._skipped_next
        self._skipped_next = min(2 * self._skipped_next, MAX_SKIPPED)
