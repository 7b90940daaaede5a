"""Reads one watch's events of an oversized revision, which the watch process has not delivered (`Oversized`)."""

from __future__ import annotations

import zlib
from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable, Iterator
from functools import lru_cache
from itertools import accumulate, chain, islice, repeat
from operator import itemgetter
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import rows as row_keys
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.deleted_rows import Run
from kvorum.node.apply.mvcc.message import encode_deleted_key_values, encode_tombstones, key_of
from kvorum.node.apply.mvcc.past import ABSENT, PastVersions, load_rows, scan_versions
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES, SlicedRead
from kvorum.node.apply.mvcc.spans import CHUNK_ROWS, PIECE_BYTES, Pieces, Span
from kvorum.node.apply.mvcc.state import MvccState, key_interval
from kvorum.node.links.events import DELETE_TYPE, EVENTS_TAG, KV_TAG, PREV_TAG
from kvorum.node.links.requests import REVISION_EVENTS
from kvorum.pb.varint import varint
from kvorum.server.watch.options import NODELETE, NOPUT, PREV

MAX_VERSIONS: Final = 2000
"""A range with at most this many stored versions is searched instead of the revision, which may have millions."""

RECENT_BYTES: Final = 2 << 20
"""Encoded events are retained for the watchers that are up to this far behind another, twice their credit window."""

_SMALL_EVENT_BYTES: Final = 160
"""Smaller events mostly repeat their neighbours, and compressing them costs less than reading them again."""

_ENTRY_BYTES: Final = 300
_TOMBSTONE_BYTES: Final = row_keys.TOMBSTONE_ROW_BYTES

_Shape = tuple[bool, int, int]
"""Whether an event is a deletion, and the sizes of its KeyValue and of the previous one."""
_Change = tuple[bytes, bytes, bytes, _Shape]
"""The key, the KeyValue, and the history row of the previous KeyValue, which is empty if there is none."""


class _Chunk(NamedTuple):
    """The events of the history rows [start, end)."""

    start: bytes
    end: bytes
    min_key: bytes
    max_key: bytes
    size_bytes: int
    data: bytes | None
    """The encoded events, unless they are read again for each watcher. They are compressed if they are shorter."""
    run: Run | None = None
    """The cached deletions from which they are encoded instead."""


