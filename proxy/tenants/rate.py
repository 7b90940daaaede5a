"""Per-tenant rate limits for requests and bytes, with a burst of one second."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from kvorum.base.timers import CallLater
from kvorum.proxy.tenants.shared_usage import Column
from kvorum.proxy.tenants.shares import SharedRate

_SECOND_NS: Final = 10**9
_NEVER_NS: Final = (1 << 63) - 1

_MIN_PAUSE_S: Final = 0.005
_MAX_PAUSE_S: Final = 1.0
"""Bounds on a Pacer's timer. The upper one lets a raised limit take effect."""


class PerProxyRate:
    """A limit in units (bytes, requests or new watches) per second, which holds for all workers of one proxy.

    Each unit that is charged takes `1 / limit` seconds to pay off. The only state is the time at which all units are
    paid, on the monotonic clock that all workers share. That time may be up to a second ahead, which is the burst.
    """

    __slots__ = ("_keeps_debt", "_now", "_paid_at", "limit", "total_bytes")

    def __init__(self, paid_at: Column, now: Callable[[], float], *, keeps_debt: bool = False) -> None:
        self._paid_at = paid_at
        self._now = now
        self._keeps_debt = keeps_debt
        self.limit: float | None = None
        self.total_bytes = 0
        """Charged by this worker."""

    def set_limit(self, limit: float | None) -> None:
        """A new limit starts with a full burst. With `keeps_debt`, a tenant in debt keeps only the units that it had
        left."""
        if limit == self.limit:
            return
        previous, self.limit = self.limit, limit
        now_ns = int(self._now() * _SECOND_NS)
        debt_ns = self._paid_at.own() - now_ns  # each worker converts its own entry, when it gets the new limit
        if self._keeps_debt and previous is not None and limit is not None and debt_ns > 0:
            units_left = max(previous, 1) - debt_ns * previous / _SECOND_NS
            self._paid_at.set(min(now_ns + int((max(limit, 1) - units_left) * _SECOND_NS // limit), _NEVER_NS))
        else:
            self._paid_at.set(0)

    @property
    def is_exceeded(self) -> bool:
        """Whether the burst is used up. Until then a call passes and is charged in full: a reply's size is not known in
        advance, and a value larger than the rate must not be rejected forever."""
        return self.limit is not None and self._paid_at.maximum() >= int(self._now() * _SECOND_NS) + _SECOND_NS

    def charge(self, size_bytes: int) -> None:
        self.total_bytes += size_bytes
        if self.limit is not None:
            start = max(self._paid_at.maximum(), int(self._now() * _SECOND_NS))
            self._paid_at.set(min(start + int(size_bytes * _SECOND_NS // self.limit), _NEVER_NS))

    def take(self) -> bool:
        """Charges one request if all of it fits in the burst, which holds at least one. There must be a limit.

        A rejected request is not charged, so a tenant over its limit still gets its full rate.
        """
        assert self.limit is not None
        now_ns, cost_ns = int(self._now() * _SECOND_NS), int(_SECOND_NS // self.limit)
        paid_at = self._paid_at.maximum()
        if paid_at <= now_ns:
            paid_at = now_ns
        elif paid_at + cost_ns > now_ns + _SECOND_NS:
            return False
        self._paid_at.set(min(paid_at + cost_ns, _NEVER_NS))
        return True


Rate = PerProxyRate | SharedRate


class Pacer:
    """A request rate that delays instead of rejecting. Waiting clients get one request each, round-robin."""

    def __init__(self, rate: Rate) -> None:
        self._rate = rate
        self.waiting: OrderedDict[object, Callable[[], None]] = OrderedDict()
        self._has_timer = False

    def take(self, client: object, resume: Callable[[], None], call_later: CallLater) -> bool:
        """Whether the request may run now. Otherwise `resume` is called when it may."""
        if not self.waiting and not self._rate.is_exceeded:
            self._rate.charge(1)
            return True
        self.waiting[client] = resume
        self._arm_timer(call_later)
        return False

    def _arm_timer(self, call_later: CallLater) -> None:
        if self.waiting and not self._has_timer:
            self._has_timer = True
            delay_s = 1 / self._rate.limit if self._rate.limit else 0
            call_later(min(max(delay_s, _MIN_PAUSE_S), _MAX_PAUSE_S), lambda: self._release(call_later))

    def _release(self, call_later: CallLater) -> None:
        while self.waiting and not self._rate.is_exceeded:
            self._rate.charge(1)
            self.waiting.popitem(last=False)[1]()
        self._has_timer = False
        self._arm_timer(call_later)
