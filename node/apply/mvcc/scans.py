"""Scans in which every call of RocksDB passes a limited number of deleted rows.

A deleted row stays in RocksDB until its files are compacted, and one step of an unlimited iterator passes all such rows
up to the next live one. A limited iterator stops instead, at a *gap*, but does not tell where. So a scan must either
know its next row (`read_known_rows`), or search for bounds with few deleted rows between them (`BoundedScan`).
"""

from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.iterators import Seeker, overlay

MAX_SKIPPED: Final = 24
"""One row of work may pass this many of RocksDB's entries, in 1 to 3 us. A deleted row is one or two entries. An
existing row is up to 20, because RocksDB passes its newer and its older values before it seeks beyond them."""

WIDER_LIMITS: Final = (20 * MAX_SKIPPED, 320 * MAX_SKIPPED)
"""A gap is tried again with each of these. The search for narrower bounds then uses the first."""

SLICE_BYTES: Final = 2 << 20

_WIDE_ROWS: Final = 8
"""After this many rows without a gap, a scan returns to the lowest limit."""

_FIRST_BOUND_BYTES: Final = 256

Row = tuple[bytes, bytes]


class _Gap(Exception):
    """An iterator has reached its limit."""


def read_known_rows(
    database: Database, table: bytes, keys: Iterable[bytes], first: bytes, last: bytes, *, reverse: bool = False
) -> Iterator[bytes]:
    """The values of a table's rows from the key `first` to `last`, as of now. `keys` must be exactly their keys, in
    the order of the scan. It seeks across each gap, so its cost does not depend on the deleted rows."""
    start, end = table + first, table + last + b"\0"
    seeker = database.seeker(MAX_SKIPPED, end)
    seeker.seek(table + last if reverse else start)
    if database.pending:
        changed = {row[len(table) :]: value for row, value in database.pending.items() if start <= row < end}
        if changed:
            return _read_with_changes(database, seeker, table, keys, reverse, changed)
    return _read_committed(database, seeker, table, keys, reverse)


def _read_committed(
    database: Database, seeker: Seeker, table: bytes, keys: Iterable[bytes], reverse: bool
) -> Iterator[bytes]:
    """A valid iterator is at the next key's row, so no key needs to be compared. It never moves beyond the last."""
    read, advance = seeker.value, seeker.prev if reverse else seeker.next
    remaining = iter(keys)
    first = next(remaining)
    yield read() or _seek_known_row(database, seeker, table + first)
    for key in remaining:
        advance()
        yield read() or _seek_known_row(database, seeker, table + key)


def _read_with_changes(
    database: Database,
    seeker: Seeker,
    table: bytes,
    keys: Iterable[bytes],
    reverse: bool,
    changed: Mapping[bytes, bytes | None],
) -> Iterator[bytes]:
    advance = seeker.prev if reverse else seeker.next
    for key in keys:
        if (value := changed.get(key)) is None:
            row = table + key
            value = seeker.value() if seeker.key() == row else _seek_known_row(database, seeker, row)
            advance()
        yield value


def _seek_known_row(database: Database, seeker: Seeker, row: bytes) -> bytes:
    seeker.valid()  # raises if an error has stopped it, and not a gap
    seeker.seek(row)
    if not seeker.valid() or seeker.key() != row:
        raise database.missing_row_error(row)
    value: bytes = seeker.value()
    return value