class _Events:
    """The events of a revision for one set of flags. They never change, so all watchers share their sizes, and a
    further one costs only the chunks at the bounds of its range.

    `found` restricts them to these history rows.
    """

    def __init__(self, mvcc: MvccState, revision: int, flags: int, found: list[bytes] | None) -> None:
        self._database, self._revision, self._found = mvcc.database, revision, found
        self._skips = (flags & NOPUT, flags & NODELETE)
        self._has_prev = bool(flags & PREV) and revision > mvcc.oldest_revision  # WE10
        self.pin = mvcc.pin(max(revision - 1, mvcc.oldest_revision))
        self._position, self._end = map(row_keys.history_lower_bound, (revision, revision + 1))
        self._max_rows = CHUNK_ROWS
        has_all_deletions = self._has_prev and found is None and not flags & NODELETE
        self._deleted_rows = mvcc.deleted_rows.get(revision) if has_all_deletions else None
        self.chunks: list[_Chunk] = []
        """Those that are sized so far."""
        self.held_bytes = 0
        self.identity = object()
        """Stands for this object where a reference to it would keep its pin."""

    @property
    def is_sized(self) -> bool:
        return self._position == self._end

    def size_next_chunk(self, *, may_hold: bool) -> None:
        """Holding the chunk's data saves a second pass over the revision."""
        run = self._deleted_rows.first_from(self._position) if self._deleted_rows else None
        if run is not None and run.start == self._position:
            self.chunks.append(_Chunk(run.start, run.end, run.min_key, run.max_key, run.events_bytes, None, run))
            self.held_bytes += len(run.packed)
            self._position = run.end
            return
        changes, end, is_cut = self.read(self._position, self._end if run is None else run.start, self._max_rows)
        # The rows after a cut are read again, so chunks with large previous values must not list many.
        self._max_rows = min(CHUNK_ROWS, 2 * (len(changes) if is_cut else self._max_rows))
        if keys := [change[0] for change in changes]:
            data = self.encode(changes) if may_hold else None
            size_bytes = len(data) if data else _encoded_bytes(changes)
            if data and size_bytes < _SMALL_EVENT_BYTES * len(keys):
                data = min(data, zlib.compress(data, 1), key=len)
            self.chunks.append(_Chunk(self._position, end, min(keys), max(keys), size_bytes, data))
            self.held_bytes += len(data or b"")
        self._position = end

    def read(self, start: bytes, end: bytes, max_rows: int) -> tuple[list[_Change], bytes, bool]:
        """The first changes of these history rows, the position after them, and whether the size of their previous
        values has cut them short. No view of the database outlasts the call."""
        selected, end = self._select(start, end, max_rows)
        keys = [key_of(kv) for _, kv in selected]
        previous = [ABSENT] * len(keys)
        if self._has_prev:
            previous = PastVersions(self._database, self._revision - 1).locate_many(keys)
        deleted = b"\x18" + varint(self._revision)  # the mod_revision that a tombstone lacks (WE8)
        changes = [
            (key, kv + deleted, row_before, (True, len(kv) + len(deleted), size))
            if len(row) == _TOMBSTONE_BYTES
            else (key, kv, row_before, (False, len(kv), size))
            for key, (row, kv), (row_before, size) in zip(keys, selected, previous, strict=True)
        ]
        sizes = [size + size_before for _, size, size_before in map(itemgetter(3), changes)]
        count = bisect_left(list(accumulate(sizes)), PIECE_BYTES) + 1
        return (changes[:count], selected[count][0], True) if count < len(changes) else (changes, end, False)

    def _select(self, start: bytes, end: bytes, max_rows: int) -> tuple[list[tuple[bytes, bytes]], bytes]:
        """The history row and KeyValue of the first events, and the position after them."""
        if self._found is None:
            stored = self._database.scan(start, end)
        else:
            found = self._found[bisect_left(self._found, start) : bisect_left(self._found, end)]
            stored = ((row, kv) for row in found if (kv := self._database.get(row)))
        rows, size_bytes, skips = [], 0, self._skips
        for item in islice(stored, max_rows):
            rows.append(item)
            if (size_bytes := size_bytes + len(item[1])) >= PIECE_BYTES:
                break
        if len(rows) == max_rows or size_bytes >= PIECE_BYTES:
            end = rows[-1][0] + b"\0"
        return [item for item in rows if item[1] and not skips[len(item[0]) == _TOMBSTONE_BYTES]], end

    def changes_of(self, chunk: _Chunk) -> list[_Change]:
        changes, position = [], chunk.start
        while position < chunk.end:
            more, position, _ = self.read(position, chunk.end, CHUNK_ROWS)
            changes += more
        return changes

    def encode(self, changes: list[_Change]) -> bytes:
        loaded = iter(load_rows(self._database, [change[2] for change in changes if change[2]]))
        parts: list[bytes] = []
        for _, kv, row_before, shape in changes:
            head, middle = _framing(shape)
            parts += head, kv, middle, next(loaded) if row_before else b""
        return b"".join(parts)


@lru_cache(1024)
def _framing(shape: _Shape) -> tuple[bytes, bytes]:
    """The bytes that precede an event's KeyValue and its previous one. Most events have one of a few shapes."""
    is_delete, size, size_before = shape
    head = DELETE_TYPE * is_delete + KV_TAG + varint(size)
    middle = PREV_TAG + varint(size_before) if size_before else b""
    return EVENTS_TAG + varint(len(head) + size + len(middle) + size_before) + head, middle


def _encode_deletions(run: Run) -> bytes:
    previous = run.unpack()
    tombstones = encode_tombstones(list(map(key_of, previous)))
    kvs = encode_deleted_key_values(tombstones, row_keys.main_revision_of(run.start))
    heads, middles = zip(*map(_framing, zip(repeat(True), map(len, kvs), map(len, previous))), strict=True)
    return b"".join(chain.from_iterable(zip(heads, kvs, middles, previous, strict=True)))


def _encoded_bytes(changes: list[_Change]) -> int:
    shapes = Counter(map(itemgetter(3), changes))
    return sum(count * (sum(map(len, _framing(shape))) + shape[1] + shape[2]) for shape, count in shapes.items())


class SharedEvents:
    """Lets the watchers that read the same revision at about the same time size and encode its events once."""

    def __init__(self) -> None:
        self._in_use: WeakValueDictionary[Hashable, _Events] = WeakValueDictionary()
        self._recent: dict[tuple[object, bytes], bytes] = {}
        """The encoded chunks by events and position. The oldest is first."""
        self._recent_bytes = 0

    def open(self, mvcc: MvccState, revision: int, flags: int, found: list[bytes] | None) -> _Events:
        key = mvcc, revision, flags & (NOPUT | NODELETE | PREV), None if found is None else b"".join(found)
        return self._in_use.get(key) or self._in_use.setdefault(key, _Events(mvcc, revision, flags, found))

    @property
    def held_bytes(self) -> int:
        return sum(events.held_bytes for events in self._in_use.values())

    def encode(self, events: _Events, chunk: _Chunk) -> tuple[bytes, bool]:
        """Returns the encoded events of a chunk, and whether they were cached."""
        if chunk.data and len(chunk.data) == chunk.size_bytes:
            return chunk.data, True
        if (data := self._recent.get((events.identity, chunk.start))) is not None:
            return data, True
        if chunk.run is not None:
            data = _encode_deletions(chunk.run)
        else:
            data = zlib.decompress(chunk.data) if chunk.data else events.encode(events.changes_of(chunk))
        self._recent[events.identity, chunk.start] = data
        self._recent_bytes += len(data) + _ENTRY_BYTES
        while self._recent_bytes > RECENT_BYTES:
            self._recent_bytes -= len(self._recent.pop(next(iter(self._recent)))) + _ENTRY_BYTES
        return data, bool(chunk.data or chunk.run)


