"""MVCC reads at a past revision: finds the version of each key that was visible then.

For a recent revision, the current table is read and the keys changed since (`deltas.py`) are looked up in history. If
that delta would cost more than the range itself, all versions in the range are scanned instead.
"""

from collections.abc import Iterator
from itertools import islice
from operator import itemgetter
from typing import Final

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import deltas, engine
from kvorum.node.apply.mvcc.database import Database, View
from kvorum.node.apply.mvcc.iterators import overlay
from kvorum.node.apply.mvcc.keyspace import Keyspace
from kvorum.node.apply.mvcc.message import key_of
from kvorum.node.apply.mvcc.pointers import pointer
from kvorum.node.apply.mvcc.rows import (
    CURRENT,
    CURRENT_END,
    HISTORY,
    MARK_BYTES,
    TOMBSTONE,
    TOMBSTONE_ROW_BYTES,
    VERSIONS_END,
    main_of,
    versions_from,
    versions_of,
)

BACK_ROWS: Final = 500
"""History rows that a delta may read, plus as many for every `_KEYS_PER_BUDGET` live keys in its range."""

MAX_SKIPPED: Final = 2000
"""Uncommitted rows, and keys created since, are skipped outside of slices. More of either need the scan."""

_KEYS_PER_BUDGET: Final = 1000
_PAGED_KEYS_PER_BUDGET: Final = 100  # further pages will share the delta, whereas each would need its own scan
_CHUNK_ROWS: Final = 100


class PastScan:
    """A sliced scan for the history rows that were live in [start, end) at revision `at`, in key order.

    It reads every version in the range (0.5 us each) from one consistent view, unaffected by later writes and
    compactions.
    """

    __slots__ = ("_at", "_best", "_key", "_versions", "rows")

    def __init__(self, database: Database, start: bytes, end: bytes | None, at: int) -> None:
        stop = VERSIONS_END if end is None else versions_from(end)
        first = versions_from(start)
        self._versions: Iterator[tuple[bytes, bytes]] = database.scan(first, stop) if first < stop else iter(())
        # A main revision at or below `at` sorts below this.
        self._at = (at + 1).to_bytes(8, "big")
        self._key = b""
        self._best: bytes | None = None
        self.rows: list[bytes] = []

    def advance(self, count: int) -> bool:
        """Read up to `count` versions; True when `rows` is complete."""
        at = self._at
        key = self._key
        best = self._best
        found = self.rows
        versions = list(islice(self._versions, count))
        for row, value in versions:
            row_key = row[:-MARK_BYTES]
            if row_key != key:
                if best is not None:
                    found.append(best)
                    best = None
                key = row_key
            revision_mark = row[-MARK_BYTES:]
            if revision_mark < at:
                best = None if value == TOMBSTONE else HISTORY + revision_mark
        self._key = key
        self._best = best
        if len(versions) == count:
            return False
        if best is not None:
            found.append(best)
            self._best = None
        return True


class PastVersions:
    """Looks up single keys at revision `at`, in the view of its creation."""

    __slots__ = ("_before", "_seeker", "_uncommitted", "view")

    def __init__(self, database: Database, at: int) -> None:
        self._seeker = database.seeker()
        self.view = View(database)
        self._before = (at + 1).to_bytes(8, "big")
        self._uncommitted: dict[bytes, bytes | None] = {}
        if at > database.position.revision:
            end = HISTORY + self._before
            for row, kv in database.pending.items():  # in the order of their revisions
                if kv and HISTORY < row < end:
                    self._uncommitted[key_of(kv)] = None if len(row) == TOMBSTONE_ROW_BYTES else row

    def row(self, key: bytes) -> bytes | None:
        """The history row of the key's version; None if it was not live."""
        if key in self._uncommitted:
            return self._uncommitted[key]
        prefix = versions_of(key)
        seeker = self._seeker
        seeker.seek_for_prev(prefix + self._before)
        if not seeker.valid():
            return None
        version: bytes = seeker.key()
        return HISTORY + version[-MARK_BYTES:] if version.startswith(prefix) and seeker.value() != TOMBSTONE else None

    def get(self, key: bytes) -> bytes | None:
        """The KeyValue of that version."""
        row = self.row(key)
        return None if row is None else self.view.get(row)

    def stored(self, key: bytes) -> bytes | None:
        """As `get`, but a pointer without metadata for a KeyValue that is known to be large."""
        row = self.row(key)
        if row is None:
            return None
        size = 0 if key in self._uncommitted else int.from_bytes(self._seeker.value())
        return pointer(row, size, b"") if size >= engine.LARGE_BYTES else self.view.get(row)


