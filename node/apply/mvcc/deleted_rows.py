"""Caches the previous values of an oversized deletion for its watchers, compressed.

Finding a small value in history takes three scans, and longer than deleting it. The cache may be incomplete.
"""

import marshal
import zlib
from bisect import bisect_left
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakSet

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.pointers import has_pointer
from kvorum.node.apply.mvcc.rows import HISTORY, encode_revision_mark

MAX_MEAN_BYTES: Final = 160
"""Compressing larger rows would slow the deletion by more than it saves."""

_RUN_BYTES: Final = 250


class Run(NamedTuple):
    """The deletions whose history rows are [start, end)."""

    start: bytes
    end: bytes
    packed: bytes

    def unpack(self) -> list[bytes]:
        """The deleted KeyValues, in key order."""
        stored: list[bytes] = marshal.loads(zlib.decompress(self.packed))
        return stored


class DeletedRows:
    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._runs: list[Run] = []
        self.size_bytes = 0
        _ALL.add(self)

    def add(self, sub: int, stored: list[bytes]) -> None:
        """Records the rows that were deleted from this sub-revision on, if they are small and memory is free."""
        is_full = sum(rows.size_bytes for rows in _ALL) >= shares.events // 2
        if not is_full and not has_pointer(stored) and sum(map(len, stored)) <= MAX_MEAN_BYTES * len(stored):
            start, end = (HISTORY + encode_revision_mark(self._revision, number) for number in (sub, sub + len(stored)))
            self._runs.append(run := Run(start, end, zlib.compress(marshal.dumps(stored, 2), 1)))
            self.size_bytes += len(run.packed) + _RUN_BYTES

    def first_from(self, position: bytes) -> Run | None:
        index = bisect_left(self._runs, position, key=attrgetter("start"))
        return self._runs[index] if index < len(self._runs) else None


_ALL: Final = WeakSet[DeletedRows]()
"""Those of all keyspaces, which divide the process's share."""
