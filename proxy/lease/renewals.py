"""The pure core of the proxy's keep-alive coalescing: decides which keep-alives become upstream renewals.

A lease is renewed upstream at most once per interval (a third of its TTL), however many streams request it:

- Requests that arrive while a renewal is in flight share its response.
- A request shortly after a renewal gets the remaining TTL, rounded down so that it is never overstated.
- A member would have renewed on each such request, so the lease is *owed* a renewal at the end of the interval. It
  therefore lives at least as long as without the proxy.
- A stream's second request since a renewal forces a new one, at the earliest `REPEAT_S` after the last. So does any
  request when less than a second remains.

An unknown lease (TTL 0) is reported to the waiting streams and not cached.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import chain, islice, takewhile
from typing import Final

from kvorum.pb.relay_pb2 import RelayedRenewalResponse
from kvorum.pb.rpc_pb2 import LeaseKeepAliveResponse, ResponseHeader

REPEAT_S: Final = 0.1
"""Minimum interval between renewals forced by repeated requests."""

MAX_INTERVAL_S: Final = 60.0
"""Maximum interval. It bounds the time to notice a lease revoked elsewhere, and ensures that an owed renewal is sent
while the client's token (five minutes by default) is valid."""

MAX_LEASES: Final = 100_000
"""Leases tracked, at about 700 bytes each. Beyond the limit a renewal serves only requests already waiting."""

MAX_IN_FLIGHT: Final = 10_000
"""Renewals in flight. Further ones are queued."""

KeepAliveRef = tuple[int, int]
"""A keep-alive request: (stream number, request token within the stream)."""

LeaseKey = int | tuple[int, str]
"""A lease ID; with the caller's token if the stream serves several, since a renewal is authorized for only one."""


class UnmatchedResponse(ValueError):
    """An upstream response belongs to no renewal in flight."""


def id_of(key: LeaseKey) -> int:
    return key if isinstance(key, int) else key[0]


def _interval_s(ttl_s: int) -> float:
    return min(ttl_s / 3, MAX_INTERVAL_S)


class _Lease:
    """The state of a lease that has pending requests or was renewed within the last interval."""

    __slots__ = (
        "due_at",
        "header",
        "heap_at",
        "hedged",
        "needs_renewal",
        "renewed_at",
        "requested_at",
        "sent_at",
        "served",
        "ttl_s",
        "waiting",
    )

    def __init__(self) -> None:
        self.waiting: dict[int, list[int]] = {}
        """Tokens by stream."""
        self.served: set[int] = set()
        """Streams that have received a response since the last renewal."""
        self.hedged: Iterable[int] = ()
        """Streams that another member has served while this renewal was pending."""
        self.ttl_s = 0
        """The TTL from the last renewal; 0 before the first."""
        self.header = b""
        """That response's header, encoded: a message object would cost another 500 bytes per lease."""
        self.renewed_at = 0.0
        """When that renewal was sent: the member renewed no earlier."""
        self.requested_at = 0.0
        """Time of the last request that was served locally or joined a renewal in flight."""
        self.needs_renewal = False
        """Whether there was such a request since the last renewal."""
        self.sent_at: float | None = None
        self.due_at = 0.0
        self.heap_at = -1.0
        """The time of the valid heap entry; -1 if there is none."""

    def waiting_requests(self) -> list[KeepAliveRef]:
        return [(stream, token) for stream, tokens in self.waiting.items() for token in tokens]

    def add_waiter(self, stream: int, tokens: list[int]) -> None:
        waiting = self.waiting.get(stream)
        if waiting is None:
            self.waiting[stream] = tokens
        else:
            waiting += tokens


Renewal = tuple[LeaseKey, _Lease]


