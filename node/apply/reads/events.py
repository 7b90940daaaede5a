"""Reads one watch's events of an oversized revision, which the watch process has not delivered (`Oversized`)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from functools import partial
from itertools import islice, zip_longest
from typing import Final
from weakref import WeakValueDictionary

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import rows as row_keys
from kvorum.node.apply.mvcc.database import HistoryView
from kvorum.node.apply.mvcc.history import load_previous
from kvorum.node.apply.mvcc.message import encode_deleted_key_value, key_of
from kvorum.node.apply.mvcc.past import PastVersions
from kvorum.node.apply.mvcc.pointers import kv_size
from kvorum.node.apply.mvcc.sliced_read import LARGE_REPLY_BYTES, SlicedRead
from kvorum.node.apply.mvcc.spans import CHUNK_ROWS, PIECE_BYTES, Pieces, Span, repeated_field_bytes
from kvorum.node.apply.mvcc.state import MvccState, key_interval
from kvorum.node.links.events import Change, encode_event_field
from kvorum.node.links.requests import REVISION_EVENTS
from kvorum.node.links.watches import NODELETE, NOPUT, PREV

MAX_VERSIONS: Final = 20_000
"""A range with at most this many stored versions is searched instead of the revision, which may have millions."""


RECENT_BYTES: Final = 2 << 20
"""Encoded events are retained for the watchers that are up to this far behind another, twice their credit window."""

_ENTRY_BYTES: Final = 300


class _Events:
    """The events that one request selects. They never change, so the watchers of a range share this object."""

    def __init__(self, mvcc: MvccState, body: bytes) -> None:
        self._revision, flags, key_bytes = REVISION_EVENTS.unpack_from(body)
        key_end = REVISION_EVENTS.size + key_bytes
        self._start, self._end = key_interval(body[REVISION_EVENTS.size : key_end], body[key_end:])
        if self._revision < mvcc.oldest_revision:
            raise ApiError(errors.COMPACTED)
        self._database = mvcc.database
        self._skips = (flags & NOPUT, flags & NODELETE)
        self._has_prev = bool(flags & PREV) and self._revision > mvcc.oldest_revision  # WE10
        self.pin = mvcc.pin(max(self._revision - 1, mvcc.oldest_revision))
        self._found: list[bytes] | None = None
        """The history rows of the events, if the range was searched."""
        self.first_position = row_keys.history_lower_bound(self._revision)
        self.size_bytes: int | None = None
        """Set once a read has sized them."""
        self.identity = object()
        """Stands for this object where a reference to it would keep its pin."""

    def search_range(self) -> Iterator[None]:
        stop = row_keys.VERSIONS_END if self._end is None else row_keys.versions_lower_bound(self._end)
        versions = self._database.scan(row_keys.versions_lower_bound(self._start), stop)
        main, found = self._revision.to_bytes(8), []
        for _ in range(0, MAX_VERSIONS, CHUNK_ROWS):
            chunk = list(islice(versions, CHUNK_ROWS))
            for row, value in chunk:
                if (mark := row[-row_keys.MARK_BYTES :]).startswith(main):
                    found.append(row_keys.HISTORY + mark + (value if value == row_keys.TOMBSTONE else b""))
            if len(chunk) < CHUNK_ROWS:
                self._found = sorted(found)
                return
            yield

    def chunks(self, position: bytes | None) -> Iterator[tuple[list[Change], bytes | None]]:
        """Yields the changes from a history row on, each chunk with the position of the next, if there may be one.

        The previous values may be pointers. No view of the database outlasts a step.
        """
        max_rows = CHUNK_ROWS
        while position is not None:
            changes, position, is_cut = self._read_chunk(position, max_rows)
            # The rows after a cut are read again, so chunks with large previous values must not list many.
            max_rows = min(CHUNK_ROWS, 2 * (len(changes) if is_cut else max_rows))
            yield changes, position

    def _rows_from(self, position: bytes) -> Iterator[tuple[bytes, bytes]]:
        if self._found is None:
            return self._database.scan(position, row_keys.history_lower_bound(self._revision + 1))
        rows = islice(self._found, bisect_left(self._found, position), None)
        return ((row, kv) for row in rows if (kv := self._database.get(row)))

    def _read_chunk(self, position: bytes, max_rows: int) -> tuple[list[Change], bytes | None, bool]:
        """The last result is whether the size of the previous values has cut the chunk short."""
        selected, following = self._select(position, max_rows)
        keys = [key for _, key, _ in selected]
        previous = PastVersions(self._database, self._revision - 1).stored_many(keys) if self._has_prev else ()
        changes: list[Change] = []
        size_bytes, revision = 0, self._revision
        for (row, key, kv), before in zip_longest(selected, previous):
            if size_bytes >= PIECE_BYTES:
                return changes, row, True
            is_delete = len(row) == row_keys.TOMBSTONE_ROW_BYTES
            changes.append((is_delete, key, encode_deleted_key_value(key, revision) if is_delete else kv, before))
            size_bytes += len(kv) + (kv_size(before) if before else 0)
        return changes, following, False

    def _select(self, position: bytes, max_rows: int) -> tuple[list[tuple[bytes, bytes, bytes]], bytes | None]:
        """The history row, key and KeyValue of the next events, and the position after them."""
        start, end, skips = self._start, self._end, self._skips
        selected, size_bytes = [], 0
        for count, (row, kv) in enumerate(self._rows_from(position), 1):
            key, is_delete = key_of(kv), len(row) == row_keys.TOMBSTONE_ROW_BYTES
            size_bytes += len(kv)
            if key and start <= key and (end is None or key < end) and not skips[is_delete]:
                selected.append((row, key, kv))
            if count == max_rows or size_bytes >= PIECE_BYTES:
                return selected, row + b"\0"
        return selected, None

    def encode(self, changes: list[Change]) -> bytes:
        for _ in load_previous([(self._revision, changes)], HistoryView(self._database)):
            pass
        return b"".join([encode_event_field(change, True) for change in changes])


def _encoded_bytes(changes: list[Change]) -> int:
    return repeated_field_bytes(
        [
            2 * is_delete + repeated_field_bytes([len(kv), kv_size(before)] if before else [len(kv)])
            for is_delete, _, kv, before in changes
        ]
    )


class SharedEvents:
    """Lets the watchers that read the same events at about the same time size and encode them once."""

    def __init__(self) -> None:
        self._in_use: WeakValueDictionary[tuple[MvccState, bytes], _Events] = WeakValueDictionary()
        self._recent: dict[tuple[object, bytes], tuple[bytes, bytes | None]] = {}
        """By events and position: an encoded chunk, and the position of the next. The oldest is first."""
        self._recent_bytes = 0

    def open(self, mvcc: MvccState, body: bytes) -> _Events:
        """Raises Compacted."""
        return self._in_use.get((mvcc, body)) or self._in_use.setdefault((mvcc, body), _Events(mvcc, body))

    def read(self, events: _Events) -> Iterator[bytes]:
        position: bytes | None = events.first_position
        chunks = None
        while position is not None:
            data, following = self._take_recent(events, position)
            if following != position:
                chunks = None
            else:
                chunks = chunks or events.chunks(position)
                changes, following = next(chunks)
                data = events.encode(changes)
                self._retain((events.identity, position), data, following)
            position = following
            yield data

    def _take_recent(self, events: _Events, position: bytes | None) -> tuple[bytes, bytes | None]:
        """Joins several chunks, so that a watcher that is behind catches up with the one that encodes them."""
        parts: list[bytes] = []
        size_bytes = 0
        while position and size_bytes < PIECE_BYTES and (chunk := self._recent.get((events.identity, position))):
            data, position = chunk
            parts.append(data)
            size_bytes += len(data) + _ENTRY_BYTES
        return b"".join(parts), position

    def _retain(self, key: tuple[object, bytes], data: bytes, following: bytes | None) -> None:
        self._recent[key] = data, following
        self._recent_bytes += len(data) + _ENTRY_BYTES
        while self._recent_bytes > RECENT_BYTES:
            self._recent_bytes -= len(self._recent.pop(next(iter(self._recent)))[0]) + _ENTRY_BYTES


class EventsRead(SlicedRead):
    """Raises Compacted."""

    def __init__(self, shared: SharedEvents, mvcc: MvccState, body: bytes, header: bytes) -> None:
        self._shared = shared
        self._events = events = shared.open(mvcc, body)
        self._header = header
        self._search: Iterator[None] | None = events.search_range()
        self._chunks = events.chunks(events.first_position)
        self._pieces: list[bytes] = []
        self._size_bytes = 0
        self._max_held_bytes = LARGE_REPLY_BYTES

    @property
    def expected_bytes(self) -> int:
        return self._size_bytes

    def hold_at_most(self, size_bytes: int) -> None:
        self._max_held_bytes = size_bytes

    def step_in_pieces(self, rows: int) -> Pieces | None:
        events = self._events
        if events.size_bytes is not None:
            return [self._header, Span(events.size_bytes, events.pin, partial(self._shared.read, events))]
        if self._search is not None:
            if next(self._search, True):
                self._search = None
        elif (chunk := next(self._chunks, None)) is not None:
            self._size_bytes += _encoded_bytes(chunk[0])
            if self._size_bytes <= self._max_held_bytes:
                self._pieces.append(events.encode(chunk[0]))
            else:
                self._pieces.clear()
        elif self._size_bytes <= self._max_held_bytes:
            return [self._header, *self._pieces]
        else:
            events.size_bytes = self._size_bytes
        return None
