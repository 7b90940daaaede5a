"""Caches the previous values of an oversized deletion for its watchers, compressed.

Finding a small value in history takes three scans, and longer than deleting it. The cache may be incomplete.
"""

import marshal
import zlib
from bisect import bisect_left
from collections import Counter
from operator import attrgetter
from typing import Final, NamedTuple
from weakref import WeakSet

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.pointers import has_pointer
from kvorum.node.apply.mvcc.rows import HISTORY, encode_revision_mark
from kvorum.node.links.events import DELETE_TYPE
from kvorum.pb.varint import varint

MAX_MEAN_BYTES: Final = 160
"""Compressing larger rows would slow the deletion by more than it saves."""

_RUN_BYTES: Final = 350


class Run(NamedTuple):
    """The deletions whose history rows are [start, end)."""

    start: bytes
    end: bytes
    min_key: bytes
    max_key: bytes
    events_bytes: int
    """The size of their encoded events, with previous values."""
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

    def add(self, sub: int, keys: list[bytes], stored: list[bytes]) -> None:
        """Records the rows that were deleted from this sub-revision on, if they are small and memory is free."""
        is_full = sum(rows.size_bytes for rows in _ALL) >= shares.events
        if not is_full and not has_pointer(stored) and sum(map(len, stored)) <= MAX_MEAN_BYTES * len(stored):
            start, end = (HISTORY + encode_revision_mark(self._revision, number) for number in (sub, sub + len(stored)))
            packed = zlib.compress(marshal.dumps(stored, 2), 1)
            self._runs.append(Run(start, end, keys[0], keys[-1], self._events_bytes(keys, stored), packed))
            self.size_bytes += len(packed) + len(keys[0]) + len(keys[-1]) + _RUN_BYTES

    def _events_bytes(self, keys: list[bytes], stored: list[bytes]) -> int:
        def field(size_bytes: int) -> int:
            return 1 + len(varint(size_bytes)) + size_bytes

        revision_bytes = 1 + len(varint(self._revision))
        return sum(
            count * field(len(DELETE_TYPE) + field(field(key_bytes) + revision_bytes) + field(row_bytes))
            for (key_bytes, row_bytes), count in Counter(zip(map(len, keys), map(len, stored), strict=True)).items()
        )

    def first_from(self, position: bytes) -> Run | None:
        index = bisect_left(self._runs, position, key=attrgetter("start"))
        return self._runs[index] if index < len(self._runs) else None


_ALL: Final = WeakSet[DeletedRows]()
"""Those of all keyspaces, which divide the process's share."""
