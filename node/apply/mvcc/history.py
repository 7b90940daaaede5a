"""Reads past events from the MVCC store for unsynced watchers, in slices of whole revisions."""

from bisect import bisect_right
from collections.abc import Generator, Iterable, Iterator
from itertools import islice, takewhile
from operator import itemgetter
from typing import Final, Literal

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc.database import Database, HistoryView
from kvorum.node.apply.mvcc.large_puts import LargePut, LargePuts
from kvorum.node.apply.mvcc.message import encode_deleted_key_value, key_of
from kvorum.node.apply.mvcc.past import PastVersions
from kvorum.node.apply.mvcc.pointers import POINTER, encode_pointer, kv_size, load_all
from kvorum.node.apply.mvcc.rows import TOMBSTONE_ROW_BYTES, history_lower_bound, main_revision_of
from kvorum.node.apply.mvcc.state import Change, Event
from kvorum.node.apply.mvcc.steps import ROW_BYTES
from kvorum.node.links.events import Oversized

# [start, end) of keys, end None when open.
Interval = tuple[bytes, bytes | None]

HistorySteps = Generator[None, None, tuple[list[Event], int]]

STEP_ROWS: Final = 2048

STEP_BYTES: Final = 4 << 20
"""Of the values that one step loads."""

LOOKUP_ROWS: Final = 4
"""Looking up a value counts as this many rows of a step."""

CHANGE_BYTES: Final = 300
"""The memory of a change beside its data: a tuple, its objects, and their places in lists."""

_BOUNDS_ROWS: Final = 200

_FIRST_PUT: Final = b"_" + bytes(8)
"""The end of a history row with sub-revision 0 that is not a tombstone."""


class KeyRanges:
    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[Interval]) -> None:
        self._starts: list[bytes] = []
        self._ends: list[bytes | None] = []
        for start, end in sorted(ranges, key=lambda interval: interval[0]):
            if end is not None and start >= end:
                continue
            if self._starts and ((last := self._ends[-1]) is None or start <= last):
                if last is not None and (end is None or end > last):
                    self._ends[-1] = end
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __contains__(self, key: bytes) -> bool:
        position = bisect_right(self._starts, key) - 1
        if position < 0:
            return False
        end = self._ends[position]
        return end is None or key < end


class MeasuredChanges(list[Change]):
    """The changes of a write that takes several steps. Each step measures its own, so that none passes all of them."""

    def __init__(self, changes: list[Change]) -> None:
        super().__init__(changes)
        self.bounds = Oversized()
        self.held_bytes = 0
        self.loaded_bytes = 0
        """Once the previous values are loaded."""
        self._measured = 0

    def measure(self) -> None:
        """Includes the changes that were appended since the last call."""
        added = self[self._measured :]
        self._measured = len(self)
        self.bounds.cover(added)
        self.held_bytes += memory_of(added, with_prev=False)
        self.loaded_bytes += memory_of(added, with_prev=True)


def bounds_of(changes: list[Change]) -> Oversized:
    if type(changes) is MeasuredChanges:
        changes.measure()
        return changes.bounds
    bounds = Oversized()
    bounds.cover(changes)
    return bounds


def memory_of(changes: list[Change], *, with_prev: bool) -> int:
    """What the changes take in a process. `with_prev`: once their previous values are loaded."""
    if type(changes) is MeasuredChanges:
        changes.measure()
        return changes.loaded_bytes if with_prev else changes.held_bytes
    size_of = kv_size if with_prev else len
    return sum([CHANGE_BYTES + len(kv) + (size_of(prev) if prev else 0) for _, _, kv, prev in changes])


