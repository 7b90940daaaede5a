"""Retains recent event batches of one watch spec in the proxy, within a limit per buffer and one for all."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from itertools import islice
from math import inf
from operator import attrgetter
from typing import Final

from kvorum.proxy.forward.pools import Pool, Share
from kvorum.proxy.watch.batch import Batch

MAX_BUFFER_BYTES: Final = 4 << 20
"""At this limit or the pool's, the oldest batches are evicted, and watches catch up from upstream."""


class EventBuffer:
    """Holds all received events after the revision `floor`."""

    __slots__ = ("_batches", "_pool", "_size_bytes", "floor")

    def __init__(self, pool: Pool | Share, floor: int) -> None:
        self._pool = pool
        self._batches: deque[Batch] = deque()
        self._size_bytes = 0
        self.floor = floor

    def since(self, revision: int, max_bytes: float = inf) -> list[Batch]:
        """The batches with events from `revision` on, which is above the floor, until they have `max_bytes`."""
        batches: list[Batch] = []
        for batch in islice(self._batches, bisect_left(self._batches, revision, key=attrgetter("last")), None):
            part = batch.since(revision)
            assert part is not None
            batches.append(part)
            max_bytes -= part.size_bytes
            if max_bytes <= 0:
                break
        return batches

    def has_events_from(self, revision: int) -> bool:
        return bool(self._batches) and self._batches[-1].last >= revision

    def append(self, batch: Batch) -> None:
        while self._batches and not self._fits(batch):
            oldest = self._batches.popleft()
            self.floor = oldest.last
            self._count(-oldest.size_bytes)
        if self._fits(batch):
            self._batches.append(batch)
            self._count(batch.size_bytes)
        else:
            self.floor = batch.last

    def extend_back(self, older: EventBuffer) -> None:
        """Lowers the floor with a buffer that is complete at least up to it, and empties that buffer."""
        batches, floor = list(older._batches), older.floor
        older.clear()
        for batch in reversed(batches):
            part = batch.until(self.floor)
            if part is None:
                continue
            if not self._fits(part):
                return
            self._batches.appendleft(part)
            self._count(part.size_bytes)
            self.floor = part.first - 1
        self.floor = min(self.floor, floor)

    def clear(self, floor: int = 0) -> None:
        """Evicts everything, and raises the floor to at least `floor`."""
        self.floor = max(floor, self._batches[-1].last if self._batches else self.floor)
        self._batches.clear()
        self._count(-self._size_bytes)

    def _fits(self, batch: Batch) -> bool:
        return batch.size_bytes <= min(MAX_BUFFER_BYTES - self._size_bytes, self._pool.free_bytes)

    def _count(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        self._pool.count(size_bytes)
