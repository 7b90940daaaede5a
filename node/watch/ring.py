"""The watch process's ring buffer of recent revisions, from which slightly lagging watchers catch up in memory."""

from __future__ import annotations

from typing import Final

from kvorum.node.links.events import RevisionChanges

_TRIM_BATCH: Final = 1024
"""Evicted entries are removed from the list in batches of this size."""

ENTRY_OVERHEAD_BYTES: Final = 300
"""Memory overhead per revision: a list, two tuples and three bytes objects."""


class Ring:
    """A contiguous run of the latest revisions; the oldest are evicted above `limit_bytes`.

    `first` is the oldest revision (the next one, if empty). Previous values are available from `first_with_prev`.
    """

    __slots__ = ("_entries", "_evicted", "_sizes", "first", "first_with_prev", "limit_bytes", "size_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self.first = 1
        self.first_with_prev = 1
        self.size_bytes = 0
        self._entries: list[RevisionChanges] = []
        self._sizes: list[int] = []
        self._evicted = 0

    def reset(self, revision: int) -> None:
        """Empties the ring: the next revision is the one after `revision`."""
        self.first = self.first_with_prev = revision + 1
        self.size_bytes = 0
        self._entries.clear()
        self._sizes.clear()
        self._evicted = 0

    def append(self, entry: RevisionChanges, size_bytes: int, has_prev: bool) -> None:
        entries = self._entries
        evicted = self._evicted
        assert entry[0] == self.first + len(entries) - evicted, "a revision is missing in the ring"
        entries.append(entry)
        size_bytes += ENTRY_OVERHEAD_BYTES
        self._sizes.append(size_bytes)
        self.size_bytes += size_bytes
        if not has_prev:
            self.first_with_prev = entry[0] + 1
        if self.size_bytes > self.limit_bytes:
            self.evict()

    def evict(self) -> None:
        entries, evicted = self._entries, self._evicted
        sizes = self._sizes
        size = self.size_bytes
        while size > self.limit_bytes:
            size -= sizes[evicted]
            entries[evicted] = (0, [])
            evicted += 1
            self.first += 1
        self.size_bytes = size
        if evicted >= _TRIM_BATCH:
            del entries[:evicted], sizes[:evicted]
            evicted = 0
        self._evicted = evicted
        self.first_with_prev = max(self.first_with_prev, self.first)

    def first_for(self, wants_prev: bool) -> int:
        return self.first_with_prev if wants_prev else self.first

    def slice(self, start: int, max_revisions: int, max_bytes: int) -> list[RevisionChanges]:
        """Revisions from `start` (>= `first`) within the limits, but at least one if available."""
        first_index = start - self.first + self._evicted
        assert first_index >= self._evicted
        end = min(len(self._entries), first_index + max_revisions)
        size = 0
        for index in range(first_index, end):
            size += self._sizes[index]
            if size > max_bytes and index > first_index:
                end = index
                break
        return self._entries[first_index:end]
