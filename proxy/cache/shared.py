"""Propagates cache invalidations between proxy workers through shared memory.

A client's next connection may reach another worker, so an invalidation must be visible to all workers before the client
gets its response. That rules out messages. Each worker writes only its own region, without locks, and checks the other
regions before it uses a cache entry.

A region is an array of 64-bit integers: a few global ones, then the highest revision per key checksum. Collisions cause
extra evictions, never stale reads.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from zlib import crc32

_RANGES: Final = 0
"""The highest revision seen for any range."""
_ANY: Final = 1
"""The highest revision seen for any key or range."""
_COMPACTED: Final = 2
_CLEARED: Final = 3
"""The number of full invalidations."""
_AUTH_SIGNS: Final = 4
_KEYS: Final = 8

SLOTS: Final = 1 << 16
KEYSPACE_SLOTS: Final = 1 << 10


class SharedInvalidations:
    """One worker's view of all workers' invalidation regions."""

    def __init__(self, regions: list[memoryview], index: int) -> None:
        """`regions`: 64-bit unsigned, of equal size; `index` is this worker's own."""
        self._own = regions[index]
        self._mask = len(self._own) - _KEYS - 1
        self._others = regions[:index] + regions[index + 1 :]

    def note_key(self, key: bytes, revision: int) -> None:
        """Publishes that the key is at least as new as this revision."""
        self._raise_to(_KEYS + (crc32(key) & self._mask), revision)
        self._raise_to(_ANY, revision)

    def note_range(self, revision: int) -> None:
        self._raise_to(_RANGES, revision)
        self._raise_to(_ANY, revision)

    def note_compaction(self, revision: int) -> None:
        self._raise_to(_COMPACTED, revision)

    def note_clear(self) -> None:
        self._own[_CLEARED] += 1

    def note_auth_sign(self) -> None:
        self._own[_AUTH_SIGNS] += 1

    @property
    def auth_signs(self) -> int:
        """How often the other workers have found authentication enabled."""
        return sum([other[_AUTH_SIGNS] for other in self._others])

    def min_key_revision(self, key: bytes) -> int:
        slot = _KEYS + (crc32(key) & self._mask)
        return max([max(other[slot], other[_RANGES]) for other in self._others])

    @property
    def min_range_revision(self) -> int:
        return max([other[_ANY] for other in self._others])

    @property
    def compact_revision(self) -> int:
        return max([other[_COMPACTED] for other in self._others])

    @property
    def clear_count(self) -> int:
        """A counter that changes with each full invalidation."""
        return sum([other[_CLEARED] for other in self._others])

    def _raise_to(self, slot: int, revision: int) -> None:
        own = self._own
        if revision > own[slot]:
            own[slot] = revision


def region_bytes(slots: int = SLOTS) -> int:
    return 8 * (_KEYS + slots)


def open_shared(path: Path, index: int, count: int, slots: int = SLOTS) -> SharedInvalidations:
    """Maps the file that `count` workers share, creating it if necessary. Raises OSError."""
    size_bytes = region_bytes(slots)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH)  # the mapping keeps a duplicate of the descriptor, and so the lock
        if not os.fstat(descriptor).st_nlink:  # another worker has just removed it
            return open_shared(path, index, count, slots)
        os.ftruncate(descriptor, count * size_bytes)
        mapped = memoryview(mmap.mmap(descriptor, count * size_bytes))
    finally:
        os.close(descriptor)
    regions = [mapped[offset : offset + size_bytes].cast("Q") for offset in range(0, count * size_bytes, size_bytes)]
    return SharedInvalidations(regions, index)


def remove_unmapped(paths: Iterable[Path]) -> None:
    """Removes the files that no worker has mapped. Raises OSError."""
    for path in paths:
        with contextlib.suppress(FileNotFoundError, BlockingIOError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(file.fileno()).st_nlink:
                path.unlink()