class _PreviousValues:
    """Finds the stored row that each change of a slice has replaced. It gets the changes in order."""

    __slots__ = ("_before_revision", "_compacted_revision", "_in_revision", "lookups", "versions")

    def __init__(self, database: Database, from_revision: int, compacted_revision: int) -> None:
        self.versions = PastVersions(database, max(from_revision - 1, 0))
        self.lookups = 0
        self._compacted_revision = compacted_revision
        # The rows of the keys that this slice has changed. None is a deleted key.
        self._before_revision: dict[bytes, bytes | None] = {}
        self._in_revision: dict[bytes, bytes | None] = {}

    def end_revision(self) -> None:
        self._before_revision.update(self._in_revision)
        self._in_revision.clear()

    def replace(self, key: bytes, kv: bytes, is_delete: bool, revision: int, put: LargePut | None) -> bytes | None:
        """Records a change, and returns the key's row before that revision, unless it is absent or compacted."""
        self._in_revision[key] = None if is_delete else kv
        if revision <= self._compacted_revision:
            return None
        if key in self._before_revision:
            return self._before_revision[key]
        if put is not None and put[3][0] == POINTER:
            return put[3]
        if put is not None and not put[3][0]:
            return None
        self.lookups += 1
        return self.versions.stored(key)


def read_history(
    database: Database,
    from_revision: int,
    to_revision: int,
    compacted_revision: int,
    large_puts: LargePuts,
    *,
    max_rows: int,
    max_bytes: int,
    ranges: KeyRanges | None = None,
    want_prev: bool = False,
    want_pointers: bool = False,
) -> HistorySteps:
    """The events of [from_revision, to_revision] in `ranges` (None: all), and the last revision they are complete to.

    Whole revisions only: the slice ends after the one with which it has read `max_rows` rows or found `max_bytes` of
    KeyValues. Previous values are those before the event's transaction; one that is compacted is absent (WE10). Raises
    Compacted when `from_revision` lies below the compacted revision. Yields after `STEP_ROWS` of work, since
    one revision may have millions of rows.

    A revision that exceeds its share of memory is a slice of its own, whose changes are `Oversized`. With
    `want_pointers`, large values may remain pointers: see `load_values`.
    """
    if from_revision < compacted_revision:
        raise ApiError(errors.COMPACTED)
    events: list[Event] = []
    changes: list[Change] = []
    previous = _PreviousValues(database, from_revision, compacted_revision)
    revision = 0
    rows = 0
    size_bytes = revision_at_bytes = 0
    scanned_bytes = 0  # also of the rows outside the ranges
    puts: dict[int, LargePut] = {}
    has_own_views = max_rows <= STEP_ROWS and large_puts.first_from(from_revision) is not None
    if has_own_views:  # a slice of one step need not read the known large puts
        scan = _scan_around(database, large_puts, from_revision, to_revision, puts)
    else:
        scan = database.scan(history_lower_bound(from_revision), history_lower_bound(to_revision + 1))
    yielded_at = 0  # in rows of work
    for row, kv in scan:
        main = main_revision_of(row)
        if main != revision:
            if changes:
                if revision == compacted_revision:
                    changes = yield from _last_change_per_key(changes)
                events.append((revision, changes))
                changes = []
            if rows >= max_rows or size_bytes >= max_bytes or (yielded_at and has_own_views):
                to_revision = revision
                break
            previous.end_revision()
            revision = main
            revision_at_bytes = size_bytes
        rows += 1
        scanned_bytes += len(kv)
        if (work := rows + LOOKUP_ROWS * previous.lookups + scanned_bytes // ROW_BYTES) >= yielded_at + STEP_ROWS:
            yielded_at = work
            yield
        put = puts.get(main) if puts else None
        key = key_of(kv) if put is None else put[1]
        if not key or (ranges is not None and key not in ranges):
            continue
        is_delete = len(row) == TOMBSTONE_ROW_BYTES
        before = None
        if want_prev:
            before = previous.replace(key, kv, is_delete, main, put)
            size_bytes += kv_size(before) if before else 0
        size_bytes += len(kv) if put is None else put[2]
        changes.append((is_delete, key, encode_deleted_key_value(key, main) if is_delete else kv, before))
        if len(changes) > 1 and size_bytes - revision_at_bytes + CHANGE_BYTES * len(changes) > shares.events:
            if revision == from_revision:
                keys = yield from _scan_bounds(changes, scan, revision)
                return [(revision, keys)], revision
            changes = []
            to_revision = revision - 1
            break
    else:
        if yielded_at:  # a compaction may have deleted the following rows meanwhile
            to_revision = revision
    if changes:
        if revision == compacted_revision:
            changes = yield from _last_change_per_key(changes)
        events.append((revision, changes))
    if (want_prev or puts) and not want_pointers:
        yield from load_values(events, previous.versions.view)
    if rows > 4 * STEP_ROWS:
        yield  # freeing the previous values of so many rows is a step of its own
    return events, to_revision


def _scan_around(
    database: Database, large_puts: LargePuts, first: int, last: int, puts: dict[int, LargePut]
) -> Iterator[tuple[bytes, bytes]]:
    """The history rows of [first, last], with a pointer for each known large put, which it also adds to `puts`.

    The rows between two such puts have their own scan and view, so no compaction may run while it advances.
    """
    committed = min(last, database.position.revision)
    while (put := large_puts.first_from(first)) is not None and put[0] <= committed:
        revision, _, size_bytes, _ = puts[put[0]] = put
        bound = history_lower_bound(revision)
        if first < revision:
            yield from database.scan_committed(history_lower_bound(first), bound)
        yield bound + _FIRST_PUT, encode_pointer(bound + _FIRST_PUT, size_bytes, b"")
        first = revision + 1
    if first <= last:
        yield from database.scan(history_lower_bound(first), history_lower_bound(last + 1))


def _scan_bounds(
    changes: list[Change], scan: Iterator[tuple[bytes, bytes]], revision: int
) -> Generator[None, None, Oversized]:
    """Covers the changes, and those of the revision's remaining rows."""
    keys = Oversized()
    rows = takewhile(lambda item: main_revision_of(item[0]) == revision, scan)
    while changes:
        keys.cover(changes)
        yield
        changes = [(False, key_of(kv), b"", None) for _, kv in islice(rows, _BOUNDS_ROWS)]
    return keys


def load_values(events: list[Event], view: HistoryView) -> Generator[None]:
    """Replaces the pointers among the changes with their KeyValues, in steps."""
    yield from _load(events, view, 2)
    yield from load_previous(events, view)


def load_previous(events: list[Event], view: HistoryView) -> Generator[None]:
    """As `load_values`, for the previous values only."""
    return _load(events, view, 3)


def _load(events: list[Event], view: HistoryView, field: Literal[2, 3]) -> Generator[None]:
    values = ((changes, position, change[field]) for _, changes in events for position, change in enumerate(changes))
    count = max(1, STEP_ROWS // LOOKUP_ROWS)
    loaded_bytes = 0
    while True:
        batch = list(islice(values, count))
        pointers = [
            (changes, position, stored) for changes, position, stored in batch if stored and stored[0] == POINTER
        ]
        for (changes, position, _), loaded in zip(pointers, load_all(map(itemgetter(2), pointers), view), strict=True):
            is_delete, key, kv, prev = changes[position]
            changes[position] = (is_delete, key, loaded, prev) if field == 2 else (is_delete, key, kv, loaded)
            loaded_bytes += len(loaded)
            if loaded_bytes >= STEP_BYTES:
                loaded_bytes = 0
                yield
        if len(batch) < count:
            return
        yield


def _last_change_per_key(changes: list[Change]) -> Generator[None, None, list[Change]]:
    """The changes that survive a compaction at their revision, whether or not it has deleted its rows yet.

    It yields only for a revision whose reading has yielded too.
    """
    later_keys: set[bytes] = set()
    surviving = []
    for count, change in enumerate(reversed(changes), 1):
        if change[1] not in later_keys:
            later_keys.add(change[1])
            surviving.append(change)
        if not count % STEP_ROWS:
            yield
    surviving.reverse()
    return surviving
