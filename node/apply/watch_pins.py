"""Retains a keyspace's history for the watchers that were current until a burst or a large revision left them behind.

A large revision is pinned while clients keep reading, and so is a burst that a compaction follows shortly. Probes find
the watchers' positions, so that a compaction waits only for history that some watcher lacks.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.node.apply.mvcc.deleted_rows import DeletedRows
from kvorum.node.apply.mvcc.state import MvccState, Pin
from kvorum.node.apply.reads.pieces import MAX_STALL_S
from kvorum.node.links.events import Positions

BURST_PIN_S: Final = 3.0

INTERVAL_S: Final = 0.5
"""Between the pins of bursts, and between the probes for a large revision."""

URGENT_INTERVAL_S: Final = 0.05
"""Between probes while a compaction waits."""


@dataclass(slots=True)
class _Retention:
    idle_s: float
    created_at: float
    read_at: float
    deleted_rows: DeletedRows | None


class WatchPins:
    def __init__(self, mvcc: MvccState, now: Callable[[], float]) -> None:
        self._mvcc, self._now = mvcc, now
        self._pins: dict[Pin, _Retention] = {}
        self._reading = 0
        self._burst_at = self.probed_at = -inf

    def add(self, revision: int, idle_s: float) -> None:
        """`idle_s` is 0 for a burst. Compaction deletes nothing between a revision's execution and this call, although
        it may be scheduled."""
        now = self._now()
        if idle_s or now >= self._burst_at + INTERVAL_S:
            self._burst_at = self._burst_at if idle_s else now
            pin = Pin(revision - 1)
            self._mvcc.pins.add(pin)
            self._pins[pin] = _Retention(idle_s, now, now, self._mvcc.deleted_rows.get(revision))

    def revisions(self) -> list[int]:
        return [pin.revision for pin in self._pins]

    @property
    def probe_at(self) -> float:
        if any(pin.revision < self._mvcc.compacted_revision for pin in self._pins):
            return self.probed_at + URGENT_INTERVAL_S
        return self.probed_at + INTERVAL_S if any(item.idle_s for item in self._pins.values()) else inf

    def on_positions(self, positions: Positions) -> None:
        """A pin moves only as far as a compaction requires, so it still covers later bursts."""
        self._reading = positions.reading
        for pin, retention in self._pins.items():
            if not retention.idle_s or pin.revision >= positions.unconfirmed:
                pin.revision = max(pin.revision, min(positions.needed - 1, self._mvcc.compacted_revision))

    def expire(self, now: float) -> None:
        in_use = {pin.revision for pin in self._mvcc.pins if pin not in self._pins}  # Each read has its own pin.
        for pin, retention in list(self._pins.items()):
            if retention.idle_s and (pin.is_renewed or pin.revision in in_use):
                retention.read_at, pin.is_renewed = now, False
            is_idle = now >= retention.read_at + (retention.idle_s or BURST_PIN_S)
            # Only a compaction extends a burst's pin, or a watcher that always lags would delay each one.
            may_extend = retention.idle_s or pin.revision < self._mvcc.compacted_revision
            if now >= retention.created_at + MAX_STALL_S or (is_idle and not (may_extend and self._reading)):
                del self._pins[pin]
            elif is_idle:
                pin.revision, retention.deleted_rows = max(pin.revision, self._reading - 1), None
