"""Finds the reads that a blocked apply process can neither serve nor time out (P13).

Apply blocks when the store's disk hangs, and on a single voter also when the WAL's does. While it runs, however slowly,
a range has no timeout in the front.
"""

from kvorum.node.front.dispatch.table import CallTable
from kvorum.node.links.requests import DEFERRABLE, FIRST_READ_SEQUENCE, LINEARIZABLE, READ, Op
from kvorum.node.links.shared_indexes import SharedIndexes


class ApplyStall:
    def __init__(self, indexes: SharedIndexes) -> None:
        self._indexes = indexes
        self._ticks = 0
        self._ticked_at = 0.0
        self.abandoned = 0
        """The reads that have timed out during this stall. They still occupy apply's queue."""

    def take_overdue(self, table: CallTable, cutoff: float, now: float) -> list[int]:
        """The reads that have waited for a whole timeout in which apply has not run. Call it on every tick."""
        ticks = self._indexes.apply_ticks
        if ticks != self._ticks or not ticks:  # without a tick, apply is still starting
            self._ticks, self._ticked_at, self.abandoned = ticks, now, 0
        if self._ticked_at > cutoff:
            return []
        overdue = [
            sequence
            for sequence, pending in table.items()
            if sequence >= FIRST_READ_SEQUENCE and pending.arrived_at < cutoff and _may_abandon(pending.record)
        ]
        self.abandoned += len(overdue)
        return overdue


def _may_abandon(record: bytes) -> bool:
    """A defragmentation continues in its thread, and a v2 read without these flags may register a watch."""
    _, op, flags, _, _ = READ.unpack_from(record)
    return bool(op not in (Op.DEFRAGMENT, Op.V2_READ) or flags & (LINEARIZABLE | DEFERRABLE))
