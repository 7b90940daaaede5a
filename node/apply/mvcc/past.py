"""MVCC reads at a past revision: finds the version of each key that was visible then.

For a recent revision, the current table is read and the keys changed since (`deltas.py`) are looked up in history. If
that delta would cost more than the range itself, all versions in the range are scanned instead. The cost of deleted
rows shows only during that scan, so the delta gets another turn once the scan has spent as much on them.
"""

from array import array
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter, sub
from typing import Final, NamedTuple

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import engine
from kvorum.node.apply.mvcc.database import NEIGHBOUR_SKIPS, Database, HistoryView
from kvorum.node.apply.mvcc.deltas import Delta, max_delta_bytes
from kvorum.node.apply.mvcc.iterators import overlay
from kvorum.node.apply.mvcc.message import key_of
from kvorum.node.apply.mvcc.pointers import encode_pointer
from kvorum.node.apply.mvcc.rows import (
    HISTORY,
    MARK_BYTES,
    TOMBSTONE,
    TOMBSTONE_ROW_BYTES,
    VERSIONS_END,
    encode_revision_mark,
    main_revision_of,
    versions_lower_bound,
    versions_prefix,
    versions_prefixes,
)
from kvorum.node.apply.mvcc.scans import BoundedScan
from kvorum.node.apply.mvcc.state import MvccState

DELTA_BUDGET_ROWS: Final = 500
"""History rows that a delta may read, plus as many for every `_KEYS_PER_BUDGET` live keys in its range."""

GAP_WORK_PER_BUDGET: Final = 500
"""It may read as many again whenever the scan has spent this much work on deleted rows."""

MAX_SKIPPED: Final = 2000
"""Keys that were created since are skipped outside of slices. More of them need the scan."""

SHORT_SCAN_KEYS: Final = 32
"""A range with this few live keys first tries a short scan, which costs less than a few changes in a delta."""

ABSENT: Final = (b"", 0)

_KEYS_PER_BUDGET: Final = 1000
_PAGED_KEYS_PER_BUDGET: Final = 100  # further pages will share the delta, whereas each would need its own scan
_CHUNK_ROWS: Final = 100
_CHUNK_BYTES: Final = 1 << 20
_UNKNOWN_SIZE: Final = 4096
_ADJACENT: Final = (1, 1 << 72)
"""As numbers, history rows differ by this from the previous change of their revision, or the previous revision."""
_SCANNED_PER_KEY: Final = 4
"""Scanning this many versions costs a quarter of one seek."""


class Pinned(NamedTuple):
    """A point in history that compaction retains for a read (`Pin`), even below the compacted revision."""

    revision: int
    changes: int = 0
    """How many changes of the next revision precede the point."""


def scan_versions(database: Database, start: bytes, end: bytes | None, *, reverse: bool = False) -> BoundedScan:
    """The version rows of the keys in [start, end)."""
    stop = VERSIONS_END if end is None else versions_lower_bound(end)
    return BoundedScan(database, versions_lower_bound(start), stop, reverse=reverse)