class Renewals:
    """The renewal scheduler for one upstream stream. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._leases: dict[LeaseKey, _Lease] = {}
        self._keys_by_id: dict[int, set[LeaseKey]] = {}  # only keys with a token
        self._queue: dict[LeaseKey, None] = {}  # to be sent, in this order
        self._in_flight: OrderedDict[int, Renewal] = OrderedDict()  # by number, the oldest first
        self._window = MAX_IN_FLIGHT
        self._heap: list[tuple[float, LeaseKey]] = []
        self.renewals = 0
        """How many were taken. This is also the number of the last one."""

    @property
    def is_idle(self) -> bool:
        return not self._leases and not self._in_flight

    @property
    def has_queued(self) -> bool:
        return bool(self._queue) and len(self._in_flight) < self._window

    @property
    def needs_stream(self) -> bool:
        return bool(self._queue or self._in_flight)

    @property
    def oldest_sent_at(self) -> float | None:
        return next(iter(self._in_flight.values()))[1].sent_at if self._in_flight else None

    @property
    def due_at(self) -> float | None:
        return self._heap[0][0] if self._heap else None

    def on_keep_alive(self, stream: int, token: int, key: LeaseKey, now: float) -> bytes | None:
        """Handles a keep-alive. Returns an encoded response, or None if it must wait for a renewal."""
        lease = self._leases.get(key)
        if lease is None:
            lease = self._add(key, _Lease())
        if lease.ttl_s and lease.sent_at is None and key not in self._queue:
            remaining_s = int(lease.renewed_at + lease.ttl_s - now)
            is_recent = now < lease.renewed_at + _interval_s(lease.ttl_s)  # the tick that ends the interval may be late
            if is_recent and remaining_s >= 1 and stream not in lease.served:
                lease.served.add(stream)
                lease.needs_renewal = True
                lease.requested_at = now
                header = ResponseHeader.FromString(lease.header)
                return LeaseKeepAliveResponse(header=header, ID=id_of(key), TTL=remaining_s).SerializeToString()
            if now < lease.renewed_at + REPEAT_S:
                if not lease.waiting:
                    self._schedule_check(key, lease, lease.renewed_at + REPEAT_S)
                lease.add_waiter(stream, [token])
                return None
        lease.add_waiter(stream, [token])
        if lease.sent_at is None:
            self._queue[key] = None
        else:
            lease.requested_at = now
        return None

    def remove_stream(self, stream: int, keys: Iterable[LeaseKey]) -> None:
        """Drops a closed stream's pending requests, and renewals that no other stream needs."""
        for key in keys:
            lease = self._leases.get(key)
            if lease is not None and lease.waiting.pop(stream, None) is not None:
                self._drop_if_unneeded(key, lease)

    def take_due(self, now: float, limit: int) -> list[LeaseKey]:
        """The leases to be renewed now, at most `limit` of them, for the caller to send in this order. They have
        consecutive numbers, up to `renewals`."""
        taken: list[LeaseKey] = []
        capacity = min(limit, self._window - len(self._in_flight))
        for key in list(islice(self._queue, max(0, capacity))):
            del self._queue[key]
            lease = self._leases[key]
            if not lease.waiting:
                assert lease.needs_renewal and lease.ttl_s
                if now >= lease.requested_at + lease.ttl_s:  # the upstream outage outlasted every promised TTL
                    self._remove(key)
                    continue
            lease.sent_at = now
            self.renewals += 1
            self._in_flight[self.renewals] = key, lease
            taken.append(key)
        return taken

    def lease_id_of(self, number: int) -> int:
        """The lease of a renewal in flight. Raises UnmatchedResponse if there is none with this number."""
        if number not in self._in_flight:
            raise UnmatchedResponse(f"response to the unknown renewal {number}")
        return id_of(self._in_flight[number][0])

    def on_response(
        self, reply: LeaseKeepAliveResponse | RelayedRenewalResponse, number: int = 0
    ) -> list[KeepAliveRef]:
        """Returns the requests that an upstream response completes. One without a number belongs to the oldest renewal
        (L7). Raises UnmatchedResponse if it matches none."""
        number = number or next(iter(self._in_flight), 0)
        if number not in self._in_flight or id_of(self._in_flight[number][0]) != reply.ID:
            raise UnmatchedResponse(f"out-of-order response for lease {reply.ID:016x}")
        key, lease = self._in_flight.pop(number)
        if not self._queue:
            self._window = MAX_IN_FLIGHT
        sent_at, lease.sent_at = lease.sent_at, None
        assert sent_at is not None
        requests = lease.waiting_requests()
        if self._leases.get(key) is not lease:  # revoked since it was sent
            return requests
        if reply.TTL <= 0 or len(self._leases) > MAX_LEASES:
            self._remove(key)
            return requests
        lease.ttl_s = reply.TTL
        lease.header = reply.header.SerializeToString()
        lease.renewed_at = sent_at
        lease.needs_renewal = lease.requested_at > sent_at  # a member would have renewed once more
        lease.served, lease.hedged = {*lease.waiting, *lease.hedged}, ()
        lease.waiting.clear()
        self._schedule_check(key, lease, sent_at + _interval_s(reply.TTL))
        return requests

    def overdue(self, sent_by: float, limit: int, *, is_blocked: bool) -> list[Renewal]:
        """The renewals that are still needed although they were sent by that time, or cannot be sent."""
        sent = takewhile(lambda renewal: (renewal[1].sent_at or 0) <= sent_by, self._in_flight.values())
        is_blocked = is_blocked or len(self._in_flight) >= MAX_IN_FLIGHT
        queued = ((key, self._leases[key]) for key in (self._queue if is_blocked else ()))
        needed = (
            (key, lease)
            for key, lease in chain(sent, queued)
            if self._leases.get(key) is lease
            and (
                lease.waiting
                or (lease.needs_renewal and lease.requested_at > max(lease.renewed_at, sent_by - lease.ttl_s))
            )
        )
        return list(islice(needed, limit))

    def on_hedged(self, renewal: Renewal, reply: RelayedRenewalResponse, sent_at: float) -> list[KeepAliveRef]:
        """Returns the requests that another member's successful response completes. The original renewal goes on, and
        covers the requests that arrived after `sent_at`."""
        key, lease = renewal
        is_pending = lease.sent_at is not None or key in self._queue
        if self._leases.get(key) is not lease or not is_pending or lease.renewed_at > sent_at:
            return []
        requests = lease.waiting_requests()
        lease.hedged = {*lease.waiting, *lease.hedged}
        lease.waiting.clear()
        lease.ttl_s, lease.header, lease.renewed_at = reply.TTL, reply.header.SerializeToString(), sent_at
        lease.needs_renewal, lease.requested_at = True, max(lease.requested_at, sent_at)
        return requests

    def on_stream_lost(self) -> None:
        requeued: dict[LeaseKey, None] = {}
        while self._in_flight:
            _, (key, lease) = self._in_flight.popitem(last=False)
            lease.sent_at = None
            tracked = self._leases.get(key) or self._add(key, lease)
            if tracked is not lease:  # requested again after it was revoked
                for stream, tokens in lease.waiting.items():
                    tracked.add_waiter(stream, tokens)
            if tracked.sent_at is None:
                requeued[key] = None
        requeued.update(self._queue)
        self._queue = requeued
        for key in list(requeued):
            self._drop_if_unneeded(key, self._leases[key])

    def on_rejected(self) -> list[KeepAliveRef]:
        """Handles an upstream error caused by one renewal in flight. Returns the requests to fail.

        If several are in flight the cause is unknown, so none fails yet and they are resent one at a time.
        """
        if len(self._in_flight) != 1:
            if self._in_flight:
                self._window = 1
            self.on_stream_lost()
            return []
        _, (key, lease) = self._in_flight.popitem(last=False)
        if self._leases.get(key) is lease:
            self._remove(key)
        if not self._queue:
            self._window = MAX_IN_FLIGHT
        return lease.waiting_requests()

    def fail_waiting(self) -> list[KeepAliveRef]:
        """Returns all waiting requests, after an upstream error that applies to all. Owed renewals remain owed."""
        self._window = MAX_IN_FLIGHT
        self.on_stream_lost()
        requests: list[KeepAliveRef] = []
        for key, lease in list(self._leases.items()):
            if lease.waiting:
                requests += lease.waiting_requests()
                lease.waiting.clear()
                self._drop_if_unneeded(key, lease)
        return requests

    def discard(self, lease_id: int) -> None:
        """Drops a revoked lease's state. A response in flight may be stale too."""
        for key in list(self._keys_by_id.get(lease_id, (lease_id,))):
            if key in self._leases:
                self._discard(key)

    def _discard(self, key: LeaseKey) -> None:
        lease = self._remove(key)
        self._queue.pop(key, None)
        if lease.sent_at is None and lease.waiting:
            fresh = self._add(key, _Lease())
            fresh.waiting = lease.waiting
            self._queue[key] = None

    def tick(self, now: float) -> None:
        """Queues owed renewals that are due, and drops idle leases."""
        heap = self._heap
        while heap and heap[0][0] <= now:
            check_at, key = heappop(heap)
            lease = self._leases.get(key)
            if lease is None or lease.heap_at != check_at:
                continue
            lease.heap_at = -1.0
            if lease.due_at > check_at:
                self._schedule_check(key, lease, lease.due_at)
            elif lease.sent_at is not None or key in self._queue:
                continue  # its response schedules the next check
            elif lease.waiting or lease.needs_renewal:
                self._queue[key] = None
            else:
                self._remove(key)

    def _add(self, key: LeaseKey, lease: _Lease) -> _Lease:
        self._leases[key] = lease
        if isinstance(key, tuple):
            self._keys_by_id.setdefault(key[0], set()).add(key)
        return lease

    def _remove(self, key: LeaseKey) -> _Lease:
        if isinstance(key, tuple):
            keys = self._keys_by_id[key[0]]
            keys.remove(key)
            if not keys:
                del self._keys_by_id[key[0]]
        return self._leases.pop(key)

    def _drop_if_unneeded(self, key: LeaseKey, lease: _Lease) -> None:
        if lease.waiting or lease.needs_renewal or lease.sent_at is not None:
            return
        self._queue.pop(key, None)
        if not lease.ttl_s or lease.heap_at < 0:
            self._remove(key)

    def _schedule_check(self, key: LeaseKey, lease: _Lease, check_at: float) -> None:
        """Schedules a check of the lease. A later time is pushed only when the earlier heap entry is due."""
        lease.due_at = check_at
        if lease.heap_at < 0 or check_at < lease.heap_at:
            lease.heap_at = check_at
            heappush(self._heap, (check_at, key))
