"""Rate limits for requests and bytes: a second's worth may come at once."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.proxy.tenants.shared_usage import Column

_SECOND_NS: Final = 10**9
_NEVER_NS: Final = (1 << 63) - 1


class TokenBucket:
    """Filled with `rate` tokens a second, and holds at most a second's worth, but at least one.

    A refused request takes nothing, so a tenant that asks too often still gets its rate.
    """

    __slots__ = ("_at", "_level", "capacity", "rate")

    def __init__(self, rate: float, now: float) -> None:
        self.rate = rate
        self.capacity = max(rate, 1.0)
        self._level = self.capacity
        self._at = now

    def set_rate(self, rate: float) -> None:
        """From now on; what is in the bucket stays, as far as it fits."""
        self.rate = rate
        self.capacity = max(rate, 1.0)
        self._level = min(self._level, self.capacity)

    def take(self, now: float) -> bool:
        """Whether one more request may go on at `now` (seconds of any clock that does not go back)."""
        level = self._level + (now - self._at) * self.rate
        if level > self.capacity:
            level = self.capacity
        self._at = now
        if level < 1.0:
            self._level = level
            return False
        self._level = level - 1.0
        return True

    def spend(self, tokens: float) -> None:
        """Others took these from the same allowance; the level may fall below nothing, by at most a second's worth."""
        self._level = max(self._level - tokens, -self.capacity)


class ByteRate:
    """Bytes per second. A call passes unless the tenant is in debt, and is then charged in full: a reply's size is not
    known in advance, and a value larger than the rate must not be rejected forever.

    The state is the time at which the debt is paid, plus one second, on the monotonic clock that all workers share.
    """

    __slots__ = ("_now", "_paid_at", "limit", "total_bytes")

    def __init__(self, paid_at: Column, now: Callable[[], float]) -> None:
        self._paid_at = paid_at
        self._now = now
        self.limit: int | None = None
        self.total_bytes = 0
        """Charged by this worker."""

    def set_limit(self, limit: int | None) -> None:
        """A new limit starts without debt."""
        if limit != self.limit:
            self.limit = limit
            self._paid_at.set(0)

    @property
    def is_exceeded(self) -> bool:
        return self.limit is not None and self._paid_at.greatest() >= int(self._now() * _SECOND_NS) + _SECOND_NS

    def charge(self, size_bytes: int) -> None:
        self.total_bytes += size_bytes
        if self.limit is not None:
            start = max(self._paid_at.greatest(), int(self._now() * _SECOND_NS))
            self._paid_at.set(min(start + size_bytes * _SECOND_NS // self.limit, _NEVER_NS))
