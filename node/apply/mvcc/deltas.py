"""Tracks the keys of a range that changed since a past revision, to speed up paginated MVCC reads.

All pages of a list read the revision of its first page. Their delta is retained between them, so that each page adds
only the changes since the previous one. It takes those from the keyspace's `ChangeLog`.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sortedcontainers import SortedList

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.change_log import KEY_OVERHEAD_BYTES, ChangeKind, ChangeLog, ChunkBudget, LoggedChange
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import history_lower_bound

IDLE_S: Final = 30.0

MAX_DELTAS: Final = 512
"""An empty one takes 2 KiB. A delta that was evicted is built again from the log, without reading history."""

_CHANGES_PER_ROW: Final = 4
"""Adding this many changes from the log counts as one row of work."""

_SLICE_BYTES: Final = 512 << 10


class Delta:
    """The changes in [start, end) after revision `revision`, as far as `advance` has read history."""

    def __init__(self, log: ChangeLog, start: bytes, end: bytes | None, revision: int) -> None:
        self._log = log
        self.start = start
        self._end = end
        self.position = history_lower_bound(revision + 1)
        """The next history row is not below it."""
        self.work = 0
        """In rows."""
        self.size_bytes = 0
        self.is_new: dict[bytes, bool] = {}
        """For each changed key, whether it was absent at the past revision."""
        self._replaced = SortedList()  # the other changed keys
        # A key appears once per occurrence.
        self._created = SortedList()
        self._deleted = SortedList()

    def advance(self, rows: int) -> bool:
        """Does about `rows` of work; returns True on reaching the current revision."""
        log = self._log
        max_work, max_read_bytes = self.work + rows, log.read_bytes + _SLICE_BYTES
        while self.work < max_work and log.read_bytes < max_read_bytes:
            free_rows, read_rows = max_work - self.work, log.read_rows
            changes = log.read(self.position, free_rows, _CHANGES_PER_ROW * free_rows, _SLICE_BYTES)
            if not changes:
                return True
            self.work += log.read_rows - read_rows or 1 + len(changes) // _CHANGES_PER_ROW
            self.position = changes[-1][0] + b"\0"
            self._add(changes)
        return False

    def _add(self, changes: list[LoggedChange]) -> None:
        start, end, is_new = self.start, self._end, self.is_new
        replaced, created, deleted = [], [], []
        for _, key, kind in changes:
            if key >= start and (end is None or key < end):
                if key not in is_new:
                    is_new[key] = kind is ChangeKind.CREATE
                    if kind is not ChangeKind.CREATE:
                        replaced.append(key)
                if kind is ChangeKind.CREATE:
                    created.append(key)
                elif kind is ChangeKind.DELETE:
                    deleted.append(key)
        for keys, added in ((self._replaced, replaced), (self._created, created), (self._deleted, deleted)):
            if added:
                keys.update(added)
                self.size_bytes += sum(map(len, added)) + KEY_OVERHEAD_BYTES * len(added)

    def net_key_growth(self, start: bytes) -> int:
        """The number of live keys from `start` on, minus their number at the past revision."""
        deleted: int = len(self._deleted) - self._deleted.bisect_left(start)
        return self.count_created(start, None) - deleted

    def count_created(self, start: bytes, end: bytes | None) -> int:
        created = self._created
        return int((len(created) if end is None else created.bisect_left(end)) - created.bisect_left(start))

    def count_replaced(self, start: bytes) -> int:
        return int(len(self._replaced) - self._replaced.bisect_left(start))

    def is_empty(self, start: bytes) -> bool:
        return all(not keys or keys[-1] < start for keys in (self._replaced, self._created))

    def replaced_keys(self, start: bytes, *, reverse: bool) -> Iterator[bytes]:
        """The changed keys from `start` on that were live at the past revision, in order. Keys that `advance` adds
        meanwhile may be among them."""
        keys = self._replaced.irange(start, reverse=reverse)
        while chunk := list(islice(keys, 64)):
            yield from chunk
            if reverse:
                keys = self._replaced.irange(start, chunk[-1], (True, False), reverse=True)
            else:
                keys = self._replaced.irange(chunk[-1] + b"\0")


class DeltaCache:
    """One keyspace's log, and the deltas of its recent reads. It shares its limits and expiry with `shared`."""

    def __init__(self, database: Database, shared: DeltaCache | None = None) -> None:
        self._budget: ChunkBudget = shared._budget if shared else ChunkBudget()
        self._retained: _RetainedDeltas = shared._retained if shared else _RetainedDeltas()
        self.log = ChangeLog(database, self._budget)

    def get(self, start: bytes, end: bytes | None, revision: int) -> Delta:
        """Call `account` after advancing it."""
        name = (self.log, revision, end)
        delta = self._retained.remove(name)
        if delta is None or start < delta.start:
            delta = Delta(self.log, start, end, revision)
        self._retained.add(name, delta)
        return delta

    def account(self, delta: Delta) -> None:
        """Evicts other deltas, or this one, if it has grown beyond their memory."""
        self._retained.resize(delta)

    def evict_idle(self, now: float) -> None:
        self._retained.evict_idle(now)
        self._budget.evict_idle(now, IDLE_S)


_Name = tuple[ChangeLog, int, bytes | None]


@dataclass(slots=True)
class _Use:
    name: _Name
    size_bytes: int
    idle_since: float | None = None


class _RetainedDeltas:
    """The deltas of all keyspaces."""

    def __init__(self) -> None:
        self._by_name: OrderedDict[_Name, Delta] = OrderedDict()  # the least recently used first
        self._uses: dict[Delta, _Use] = {}
        self._size_bytes = 0

    def add(self, name: _Name, delta: Delta) -> None:
        self._by_name[name] = delta
        self._uses[delta] = _Use(name, 0)
        self.resize(delta)

    def remove(self, name: _Name) -> Delta | None:
        delta = self._by_name.pop(name, None)
        if delta is not None:
            self._size_bytes -= self._uses.pop(delta).size_bytes
        return delta

    def resize(self, delta: Delta) -> None:
        if (use := self._uses.get(delta)) is None:
            return
        self._size_bytes += delta.size_bytes - use.size_bytes
        use.size_bytes = delta.size_bytes
        while len(self._by_name) > MAX_DELTAS or self._size_bytes > max_delta_bytes():
            self.remove(next(iter(self._by_name)))

    def evict_idle(self, now: float) -> None:
        for use in list(self._uses.values()):
            if use.idle_since is None:
                use.idle_since = now
            elif now - use.idle_since >= IDLE_S:
                self.remove(use.name)


def max_delta_bytes() -> int:
    """The part of their share that the logs leave to the deltas."""
    return shares.changed_keys - ChunkBudget.max_bytes()