class PastScan:
    """A sliced scan for the history rows that were live in [start, end) at `revision`, in key order.

    It reads every version in the range (0.5 us each). Later writes do not affect it, but a compaction beyond the
    revision does once it has lost its first view: see `BoundedScan`.
    """

    __slots__ = ("_key", "_revision_bound", "_visible_row", "_visible_size", "rows", "sizes", "versions")

    _REVERSE = False

    def __init__(self, database: Database, start: bytes, end: bytes | None, revision: int, changes: int = 0) -> None:
        """With `changes`, it also sees that many of the next revision's changes."""
        self.versions = scan_versions(database, start, end, reverse=self._REVERSE)
        self._revision_bound = encode_revision_mark(revision + 1, changes)  # the visible versions sort below it
        self._key = b""
        self._visible_row: bytes | None = None
        self._visible_size = b""
        self.rows: list[bytes] = []
        self.sizes = array("I")
        """Of their KeyValues; an estimate for rows from before format 3."""

    def advance(self, count: int) -> bool:
        """Does `count` rows of work; True when `rows` is complete."""
        revision_bound = self._revision_bound
        key = self._key
        visible_row, visible_size = self._visible_row, self._visible_size
        found = self.rows
        for row, value in self.versions.take(count):
            row_key = row[:-MARK_BYTES]
            if row_key != key:
                if visible_row is not None:
                    found.append(visible_row)
                    self.sizes.append(int.from_bytes(visible_size) or _UNKNOWN_SIZE)
                    visible_row = None
                key = row_key
            revision_mark = row[-MARK_BYTES:]
            if revision_mark < revision_bound:
                visible_row = None if value == TOMBSTONE else HISTORY + revision_mark
                visible_size = value
        self._key = key
        self._visible_row, self._visible_size = visible_row, visible_size
        if not self.versions.is_done:
            return False
        if visible_row is not None:
            found.append(visible_row)
            self.sizes.append(int.from_bytes(visible_size) or _UNKNOWN_SIZE)
            self._visible_row = None
        return True


class ReversePastScan(PastScan):
    """In descending key order, in which the first version of a key below the bound is the visible one."""

    __slots__ = ()

    _REVERSE = True

    def advance(self, count: int) -> bool:
        for row, value in self.versions.take(count):
            if row[:-MARK_BYTES] != self._key and row[-MARK_BYTES:] < self._revision_bound:
                self._key = row[:-MARK_BYTES]
                if value != TOMBSTONE:
                    self.rows.append(HISTORY + row[-MARK_BYTES:])
                    self.sizes.append(int.from_bytes(value) or _UNKNOWN_SIZE)
        return self.versions.is_done


class PastVersions:
    """Looks up single keys at `revision`, in the view of its creation."""

    __slots__ = ("_before", "_database", "_seeker", "_uncommitted", "view")

    def __init__(self, database: Database, revision: int) -> None:
        self._database = database
        self._seeker = database.seeker(NEIGHBOUR_SKIPS)
        self.view = HistoryView(database)
        self._before = (revision + 1).to_bytes(8, "big")
        self._uncommitted: dict[bytes, bytes | None] = {}
        if revision > database.position.revision:
            end = HISTORY + self._before
            for row, kv in database.pending.items():  # in the order of their revisions
                if kv and HISTORY < row < end:
                    self._uncommitted[key_of(kv)] = None if len(row) == TOMBSTONE_ROW_BYTES else row

    def row(self, key: bytes) -> bytes | None:
        """The history row of the key's version; None if it was not live."""
        if key in self._uncommitted:
            return self._uncommitted[key]
        prefix = versions_prefix(key)
        seeker = self._seeker
        seeker.seek_for_prev(prefix + self._before)
        if not seeker.valid():
            return None
        version: bytes = seeker.key()
        return HISTORY + version[-MARK_BYTES:] if version.startswith(prefix) and seeker.value() != TOMBSTONE else None

    def get(self, key: bytes) -> bytes | None:
        row = self.row(key)
        return None if row is None else self.view.get(row)

    def stored(self, key: bytes) -> bytes | None:
        """As `get`, but a pointer without metadata for a KeyValue that is known to be large."""
        row = self.row(key)
        if row is None:
            return None
        size = 0 if key in self._uncommitted else int.from_bytes(self._seeker.value())
        return encode_pointer(row, size, b"") if size >= engine.LARGE_VALUE_BYTES else self.view.get(row)

    def locate_many(self, keys: list[bytes]) -> list[tuple[bytes, int]]:
        """The history row of each key's version and the size of its KeyValue, or ABSENT. No write may intervene.

        One scan finds the versions of neighbouring keys. The keys that it does not reach are looked up.
        """
        if not keys:
            return []
        prefixes, before, max_rows = list(versions_prefixes(keys)), self._before, _SCANNED_PER_KEY * len(keys)
        end = max(prefixes) + before
        scan = BoundedScan(self._database, min(prefixes), end)
        versions = scan.take(max_rows)
        visible = {row[:-MARK_BYTES]: (mark, size) for row, size in versions if (mark := row[-MARK_BYTES:]) < before}
        last_prefix = versions[-1][0][:-MARK_BYTES] if versions else b""
        reached = end if scan.is_done else last_prefix
        return [
            self._locate(key)
            if prefix >= reached or not size  # versions from before format 3 have no size
            else (ABSENT if size == TOMBSTONE else (HISTORY + mark, int.from_bytes(size)))
            for key, prefix in zip(keys, prefixes, strict=True)
            for mark, size in (visible.get(prefix, (b"", TOMBSTONE)),)
        ]

    def _locate(self, key: bytes) -> tuple[bytes, int]:
        if (row := self.row(key)) is None:
            return ABSENT
        size = 0 if key in self._uncommitted else int.from_bytes(self._seeker.value())
        return row, size or len(self.view.get(row))