class BoundedScan:
    """The rows of [start, end), in slices whose work includes the deleted rows that they pass.

    It has the view of its creation until it meets a gap or is released, and then continues in a newer one. So the
    caller must prevent or notice that rows which it needs are deleted meanwhile. After ReadFailed it is unusable.
    """

    __slots__ = (
        "_bound",
        "_changed",
        "_database",
        "_end",
        "_limit",
        "_reverse",
        "_rows",
        "_start",
        "_wide_rows",
        "gap_work",
        "has_first_view",
        "work",
    )

    def __init__(
        self, database: Database, start: bytes, end: bytes, *, reverse: bool = False, committed: bool = False
    ) -> None:
        """With `committed`, it disregards the pending batch."""
        self._database = database
        self._start, self._end = start, end  # of the remaining rows
        self._reverse = reverse
        self._changed = [] if committed else sorted(item for item in database.pending.items() if start <= item[0] < end)
        self._limit = MAX_SKIPPED
        self._bound: bytes | None = None  # in a long gap, the next attempt reads only as far as this
        self._wide_rows = 0
        self._rows = self._open() if start < end else None
        self.has_first_view = True
        self.work = 0
        """The rows of work so far."""
        self.gap_work = 0
        """The part of that which has found no rows."""

    @property
    def is_done(self) -> bool:
        return self._start >= self._end

    def take(self, rows: int, max_bytes: int = SLICE_BYTES) -> list[Row]:
        """The next rows, for `rows` of work or `max_bytes`. There may be none although the scan is not done."""
        found: list[Row] = []
        max_work = self.work + rows
        while rows > 0 and max_bytes > 0 and not self.is_done:
            max_bytes -= self._attempt(max_work - self.work, max_bytes, found)
            if self.work + self._limit // MAX_SKIPPED > max_work:  # only a slice's first attempt may exceed it
                break
        return self._merge_changed(found) if self._changed else found

    def release(self) -> None:
        """Drops the view, which pins memtables and files."""
        self._rows = None
        self.has_first_view = False

    def _attempt(self, rows: int, max_bytes: int, found: list[Row]) -> int:
        """Appends the rows that one iterator reaches, and returns their size."""
        source = self._rows = self._rows or self._open()
        row_work = self._limit // MAX_SKIPPED
        count = rows if row_work == 1 else min(_WIDE_ROWS, 1 + rows // row_work)
        first, size_bytes, is_in_gap = len(found), 0, False
        try:
            for item in islice(source, count):
                found.append(item)
                size_bytes += len(item[0]) + len(item[1])
                if size_bytes >= max_bytes:
                    break
        except _Gap:
            is_in_gap = True
        taken = len(found) - first
        work = row_work * min(count, taken + 1)
        self.work += work
        self.gap_work += work - taken
        if taken and self._reverse:
            self._end = found[-1][0]
        elif taken:
            self._start = found[-1][0] + b"\0"
        if is_in_gap:
            self._on_gap()
        elif taken < count and size_bytes < max_bytes:
            self._on_bound()
        elif row_work > 1:
            self._on_wide_rows(taken)
        return size_bytes

    def _open(self) -> Generator[Row]:
        start, end = self._start, self._end
        if self._bound is not None:
            start, end = (self._bound, end) if self._reverse else (start, self._bound)
        seeker = self._database.seeker(self._limit, end)
        return _read_down(seeker, start, end) if self._reverse else _read_up(seeker, start)

    def _on_gap(self) -> None:
        self.release()
        self._wide_rows = 0
        if self._bound is not None:
            start, end = (self._bound, self._end) if self._reverse else (self._start, self._bound)
            self._bound = _between(start, end)
        elif self._limit < WIDER_LIMITS[-1]:
            self._limit = next(limit for limit in WIDER_LIMITS if limit > self._limit)
        else:  # The search begins nearby: an empty attempt is cheap, and neighbouring rows share long prefixes.
            self._limit = WIDER_LIMITS[0]
            self._widen()

    def _on_bound(self) -> None:
        """All rows up to the bound have been read."""
        self._rows = None
        if self._bound is None:
            self._start = self._end
            return
        if self._reverse:
            self._end = self._bound
        else:
            self._start = self._bound
        self._widen()

    def _widen(self) -> None:
        """Sets a bound that is about twice as far as the last one."""
        if self._reverse:
            end = self._end if self._bound is not None else self._end[:_FIRST_BOUND_BYTES]
            self._bound = max(self._start, _round_down(end))
        else:
            start = self._start if self._bound is not None else self._start[:_FIRST_BOUND_BYTES]
            self._bound = min(self._end, _round_up(start) or self._end)

    def _on_wide_rows(self, count: int) -> None:
        self._wide_rows += count
        if self._wide_rows >= _WIDE_ROWS:
            self._rows, self._limit, self._bound = None, MAX_SKIPPED, None

    def _merge_changed(self, found: list[Row]) -> list[Row]:
        """Adds the uncommitted changes of the part that has been read."""
        changed = self._changed
        if self.is_done:
            passed, self._changed = changed, []
        elif self._reverse:
            position = bisect_left(changed, (self._end,))
            passed, self._changed = changed[position:], changed[:position]
        else:
            position = bisect_left(changed, (self._start,))
            passed, self._changed = changed[:position], changed[position:]
        return list(overlay(found, reversed(passed) if self._reverse else passed, reverse=self._reverse))


def _read_up(seeker: Seeker, start: bytes) -> Generator[Row]:
    key, value, advance = seeker.key, seeker.value, seeker.next
    seeker.seek(start)
    while (row := key()) is not None:
        yield row, value()
        advance()
    _check_end(seeker)


def _read_down(seeker: Seeker, start: bytes, end: bytes) -> Generator[Row]:
    """rocksdict has no lower bound, so a gap may lie below `start`. Looking upwards from there tells."""
    seeker.seek_for_prev(end)
    while seeker.valid() and (row := seeker.key()) >= start:
        yield row, seeker.value()
        end = row
        seeker.prev()
    if seeker.is_in_gap():
        seeker.seek(start)
        if seeker.valid() and seeker.key() < end:
            raise _Gap
        _check_end(seeker)


def _check_end(seeker: Seeker) -> None:
    if not seeker.valid() and seeker.is_in_gap():
        raise _Gap


def _round_up(row: bytes) -> bytes:
    """A bound above all rows with this prefix, whose last byte has more trailing zero bits. Empty if there is none."""
    while row:
        last = row[-1]
        if last and (rounded := last + (last & -last)) < 256:
            return row[:-1] + bytes((rounded,))
        row = row[:-1].rstrip(b"\xff")
        if row:
            return row[:-1] + bytes((row[-1] + 1,))
    return b""


def _round_down(row: bytes) -> bytes:
    """A lower bound, which lacks the lowest set bit of the last byte, or that byte if it is zero."""
    last = row[-1]
    return row[:-1] + bytes((last & (last - 1),)) if last else row[:-1]


def _between(start: bytes, end: bytes) -> bytes:
    """A short bound about halfway, above `start` and below `end`. There must be room for more than one row."""
    size = min(len(start), len(end))
    common = size - ((int.from_bytes(start[:size]) ^ int.from_bytes(end[:size])).bit_length() + 7) // 8
    if common == len(start):
        assert end != start + b"\0", "the values of one row cannot exceed the limit"
        return start + b"\0"
    if end[common] - start[common] > 1:
        return start[:common] + bytes(((start[common] + end[common]) // 2,))
    if len(end) > common + 1:
        return end[: common + 1]
    rest = start[common + 1 :].lstrip(b"\xff")
    return start[: len(start) - len(rest)] + bytes(((rest[0] + 256) // 2 if rest else 0,))
