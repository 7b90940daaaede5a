"""Reads one watch's events of an oversized revision, which the watch process has not delivered (`Oversized`)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from typing import Final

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


class _Events:
    """Iterates over the encoded events, or only over their sizes."""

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

    def chunks(self) -> Iterator[list[Change]]:
        """The previous values may be pointers. No view of the database outlasts a step."""
        position: bytes | None = row_keys.history_lower_bound(self._revision)
        while position is not None:
            changes, position = self._read_chunk(position)
            yield changes

    def _rows_from(self, position: bytes) -> Iterator[tuple[bytes, bytes]]:
        if self._found is None:
            return self._database.scan(position, row_keys.history_lower_bound(self._revision + 1))
        rows = islice(self._found, bisect_left(self._found, position), None)
        return ((row, kv) for row in rows if (kv := self._database.get(row)))

    def _read_chunk(self, position: bytes) -> tuple[list[Change], bytes | None]:
        """Also returns the position of the next chunk, if there may be one."""
        previous = PastVersions(self._database, self._revision - 1) if self._has_prev else None
        changes: list[Change] = []
        size_bytes = 0
        for count, (row, kv) in enumerate(self._rows_from(position), 1):
            key, is_delete = key_of(kv), len(row) == row_keys.TOMBSTONE_ROW_BYTES
            size_bytes += len(kv)
            if key and self._start <= key and (self._end is None or key < self._end) and not self._skips[is_delete]:
                before = None if previous is None else previous.stored(key)
                size_bytes += kv_size(before) if before else 0
                event_kv = encode_deleted_key_value(key, self._revision) if is_delete else kv
                changes.append((is_delete, key, event_kv, before))
            if count == CHUNK_ROWS or size_bytes >= PIECE_BYTES:
                return changes, row + b"\0"
        return changes, None

    def encode(self, changes: list[Change]) -> bytes:
        for _ in load_previous([(self._revision, changes)], HistoryView(self._database)):
            pass
        return b"".join([encode_event_field(change, True) for change in changes])

    def read(self) -> Iterator[bytes]:
        return map(self.encode, self.chunks())


def _encoded_bytes(changes: list[Change]) -> int:
    return repeated_field_bytes(
        [
            2 * is_delete + repeated_field_bytes([len(kv), kv_size(before)] if before else [len(kv)])
            for is_delete, _, kv, before in changes
        ]
    )


class EventsRead(SlicedRead):
    """Raises Compacted."""

    def __init__(self, mvcc: MvccState, body: bytes, header: bytes) -> None:
        self._events = _Events(mvcc, body)
        self._header = header
        self._search: Iterator[None] | None = self._events.search_range()
        self._chunks = self._events.chunks()
        self._pieces: list[bytes] = []
        self._size_bytes = 0
        self._max_held_bytes = LARGE_REPLY_BYTES

    @property
    def expected_bytes(self) -> int:
        return self._size_bytes

    def hold_at_most(self, size_bytes: int) -> None:
        self._max_held_bytes = size_bytes

    def step_in_pieces(self, rows: int) -> Pieces | None:
        if self._search is not None:
            if next(self._search, True):
                self._search = None
            return None
        if (changes := next(self._chunks, None)) is not None:
            self._size_bytes += _encoded_bytes(changes)
            if self._size_bytes <= self._max_held_bytes:
                self._pieces.append(self._events.encode(changes))
            else:
                self._pieces.clear()
            return None
        if self._size_bytes <= self._max_held_bytes:
            return [self._header, *self._pieces]
        return [self._header, Span(self._size_bytes, self._events.pin, self._events.read)]