def load_rows(database: Database, rows: list[bytes]) -> list[bytes]:
    """The KeyValues of history rows that exist. Keys that were written in order, as by an import, have adjacent rows,
    and stepping to the next one is cheaper than a lookup."""
    view, numbers = HistoryView(database), list(map(int.from_bytes, rows))
    steps = list(map(sub, numbers[1:], numbers, strict=False))
    if sum(map(steps.count, _ADJACENT)) < max(_CHUNK_ROWS, 0.9 * len(rows)):
        return view.get_many(rows)
    values, seeker = [], database.seeker(NEIGHBOUR_SKIPS)
    for row, step in zip(rows, [0, *steps], strict=True):
        if step in _ADJACENT and seeker.valid():
            seeker.next()
        else:
            seeker.seek(row)
        if seeker.valid() and seeker.key() == row:
            values.append(seeker.value())
        else:  # it is uncommitted, or the previous revision has further rows
            values.append(view.get(row))
            seeker.seek(row)
    return values


def values_of(database: Database, rows: list[bytes], sizes: Sequence[int]) -> Iterator[bytes]:
    """The KeyValues of history rows. Raises Compacted if a compaction after the scan has made one unreadable."""
    first = 0
    while first < len(rows):
        count = min(_CHUNK_ROWS, 1 + _CHUNK_BYTES // max(sizes[first : first + _CHUNK_ROWS]))
        for kv in database.get_history(rows[first : first + count]):
            if kv is None:
                raise ApiError(errors.COMPACTED)
            yield kv
        first += count


class PastRange:
    """A read of [start, end) at `revision`. `advance` until ready, then call `count` and `stored_rows` before
    any write."""

    def __init__(
        self,
        mvcc: MvccState,
        start: bytes,
        end: bytes | None,
        revision: int,
        limit: int,
        page: int,
        pinned: Pinned | None = None,
    ) -> None:
        """Only the first `limit` keys will be read. `page` is the number of keys in one response."""
        self._is_pinned = pinned is not None
        self._limit = limit
        self._mvcc = mvcc
        self._start, self._end, self._revision = start, None if end is None else max(start, end), revision
        self._source: PastScan | Delta
        first, last = mvcc.current.index_bounds(start, end)
        keys = last - first
        changes = 0 if pinned is None else pinned.changes  # a delta has only whole revisions
        self._scan: PastScan | None = None
        self._delta: Delta | None = None  # unless it is of no use
        if changes or keys <= SHORT_SCAN_KEYS:
            self._source = self._scan = PastScan(mvcc.database, start, end, revision, changes)
            if changes or self._scan.advance(_SCANNED_PER_KEY * keys + SHORT_SCAN_KEYS):
                return
        keys_per_budget = _PAGED_KEYS_PER_BUDGET if page < keys else _KEYS_PER_BUDGET
        budget = DELTA_BUDGET_ROWS + DELTA_BUDGET_ROWS * keys // keys_per_budget
        self._delta = mvcc.deltas.get(start, end, revision)
        self._max_delta_work = self._delta.work + budget
        self._choose_source()

    def _choose_source(self) -> None:
        """Selects the delta if its remaining budget has a row for each revision that it lacks."""
        mvcc = self._mvcc
        delta = self._delta
        if delta is not None:
            gap_work = 0 if self._scan is None else self._scan.versions.gap_work
            max_work = self._max_delta_work + DELTA_BUDGET_ROWS * gap_work // GAP_WORK_PER_BUDGET
            if mvcc.revision - main_revision_of(delta.position) < max_work - delta.work:
                self._source = delta
                return
        self._source = self._scan = self._scan or PastScan(mvcc.database, self._start, self._end, self._revision)

    @property
    def uses_scan(self) -> bool:
        return isinstance(self._source, PastScan)

    def advance_briefly(self) -> bool:
        """As `advance`, for the step that opens the read: it does not continue a scan."""
        if isinstance(self._source, PastScan):
            return self._source.versions.is_done and self.advance(1)
        return self.advance(DELTA_BUDGET_ROWS)

    def advance(self, rows: int) -> bool:
        """Does up to `rows` of work; returns True when ready. Raises Compacted."""
        source, mvcc = self._source, self._mvcc
        if isinstance(source, PastScan):
            is_done = source.advance(rows)
            if not source.versions.has_first_view and not mvcc.retains(self._revision):
                raise ApiError(errors.COMPACTED)
            if not is_done and self._revision >= mvcc.compacted_revision:
                self._choose_source()
            return is_done
        if self._revision < mvcc.compacted_revision and not self._is_pinned:
            raise ApiError(errors.COMPACTED)
        is_current = source.advance(min(rows, DELTA_BUDGET_ROWS))
        mvcc.deltas.account(source)
        if is_current and not self._skips_many(source):
            self._scan = None
            return True
        if is_current or source.size_bytes > max_delta_bytes():
            self._delta = None
        self._choose_source()
        return False

    def _skips_many(self, delta: Delta) -> bool:
        current = self._mvcc.current
        first, last = current.index_bounds(self._start, self._end)
        reach = first + self._limit + MAX_SKIPPED
        return delta.count_created(self._start, current.index[reach] if reach < last else self._end) > MAX_SKIPPED

    def count(self) -> int:
        if isinstance(self._source, PastScan):
            return len(self._source.rows)
        first, last = self._mvcc.current.index_bounds(self._start, self._end)
        return last - first - self._source.net_key_growth(self._start)

    def count_lookups(self) -> int:
        """The number of rows that have to be read from history."""
        source = self._source
        return len(source.rows) if isinstance(source, PastScan) else source.count_replaced(self._start)

    def stored_rows(self, limit: int, *, reverse: bool = False) -> Iterator[bytes]:
        """The first stored rows in key order, or the last ones backwards; the view is that of the call."""
        source, current, database = self._source, self._mvcc.current, self._mvcc.database
        if isinstance(source, PastScan):
            step = -1 if reverse else 1
            return values_of(database, source.rows[::step][:limit], source.sizes[::step])
        first, last = current.index_bounds(self._start, self._end)
        if not reverse:
            last = min(last, first + limit + MAX_SKIPPED + 1)
        stored = current.scan(first, last, reverse=reverse)
        if source.is_empty(self._start):
            return islice(stored, limit)
        keys = current.index.view(first, last, reverse=reverse)[0] if first < last else ()
        is_new = source.is_new.get
        live = (item for item in zip(keys, stored, strict=True) if not is_new(item[0]))
        versions = PastVersions(database, self._revision)
        replaced = ((key, versions.get(key)) for key in source.replaced_keys(self._start, reverse=reverse))
        return islice(map(itemgetter(1), overlay(live, replaced, reverse=reverse)), limit)
