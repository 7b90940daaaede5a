"""Holds a keyspace's calls while it has no route or rejects them, until their deadline."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.timers import CallLater
from kvorum.base.wire.admission.accounts import CALL_BYTES
from kvorum.base.wire.admission.wait_queue import Resume, WaitQueue
from kvorum.errors import Status

TICK_S: Final = 0.02
URGENT_TICKS: Final = 20
"""A move is usually over by then, so the catalogs are polled less often."""
RETRY_TICKS: Final = 10
"""Calls are also retried without a change of the catalog: a member may have lagged, or a login may have expired."""


class HeldCalls:
    """`refresh` polls the catalogs while calls wait."""

    def __init__(self, refresh: Callable[[], None], now: Callable[[], float], call_later: CallLater) -> None:
        self.refresh = refresh
        self._now = now
        self._call_later = call_later
        self._calls = WaitQueue()
        self.size_bytes = 0
        """Only for a metric: the pool is charged for the calls anyway."""
        self._is_ticking = False

    def hold(self, retry: Resume, size_bytes: int, deadline: float, error: Status) -> None:
        """`retry` gets None, or `error` at `deadline`; never within this call."""
        self.size_bytes += size_bytes + CALL_BYTES
        self._calls.add(partial(self._resume, retry, size_bytes + CALL_BYTES), deadline, error=error)
        if not self._is_ticking:
            self._is_ticking = True
            self.refresh()
            self._call_later(TICK_S, lambda: self._tick(1))

    def release(self, error: Status | None = None) -> None:
        """Retries all calls in order of arrival, or fails them."""
        self._calls.resume_all(error)

    def _resume(self, retry: Resume, size_bytes: int, error: Status | None) -> None:
        self.size_bytes -= size_bytes
        retry(error)

    def _tick(self, tick_count: int) -> None:
        self._calls.expire(self._now())
        if tick_count % RETRY_TICKS == 0:
            self.release()
        self._is_ticking = bool(self._calls)
        if self._is_ticking:
            if tick_count < URGENT_TICKS or tick_count % RETRY_TICKS == 0:
                self.refresh()
            self._call_later(TICK_S, lambda: self._tick(tick_count + 1))
