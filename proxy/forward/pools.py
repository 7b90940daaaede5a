"""The memory limits and counters of sharing, which are common to all keyspaces of a proxy worker."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from weakref import WeakValueDictionary

from kvorum.base.runtime.memory import shares
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.wire.admission.pool import MemoryPool, usage_metrics
from kvorum.proxy.settings.dialing import WINDOW_BYTES
from kvorum.server.clients.renewals import Renewals


class Pool:
    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.size_bytes = 0
        self._shares: WeakValueDictionary[Hashable, Share] = WeakValueDictionary()

    @property
    def free_bytes(self) -> int:
        return self.max_bytes - self.size_bytes

    def count(self, size_bytes: int) -> None:
        """Adds to the size; a negative number frees memory."""
        self.size_bytes += size_bytes

    def share_of(self, tenant: Hashable | None) -> Pool | Share:
        """The part that a tenant may use; the whole pool if the proxy has no tenants."""
        return self if tenant is None else self._shares.setdefault(tenant, Share(self))


class Share:
    """A tenant's part of a pool. It grows only while it leaves as much free as it holds, so that others find space."""

    __slots__ = ("__weakref__", "_pool", "_size_bytes")

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._size_bytes = 0

    @property
    def free_bytes(self) -> int:
        return (self._pool.free_bytes - self._size_bytes) // 2

    def count(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._pool.count(size_bytes)


class RelaySlots:
    """Starts further relays of oversized watch responses only while few are active, since each buffers a window."""

    def __init__(self) -> None:
        self._max_active = max(2, shares.events // (2 * WINDOW_BYTES))
        self.active: set[Callable[[], None]] = set()
        """A relay that resumes adds itself, also beyond the limit: finishing it frees its memory."""
        self.waiting: dict[Callable[[], None], None] = {}

    def acquire(self, start: Callable[[], None]) -> None:
        """Calls `start` once it has a slot, possibly now."""
        self.waiting[start] = None
        self._start_next()

    def release(self, start: Callable[[], None]) -> None:
        """Frees its slot, or ends its wait."""
        self.waiting.pop(start, None)
        self.active.discard(start)
        self._start_next()

    def _start_next(self) -> None:
        if self.waiting and len(self.active) < self._max_active:
            del self.waiting[start := next(iter(self.waiting))]
            self.active.add(start)
            start()


class Pools:
    def __init__(self, memory: MemoryPool) -> None:
        self.memory = memory
        self.renewals = Renewals()
        self.relays = RelaySlots()
        self.events = Pool(shares.events)
        self.lists = Pool(shares.lists)
        self.is_draining = False
        self.upstream_events = 0
        self.upstream_lists = 0
        self.shared_lists = 0
        self.permission_checks = 0
        self.upstream_renewals = 0
        self.renewal_batches = 0
        self.hedged_renewals = 0

    def metrics(self) -> MetricValues:
        usage = usage_metrics({"events": self.events.size_bytes, "lists": self.lists.size_bytes}, set())
        return {
            **sum_metrics([self.memory.metrics(), usage]),
            "kvorum_grpc_proxy_event_buffer_bytes": self.events.size_bytes,
            "kvorum_grpc_proxy_shared_list_bytes": self.lists.size_bytes,
            "kvorum_grpc_proxy_upstream_events_total": self.upstream_events,
            "kvorum_grpc_proxy_upstream_lists_total": self.upstream_lists,
            "kvorum_grpc_proxy_shared_lists_total": self.shared_lists,
            "kvorum_grpc_proxy_permission_checks_total": self.permission_checks,
            "kvorum_grpc_proxy_upstream_renewals_total": self.upstream_renewals,
            "kvorum_grpc_proxy_renewal_batches_total": self.renewal_batches,
            "kvorum_grpc_proxy_hedged_renewals_total": self.hedged_renewals,
        }
