"""Holds a keyspace's calls while it has no route or rejects them, bounded by bytes and deadline."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.timers import CallLater
from kvorum.errors import Status
from kvorum.proxy.namespaces.response_filter import Retry

KEYSPACE_BYTES: Final = 16 << 20
CALL_BYTES: Final = 2048
"""A call counts as its request plus this overhead."""

TICK_S: Final = 0.02
URGENT_TICKS: Final = 20
"""A move is usually over by then, so the catalogs are polled less often."""
RETRY_TICKS: Final = 10
"""Calls are also retried without a change of the catalog: a member may have lagged, or a login may have expired."""


@dataclass
class HeldTotal:
    """The held bytes of all of a worker's keyspaces."""

    size_bytes: int = 0


class HeldCalls:
    """`refresh` polls the catalogs while calls wait."""

    def __init__(
        self, total: HeldTotal, refresh: Callable[[], None], now: Callable[[], float], call_later: CallLater
    ) -> None:
        self._total = total
        self.refresh = refresh
        self._now = now
        self._call_later = call_later
        self._calls: list[tuple[Retry, int, float, Status]] = []
        self._size_bytes = 0
        self._is_ticking = False

    def hold(self, retry: Retry, size_bytes: int, deadline: float, error: Status) -> None:
        """`retry` gets None, or `error` at `deadline`; never within this call."""
        size_bytes += CALL_BYTES
        if self._size_bytes >= KEYSPACE_BYTES or self._total.size_bytes >= shares.queues:
            self._call_later(0, lambda: retry(errors.REQUEST_TOO_MANY_REQUESTS))
            return
        self._calls.append((retry, size_bytes, deadline, error))
        self._add_bytes(size_bytes)
        if not self._is_ticking:
            self._is_ticking = True
            self.refresh()
            self._call_later(TICK_S, lambda: self._tick(1))

    def release(self, error: Status | None = None) -> None:
        """Retries all calls in order of arrival, or fails them."""
        calls, self._calls = self._calls, []
        self._add_bytes(-self._size_bytes)
        for retry, *_ in calls:
            retry(error)

    def _tick(self, tick_count: int) -> None:
        now = self._now()
        expired = [call for call in self._calls if call[2] <= now]
        if expired:
            self._calls = [call for call in self._calls if call[2] > now]
        for retry, size_bytes, _, error in expired:
            self._add_bytes(-size_bytes)
            retry(error)
        if tick_count % RETRY_TICKS == 0:
            self.release()
        self._is_ticking = bool(self._calls)
        if self._is_ticking:
            if tick_count < URGENT_TICKS or tick_count % RETRY_TICKS == 0:
                self.refresh()
            self._call_later(TICK_S, lambda: self._tick(tick_count + 1))

    def _add_bytes(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._total.size_bytes += size_bytes
