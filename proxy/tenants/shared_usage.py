"""What the workers of one proxy have used of each tenant's limits, in memory that they share.

A file in the proxy's run directory, mapped by all workers: for each tenant a row with its tag, then the `Field`s of
each worker. A worker writes its own numbers only and reads those of the others, so nothing needs a lock but the claim
of a row. A limit holds for all workers together; what two admit in the same microsecond may pass it.
"""

from __future__ import annotations

import fcntl
import hashlib
import mmap
import os
from enum import IntEnum
from typing import Final, Protocol

ROWS: Final = 16384
"""More than tenants of a file (`MOST_TENANTS`), since rows of tenants that are gone stay."""

_TAG_BYTES: Final = 8


class Field(IntEnum):
    """The numbers of one worker in a row."""

    REQUESTS = 0
    WATCHES = 1
    LEASES = 2
    LEASE_REJECTIONS = 3
    WRITES_PAID_AT = 4
    READS_PAID_AT = 5


class Column:
    """One field of a row across all workers; `own` and `of_all` are indexes of `words`."""

    __slots__ = ("_of_all", "_own", "_words")

    def __init__(self, words: memoryview[int] | list[int], own: int, of_all: range) -> None:
        self._words = words
        self._own = own
        self._of_all = of_all

    def set(self, value: int) -> None:
        self._words[self._own] = value

    def add(self, count: int) -> None:
        self._words[self._own] += count

    def total(self) -> int:
        return sum([self._words[at] for at in self._of_all])

    def greatest(self) -> int:
        return max([self._words[at] for at in self._of_all])


class UsageRow(Protocol):
    """One tenant's row, as a worker sees it."""

    @property
    def watches(self) -> int:
        """Of all workers together."""

    def add_request(self) -> None:
        """This worker admitted one more."""

    def take_others(self) -> int:
        """How many requests other workers admitted since the last call."""

    def add_watches(self, count: int) -> None:
        """This worker has so many more, or fewer."""

    def column(self, field: Field) -> Column:
        """Another of the fields; it has one user per worker."""


class LocalRow:
    """The row of a worker that is alone."""

    __slots__ = ("watches",)

    def __init__(self) -> None:
        self.watches = 0

    def add_request(self) -> None:
        """Nobody else needs to know."""

    def take_others(self) -> int:
        return 0

    def add_watches(self, count: int) -> None:
        self.watches += count

    def column(self, field: Field) -> Column:
        return Column([0], 0, range(1))


class SharedUsage:
    """The rows of all tenants; worker `index` of `count`."""

    def __init__(self, path: str, index: int, count: int) -> None:
        """Opens the file, and makes it when it is not there. Raises OSError."""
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
            # Whoever had this worker's place before is gone, and its watches with it.
            for row in range(0, ROWS * self._row_words, self._row_words):
                if self._words[row]:
                    self._words[row + 1 + len(Field) * index + Field.WATCHES] = 0
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)

    def close(self) -> None:
        """Rows may not be used any more."""
        self._words.release()
        self._map.close()
        os.close(self._fd)

    def row(self, name: str) -> SharedRow:
        """The row of the tenant of that name, claimed when there is none."""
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
                at = (tag + step) % ROWS * self._row_words
                if words[at] in (0, tag):
                    words[at] = tag
                    return SharedRow(words, at + 1, self._index, self._count)
        finally:
            fcntl.flock(self._fd, fcntl.LOCK_UN)
        raise AssertionError("more tenants than rows")


class SharedRow:
    """A row in the shared memory: the fields of each worker in turn."""

    __slots__ = ("_of_all", "_others", "_own", "_seen", "_watches", "_words")

    def __init__(self, words: memoryview[int], at: int, index: int, count: int) -> None:
        self._words = words
        self._of_all = range(at, at + len(Field) * count, len(Field))
        self._own = self._of_all[index]
        self._others = [other for other in self._of_all if other != self._own]
        self._watches = self.column(Field.WATCHES)
        self._seen = self._others_requests()

    def _others_requests(self) -> int:
        words = self._words
        return sum([words[at] for at in self._others])

    @property
    def watches(self) -> int:
        return self._watches.total()

    def add_request(self) -> None:
        self._words[self._own] += 1

    def take_others(self) -> int:
        requests = self._others_requests()
        taken, self._seen = requests - self._seen, requests
        return taken

    def add_watches(self, count: int) -> None:
        self._watches.add(count)

    def column(self, field: Field) -> Column:
        return Column(self._words, self._own + field, range(self._of_all.start + field, self._of_all.stop, len(Field)))
