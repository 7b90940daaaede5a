"""Tracks the keys of a range that changed since a past revision, to speed up paginated MVCC reads.

All pages of a list read the revision of its first page. Their delta is retained between them, so that each page reads
only the history written since the previous one.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import HISTORY_END, TOMBSTONE_ROW_BYTES, history_lower_bound
from kvorum.pb.mvcc_pb2 import KeyValue

MAX_DELTAS: Final = 64

IDLE_S: Final = 30.0

_KEY_OVERHEAD_BYTES: Final = 60
_SLICE_BYTES: Final = 512 << 10


class Delta:
    """The changes in [start, end) after revision `revision`, as far as `advance` has read history."""

    def __init__(self, database: Database, start: bytes, end: bytes | None, revision: int) -> None:
        self._database = database
        self.start = start
        self._end = end
        self.position = history_lower_bound(revision + 1)
        """The next history row is not below it."""
        self.rows_read = 0
        self.size_bytes = 0
        self.idle_since: float | None = None
        self._changed = SortedList()
        # A key appears once per occurrence.
        self._created = SortedList()
        self._deleted = SortedList()

    def advance(self, rows: int) -> bool:
        """Reads up to `rows` history rows; returns True on reaching the current revision."""
        start, end = self.start, self._end
        slice_bytes = 0
        for row, kv in self._database.scan(self.position, HISTORY_END):
            if rows <= 0 or slice_bytes > _SLICE_BYTES:
                return False
            rows -= 1
            slice_bytes += len(kv)
            self.rows_read += 1
            self.position = row + b"\0"
            parsed = KeyValue.FromString(kv)
            key = parsed.key
            if key >= start and (end is None or key < end):
                if key not in self._changed:
                    self._add(self._changed, key)
                if len(row) == TOMBSTONE_ROW_BYTES:
                    self._add(self._deleted, key)
                elif parsed.version == 1:
                    self._add(self._created, key)
        return True

    def _add(self, keys: SortedList, key: bytes) -> None:
        keys.add(key)
        self.size_bytes += len(key) + _KEY_OVERHEAD_BYTES

    def net_key_growth(self, start: bytes) -> int:
        """The number of live keys from `start` on, minus their number at the past revision."""
        deleted: int = len(self._deleted) - self._deleted.bisect_left(start)
        return self.count_created(start, None) - deleted

    def count_created(self, start: bytes, end: bytes | None) -> int:
        created = self._created
        return int((len(created) if end is None else created.bisect_left(end)) - created.bisect_left(start))

    def is_empty(self, start: bytes) -> bool:
        return not self._changed or self._changed[-1] < start

    def changed_keys(self, start: bytes, *, reverse: bool) -> Iterator[bytes]:
        """The changed keys from `start` on, in order. Keys that `advance` adds meanwhile may be among them."""
        keys = self._changed.irange(start, reverse=reverse)
        while chunk := list(islice(keys, 64)):
            yield from chunk
            if reverse:
                keys = self._changed.irange(start, chunk[-1], (True, False), reverse=True)
            else:
                keys = self._changed.irange(chunk[-1] + b"\0")


class DeltaCache:
    """A cache of the deltas of recent reads. It shares its limits and expiry with `shared`."""

    def __init__(self, database: Database, shared: DeltaCache | None = None) -> None:
        self._database = database
        self._retained: dict[tuple[Database, int, bytes | None], Delta] = shared._retained if shared else {}

    def get(self, start: bytes, end: bytes | None, revision: int) -> Delta:
        retained = self._retained
        delta = retained.pop((self._database, revision, end), None)
        if delta is None or start < delta.start:
            delta = Delta(self._database, start, end, revision)
        delta.idle_since = None
        retained[self._database, revision, end] = delta
        while (
            len(retained) > MAX_DELTAS or sum(cached.size_bytes for cached in retained.values()) > shares.changed_keys
        ):
            del retained[next(iter(retained))]
        return delta

    def evict_idle(self, now: float) -> None:
        for name, delta in list(self._retained.items()):
            if delta.idle_since is None:
                delta.idle_since = now
            elif now - delta.idle_since >= IDLE_S:
                del self._retained[name]
