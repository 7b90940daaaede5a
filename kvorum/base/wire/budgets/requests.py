"""Bounds the requests that one process receives and executes, over all its connections.

A large request *reserves* its announced size before the server receives the rest of it, and holds that until it is
finished. So a request with a reservation can always complete, however many others are half received. The others wait in
order of arrival, while flow control slows their senders. Data that was already in flight for them is buffered within a
second limit, beyond which they are rejected.
"""

from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvorum.base.runtime.memory import UNLIMITED, shares
from kvorum.base.timers import CallLater
from kvorum.base.wire.http2.frames import DEFAULT_FRAME_SIZE

SMALL_BYTES: Final = DEFAULT_FRAME_SIZE
"""A request up to this size fits in one frame, so it is not interleaved with others, and needs no reservation."""

TICK_S: Final = 1.0
STALL_TICKS: Final = 5
"""While others wait, a sender loses its reservation if it sends less than `SMALL_BYTES` in this many ticks. Time is
counted in ticks, so that a pause of the server is not held against the client."""


@dataclass(slots=True)
class Reservation:
    tenant: Hashable
    size_bytes: int
    on_reserved: Callable[[], None]
    received_bytes: Callable[[], int | None]
    """How much of the request has arrived; None once it is complete."""
    on_stalled: Callable[[], None]
    """Must fail the request, and release it."""
    progress_bytes: int = 0
    idle_ticks: int = 0


class RequestBudget:
    """A request is any hashable object. Without `is_limited`, nothing waits and nothing is rejected."""

    def __init__(self, call_later: CallLater, *, is_limited: bool = True) -> None:
        self._call_later = call_later
        # A member accepts writes in flight up to the whole share, which leaves a quarter of it to small ones. A busy
        # tenant stops at half, so that its waiting or parked writes cannot block those of the others.
        self._max_bytes = shares.requests * 3 // 4 if is_limited else UNLIMITED
        self._max_busy_bytes = shares.requests // 2 if is_limited else UNLIMITED
        self._max_buffered_bytes = shares.input if is_limited else UNLIMITED
        self.reserved_bytes = 0
        self.buffered_bytes = 0
        """The input that no handler has received yet, with or without a reservation. The transports maintain it."""
        self._reserved: dict[Hashable, Reservation] = {}
        self._reserved_by_tenant: Counter[Hashable] = Counter()
        self._waiting: dict[Hashable, dict[Hashable, Reservation]] = {}
        self._tenant_of_waiting: dict[Hashable, Hashable] = {}
        self._is_scheduled = self._is_ticking = False

    @property
    def has_waiters(self) -> bool:
        return bool(self._waiting)

    @property
    def is_filling(self) -> bool:
        """Whether connections that only have waiting requests should not be read."""
        return self.buffered_bytes > self._max_buffered_bytes // 4

    def must_reject(self, *, is_small: bool) -> bool:
        """Whether a request without a reservation may not buffer more input."""
        return self.buffered_bytes > self._max_buffered_bytes * (1.25 if is_small else 1)

    def __contains__(self, request: Hashable) -> bool:
        return request in self._reserved or request in self._tenant_of_waiting

    def reserve(self, request: Hashable, reservation: Reservation) -> bool:
        """Returns whether the request has its reservation now. Otherwise `on_reserved` is called later."""
        if reservation.tenant not in self._waiting and self._fits(reservation):
            self._add(request, reservation)
            return True
        self._waiting.setdefault(reservation.tenant, {})[request] = reservation
        self._tenant_of_waiting[request] = reservation.tenant
        if not self._is_ticking:
            self._is_ticking = True
            self._call_later(TICK_S, self._tick)
        return False

    def release(self, request: Hashable) -> None:
        """The request is finished, whether it has a reservation, waits for one or never needed one."""
        if (reservation := self._reserved.pop(request, None)) is not None:
            self.reserved_bytes -= reservation.size_bytes
            self._reserved_by_tenant[reservation.tenant] -= 1
            if not self._reserved_by_tenant[reservation.tenant]:
                del self._reserved_by_tenant[reservation.tenant]
        elif request in self._tenant_of_waiting:
            self._stop_waiting(request)
        else:
            return
        if self._waiting and not self._is_scheduled:
            # Not now: the handler that is responding has not finished its own accounting.
            self._is_scheduled = True
            self._call_later(0, self._admit)

    def detach(self, request: Hashable) -> Callable[[], None] | None:
        """Lets a reservation outlast its request. Returns the function that releases it, if there is one."""
        if (reservation := self._reserved.pop(request, None)) is None:
            return None
        self._reserved[key := object()] = reservation
        return partial(self.release, key)

    def _fits(self, reservation: Reservation) -> bool:
        max_bytes = self._max_busy_bytes if reservation.tenant in self._reserved_by_tenant else self._max_bytes
        return not self._reserved or self.reserved_bytes + reservation.size_bytes <= max_bytes

    def _add(self, request: Hashable, reservation: Reservation) -> None:
        self._reserved[request] = reservation
        self._reserved_by_tenant[reservation.tenant] += 1
        self.reserved_bytes += reservation.size_bytes

    def _stop_waiting(self, request: Hashable) -> None:
        tenant = self._tenant_of_waiting.pop(request)
        del self._waiting[tenant][request]
        if not self._waiting[tenant]:
            del self._waiting[tenant]

    def _admit(self) -> None:
        self._is_scheduled = False
        for tenant in sorted(self._waiting, key=self._reserved_by_tenant.__getitem__):
            while tenant in self._waiting:
                request, reservation = next(iter(self._waiting[tenant].items()))
                if not self._fits(reservation):
                    if tenant not in self._reserved_by_tenant:
                        return  # smaller requests must not overtake it for ever
                    break
                self._stop_waiting(request)
                self._add(request, reservation)
                if tenant in self._waiting:
                    self._waiting[tenant] = self._waiting.pop(tenant)  # behind the other tenants
                reservation.on_reserved()

    def _tick(self) -> None:
        for reservation in list(self._reserved.values()):
            if (received_bytes := reservation.received_bytes()) is None:
                continue
            reservation.idle_ticks += 1
            if received_bytes >= reservation.progress_bytes + SMALL_BYTES:
                reservation.progress_bytes, reservation.idle_ticks = received_bytes, 0
            elif reservation.idle_ticks >= STALL_TICKS and self._waiting:
                reservation.on_stalled()
        self._is_ticking = bool(self._waiting)
        if self._is_ticking:
            self._call_later(TICK_S, self._tick)
