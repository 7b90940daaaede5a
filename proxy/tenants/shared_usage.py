"""Per-tenant usage counters in shared memory, so that limits apply across all proxy workers.

All workers map a file in the run directory. Each tenant has a row: its tag, then each worker's `Field`s. A worker
writes only its own counters, so only claiming a row needs a lock. Two workers that admit calls in the same microsecond
may exceed a limit.
"""

from __future__ import annotations

import fcntl
import hashlib
import mmap
import os
from enum import IntEnum
from typing import Final

ROWS: Final = 16384
"""Exceeds `MAX_TENANTS`, because the rows of removed tenants are not reused."""

_TAG_BYTES: Final = 8


class Field(IntEnum):
    REQUESTS_PAID_AT = 0
    WATCHES = 1
    LEASES = 2
    LEASE_REJECTIONS = 3
    WRITES_PAID_AT = 4
    READS_PAID_AT = 5
    CREATES_PAID_AT = 6


class Column:
    """One field of a row across all workers; `own` and `all_indexes` are indexes of `words`."""

    __slots__ = ("_all_indexes", "_own", "_words")

    def __init__(self, words: memoryview[int] | list[int], own: int, all_indexes: range) -> None:
        self._words = words
        self._own = own
        self._all_indexes = all_indexes

    def set(self, value: int) -> None:
        self._words[self._own] = value

    def add(self, count: int) -> None:
        self._words[self._own] += count

    def own(self) -> int:
        return self._words[self._own]

    def total(self) -> int:
        return sum([self._words[offset] for offset in self._all_indexes])

    def maximum(self) -> int:
        return max([self._words[offset] for offset in self._all_indexes])


class UsageRow:
    """A worker's view of one tenant's counters. From `offset` on, `words` has the fields of each worker in turn."""

    __slots__ = ("_all_indexes", "_own", "_words")

    def __init__(
        self, words: memoryview[int] | list[int] | None = None, offset: int = 0, index: int = 0, count: int = 1
    ) -> None:
        """Without arguments, it is the row of a single worker."""
        self._words = [0] * len(Field) if words is None else words
        self._all_indexes = range(offset, offset + len(Field) * count, len(Field))
        self._own = self._all_indexes[index]

    def column(self, field: Field) -> Column:
        """Access to a field, which must have a single user per worker."""
        return Column(
            self._words, self._own + field, range(self._all_indexes.start + field, self._all_indexes.stop, len(Field))
        )


class SharedUsage:
    """The shared table of all tenants' rows, opened by worker `index` of `count`."""

    def __init__(self, path: str, index: int, count: int) -> None:
        """Opens or creates the file. Raises OSError."""
        self._index = index
        self._count = count
        self._row_words = 1 + len(Field) * count
        size_bytes = ROWS * self._row_words * 8
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        fcntl.flock(self._fd, fcntl.LOCK_EX)
        try:
            os.ftruncate(self._fd, size_bytes)
            self._map = mmap.mmap(self._fd, size_bytes)
            self._words = memoryview(self._map).cast("q")
            # The watches of this worker's predecessor died with it.
            for row in range(0, ROWS * self._row_words, self._row_words):
                if self._words[row]:
                    self._words[row + 1 + len(Field) * index + Field.WATCHES] = 0
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)

    def close(self) -> None:
        """Unmaps the table, which invalidates its rows."""
        self._words.release()
        self._map.close()
        os.close(self._fd)

    def row(self, name: str) -> UsageRow | None:
        """None if the table is full: the tenant's limits per proxy then apply to each worker."""
        tag = (
            int.from_bytes(
                hashlib.sha256(name.encode("utf-8", "surrogatepass")).digest()[:_TAG_BYTES], "little", signed=True
            )
            or 1
        )
        words = self._words
        fcntl.flock(self._fd, fcntl.LOCK_EX)
        try:
            for step in range(ROWS):
                offset = (tag + step) % ROWS * self._row_words
                if words[offset] in (0, tag):
                    words[offset] = tag
                    return UsageRow(words, offset + 1, self._index, self._count)
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        return None