class _Selection:
    """The events of one watch: the chunks that overlap its range, of which only the outermost usually need a filter."""

    def __init__(self, shared: SharedEvents, events: _Events, start: bytes, end: bytes | None) -> None:
        self._shared, self.events, self._start, self._end = shared, events, start, end
        self._chunks: list[_Chunk] = []
        self._next = self.size_bytes = 0

    def advance(self) -> bool:
        """Sizes a slice. Returns True when `size_bytes` is complete."""
        chunks = self.events.chunks
        if self._next == len(chunks):
            if self.events.is_sized:
                return True
            self.events.size_next_chunk(may_hold=self._shared.held_bytes < shares.events)
        for chunk in chunks[self._next : self._next + CHUNK_ROWS]:
            self._next += 1
            if chunk.max_key >= self._start and (self._end is None or chunk.min_key < self._end):
                self._chunks.append(chunk)
                if not self._covers(chunk):
                    self.size_bytes += _encoded_bytes(self._filter(chunk))
                    break
                self.size_bytes += chunk.size_bytes
        return False

    def read(self) -> Iterator[bytes]:
        """Joins retained chunks, so that a watcher that is behind catches up with the one that encodes them."""
        piece = bytearray()
        for chunk in self._chunks:
            if self._covers(chunk):
                data, is_retained = self._shared.encode(self.events, chunk)
            else:
                data, is_retained = self.events.encode(self._filter(chunk)), False
            piece += data
            if not is_retained or len(piece) >= PIECE_BYTES or chunk is self._chunks[-1]:
                yield bytes(piece)
                piece.clear()

    def _covers(self, chunk: _Chunk) -> bool:
        return self._start <= chunk.min_key and (self._end is None or chunk.max_key < self._end)

    def _filter(self, chunk: _Chunk) -> list[_Change]:
        start, end, changes = self._start, self._end, self.events.changes_of(chunk)
        return [change for change in changes if start <= change[0] and (end is None or change[0] < end)]


def _search(database: Database, revision: int, start: bytes, end: bytes | None) -> list[bytes] | None:
    """The revision's history rows in a range, or None if that has too many versions. It takes about a millisecond."""
    scan = scan_versions(database, start, end)
    versions = scan.take(MAX_VERSIONS)
    if not scan.is_done or len(versions) > MAX_VERSIONS:  # uncommitted rows count as no work
        return None
    return sorted(
        row_keys.HISTORY + mark + (value if value == row_keys.TOMBSTONE else b"")
        for row, value in versions
        if (mark := row[-row_keys.MARK_BYTES :]).startswith(revision.to_bytes(8))
    )


class EventsRead(SlicedRead):
    """Raises Compacted."""

    def __init__(self, shared: SharedEvents, mvcc: MvccState, body: bytes, header: bytes) -> None:
        revision, flags, key_bytes = REVISION_EVENTS.unpack_from(body)
        key_end = REVISION_EVENTS.size + key_bytes
        start, end = key_interval(body[REVISION_EVENTS.size : key_end], body[key_end:])
        if revision < mvcc.oldest_revision:
            raise ApiError(errors.COMPACTED)
        events = shared.open(mvcc, revision, flags, _search(mvcc.database, revision, start, end))
        self._selection = _Selection(shared, events, start, end)
        self._pieces, self._source = [header], self._selection.read()
        self._max_held_bytes = LARGE_REPLY_BYTES

    @property
    def expected_bytes(self) -> int:
        return self._selection.size_bytes

    def hold_at_most(self, size_bytes: int) -> None:
        """A large reply is always a span, so that a watcher that has stopped reading costs little."""
        self._max_held_bytes = min(size_bytes, LARGE_REPLY_BYTES)

    def step_in_pieces(self, rows: int) -> Pieces | None:
        selection = self._selection
        if not selection.advance():
            return None
        if selection.size_bytes > self._max_held_bytes:
            return [*self._pieces, Span(selection.size_bytes, selection.events.pin, selection.read)]
        if (piece := next(self._source, None)) is None:
            return self._pieces
        self._pieces.append(piece)
        return None
