"""Estimates the memory that stored keys, leases and keyspaces take, and reports when it exceeds their share.

The member continues in that case: rejecting a write would make its result depend on one member's memory.
"""

from __future__ import annotations

from typing import Final

from kvorum.base.runtime.memory import MIB, shares
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.admission.pool import usage_metrics
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.maintenance.scheduler import BackgroundJob

KEY_BYTES: Final = 120
LEASE_BYTES: Final = 500
KEYSPACE_BYTES: Final = 12 << 10
"""Typical sizes in the apply process; a key's is for a name of 50 bytes."""

INTERVAL_S: Final = 10.0
KEYSPACES_PER_TICK: Final = 1024


def _max_bytes() -> int:
    """The other shares are hardly ever all full, so a small excess is no reason for an alarm."""
    return max(shares.stored_state, shares.limit_bytes // 4)


class StoredStateMonitor(BackgroundJob):
    def __init__(self, keyspaces: Keyspaces, logger: Logger) -> None:
        self._keyspaces = keyspaces
        self._logger = logger
        self._uncounted: list[int] = []
        self._counted_bytes = 0
        self._named_bytes = 0
        """As of the last complete count."""
        self._count_at = 0.0
        self._was_over = False

    @property
    def size_bytes(self) -> int:
        return self._size_of(self._keyspaces.default) + self._named_bytes

    def tick(self, now: float) -> None:
        if self._uncounted or now >= self._count_at:
            self._count_named(now)
        size_bytes = self.size_bytes
        if size_bytes > _max_bytes() and not self._was_over:
            self._logger.warn(
                "stored keys and leases use too much of the memory limit; raise --memory-limit",
                estimated_mib=size_bytes // MIB,
                limit_mib=shares.limit_bytes // MIB,
            )
        self._was_over = size_bytes > _max_bytes() * (0.9 if self._was_over else 1)

    def metrics(self) -> MetricValues:
        size_bytes = self.size_bytes
        return usage_metrics({"stored_state": size_bytes}, {"stored_state"} if size_bytes > _max_bytes() else set())

    def _count_named(self, now: float) -> None:
        named = self._keyspaces.named
        if not self._uncounted:
            self._uncounted, self._counted_bytes, self._count_at = list(named), 0, now + INTERVAL_S
        keyspaces = filter(None, map(named.get, self._uncounted[-KEYSPACES_PER_TICK:]))
        self._counted_bytes += sum(KEYSPACE_BYTES + self._size_of(keyspace) for keyspace in keyspaces)
        del self._uncounted[-KEYSPACES_PER_TICK:]
        if not self._uncounted:
            self._named_bytes = self._counted_bytes

    @staticmethod
    def _size_of(keyspace: KeyspaceMachine) -> int:
        return KEY_BYTES * len(keyspace.store.mvcc.current.index) + LEASE_BYTES * len(keyspace.lessor)