def values_of(database: Database, rows: list[bytes]) -> Iterator[bytes]:
    """The KeyValues of history rows. Raises Compacted where one is gone: the compaction came after the scan."""
    for first in range(0, len(rows), _CHUNK_ROWS):
        for kv in database.get_many(rows[first : first + _CHUNK_ROWS]):
            if kv is None:
                raise ApiError(errors.COMPACTED)
            yield kv


class PastRange:
    """A read of [start, end) at revision `at`. `advance` until ready, then call `count` and `stored` before any
    write."""

    def __init__(self, keyspace: Keyspace, start: bytes, end: bytes | None, at: int, limit: int, page: int) -> None:
        """Only the first `limit` keys will be read. `page` is the number of keys in one response."""
        self._limit = limit
        self._keyspace = keyspace
        self._start, self._end, self._at = start, None if end is None else max(start, end), at
        first, last = keyspace.current.ranks(start, end)
        is_paged = page < last - first
        budget = BACK_ROWS + BACK_ROWS * (last - first) // (_PAGED_KEYS_PER_BUDGET if is_paged else _KEYS_PER_BUDGET)
        self._delta = keyspace.deltas.get(start, end, at)
        self._give_up_at = self._delta.rows_read + budget
        self._scan: PastScan | None = None
        if keyspace.revision - main_of(self._delta.position) >= budget or len(keyspace.database.pending) > MAX_SKIPPED:
            self._scan = PastScan(keyspace.database, start, end, at)

    @property
    def scans(self) -> bool:
        """Whether all versions of the range are read."""
        return self._scan is not None

    def advance(self, rows: int) -> bool:
        """Reads up to `rows` rows; returns True when ready. Raises Compacted."""
        if self._scan is not None:
            return self._scan.advance(rows)
        if self._at < self._keyspace.compacted_revision:
            raise ApiError(errors.COMPACTED)
        delta = self._delta
        is_current = delta.advance(min(rows, BACK_ROWS))
        if is_current and not self._skips_many():
            return True
        if is_current or delta.rows_read >= self._give_up_at or delta.size_bytes > deltas.MAX_BYTES:
            self._scan = PastScan(self._keyspace.database, self._start, self._end, self._at)
        return False

    def _skips_many(self) -> bool:
        current = self._keyspace.current
        first, last = current.ranks(self._start, self._end)
        reach = first + self._limit + MAX_SKIPPED
        return self._delta.creations(self._start, current.index[reach] if reach < last else self._end) > MAX_SKIPPED

    def count(self) -> int:
        """How many keys were live."""
        if self._scan is not None:
            return len(self._scan.rows)
        first, last = self._keyspace.current.ranks(self._start, self._end)
        return last - first - self._delta.growth(self._start)

    def stored(self, limit: int, *, back: bool = False) -> Iterator[bytes]:
        """The first stored rows in key order, or the last ones backwards; the view is that of the call."""
        database = self._keyspace.database
        if self._scan is not None:
            found = self._scan.rows
            return values_of(database, (found[::-1] if back else found)[:limit])
        if self._delta.is_empty(self._start):
            current = self._keyspace.current
            return islice(current.scan(*current.ranks(self._start, self._end), back=back), limit)
        scan = database.scan_back if back else database.scan
        rows = scan(CURRENT + self._start, CURRENT_END if self._end is None else CURRENT + self._end)
        versions = PastVersions(database, self._at)
        changed = ((CURRENT + key, versions.get(key)) for key in self._delta.changed(self._start, back=back))
        return islice(map(itemgetter(1), overlay(rows, changed, back=back)), limit)
