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

from kvorum.base.timers import CallLater, CallSoon, Timer

MAX_HOLD_S: Final = 0.002

MAX_GATHER_S: Final = 0.003
"""Maximum wait for the other clients of the last batch. Event loop timers may fire a millisecond early."""

MIN_PIPELINED_PROPOSALS: Final = 16
MIN_PIPELINED_READS: Final = 32
"""A batch of this size that covers half the clients is sent without waiting for the one in flight. Smaller batches
would cost more than the overlap saves."""

MAX_AWAITED: Final = 16
"""Never wait for more requests than this: the per-batch cost is then small, and the other processes would idle."""

LATE_FACTOR: Final = 3
MIN_LATE_S: Final = 0.0006
"""A client is late if it exceeds both this multiple of the last batch's duration and this minimum time."""

MIN_SKIPPED: Final = 16
MAX_SKIPPED: Final = 4096
"""Backoff limit: after each futile wait, twice as many batches are sent without waiting."""

PERSISTENT_BACKOFF_DIVISOR: Final = 64
"""Persistent mode divides the backoff by this, so an occasional miss skips no batch."""


class Batcher:
    """The batching policy for one kind of request. `send_batch` sends the batch and calls `on_sent`. `yield_cpu` yields
    the CPU, because the kernel often wakes the receiver on the sender's core."""

    def __init__(
        self,
        call_soon: CallSoon,
        call_later: CallLater,
        yield_cpu: Callable[[], None],
        send_batch: Callable[[], None],
        min_pipelined: int,
        is_persistent: Callable[[], bool] = lambda: False,
    ) -> None:
        self._send_batch = send_batch
        self._yield_cpu = yield_cpu
        self._min_pipelined = min_pipelined
        self._call_soon = call_soon
        self._call_later = call_later
        self._is_persistent = is_persistent
        self.is_enabled = True
        """If false, requests are sent in the event loop iteration in which they arrive."""
        self.is_scheduled = False
        self.target_size = min_pipelined
        self._is_gathering = False  # waiting for the other clients of the last batch
        self._has_batch_in_flight = False
        self._sent_at = 0.0
        self._took_s = 0.0  # latency of the last batch
        self._gather_deadline = 0.0
        self._waiting_since = 0.0  # since when the batch has waited only for more requests
        self._batches_to_skip = 0
        self._next_backoff = MIN_SKIPPED
        self._timer: Timer | None = None

    def set_min_pipelined(self, min_pipelined: int) -> None:
        """Sets the size at which half of all requests are sent despite a batch in flight; 0: always wait."""
        self._min_pipelined = min_pipelined
        if not self._is_gathering:
            self.target_size = min_pipelined

    def schedule(self, now: float, *, is_only_request: bool) -> None:
        """Call it on a batch's first request. `is_only_request`: no other is in flight or arrived with it."""
        self.is_scheduled = True
        self._waiting_since = now
        if self._has_batch_in_flight and now < self._sent_at + MAX_HOLD_S:
            self._timer = self._call_later(self._sent_at + MAX_HOLD_S - now, self._send_batch)
        elif self._is_gathering and now < self._gather_deadline:
            self._timer = self._call_later(self._gather_deadline - now, self._on_gather_timeout)
        elif is_only_request:  # waiting for the end of the iteration would add nothing
            self._send_batch()
            self._yield_cpu()
        else:
            self._call_soon(self._send_batch)

    def on_sent(self, now: float, in_flight: int) -> None:
        if self._is_gathering:
            self._stop_gathering()
            if now - self._waiting_since <= max(MIN_LATE_S, LATE_FACTOR * self._took_s):
                self._next_backoff = max(self._next_backoff // 2, MIN_SKIPPED)
            else:
                self._back_off()
        if self._min_pipelined:
            self.target_size = max(self._min_pipelined, in_flight // 2)
        self.is_scheduled = False
        self._has_batch_in_flight = self.is_enabled
        self._sent_at = now
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_response(self, now: float, count: int, queued: int) -> None:
        """Records the response to a batch of `count` requests; `queued` more have queued meanwhile."""
        self._has_batch_in_flight = False
        self._took_s = now - self._sent_at
        self._waiting_since = now
        if 1 < count + queued <= MAX_AWAITED and self._batches_to_skip == 0 and self.is_enabled:
            self._is_gathering = True
            self.target_size = count + queued
            self._gather_deadline = now + MAX_GATHER_S
            if self._timer is not None:
                self._timer.cancel()
                self._timer = self._call_later(MAX_GATHER_S, self._on_gather_timeout)
            return
        self._batches_to_skip = max(0, self._batches_to_skip - 1)
        if self._timer is not None:
            self._send_batch()

    def _on_gather_timeout(self) -> None:
        self._stop_gathering()
        self._back_off()
        self._send_batch()

    def _stop_gathering(self) -> None:
        self._is_gathering = False
        self.target_size = self._min_pipelined

    def _back_off(self) -> None:
        self._batches_to_skip = (
            self._next_backoff // PERSISTENT_BACKOFF_DIVISOR if self._is_persistent() else self._next_backoff
        )
        self._next_backoff = min(2 * self._next_backoff, MAX_SKIPPED)
