"""The v2 tree's recent events. Their JSON stays on disk; memory holds what a watch is matched against."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import takewhile
from typing import Final, NamedTuple

from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.v2.rows import EVENTS, TreeState, table_end
from kvorum.node.links.v2 import EVENT, INDEX_CLEARED, OF_DIRECTORY, REMOVAL, KeysError, watch_matches

# These limits decide which rows are stored, so a change needs a capability.
WINDOW_INDEXES: Final = 1000
WINDOW_BYTES: Final = 64 << 20
"""The window does not count toward the quota, or deleting keys would free nothing. So its size has a limit."""

_ROWS: Final = tuple(EVENTS + slot.to_bytes(2) for slot in range(WINDOW_INDEXES))
"""By index modulo the window. Reusing rows lets RocksDB drop most events in its memtable."""


class _Entry(NamedTuple):
    number: int
    flags: int
    path: bytes
    size_bytes: int


class EventWindow:
    """The events of the last WINDOW_INDEXES indexes. A refresh takes an index, but has no event."""

    def __init__(self, database: Database, state: TreeState) -> None:
        self._database = database
        self._state = state
        self._entries = deque(sorted(_parse_entry(event) for _, event in database.scan(EVENTS, table_end(EVENTS))))
        self.size_bytes = sum(entry.size_bytes for entry in self._entries)

    @property
    def oldest_index(self) -> int:
        return max(self._state.window_floor, self._state.index - WINDOW_INDEXES + 1)

    def add(self, flags: int, path: bytes, json: bytes) -> None:
        state, entries, pending = self._state, self._entries, self._database.pending
        index = state.index
        event = EVENT.pack(index, flags, len(path)) + path + json
        self.size_bytes += len(event)
        oldest_index = self.oldest_index
        while entries and (entries[0].number < oldest_index or self.size_bytes > WINDOW_BYTES):
            dropped = entries.popleft()
            self.size_bytes -= dropped.size_bytes
            pending[_ROWS[dropped.number % WINDOW_INDEXES]] = None
            if dropped.number >= state.window_floor:
                state.window_floor = dropped.number + 1
        entries.append(tuple.__new__(_Entry, (index, flags, path, len(event))))
        pending[_ROWS[index % WINDOW_INDEXES]] = event

    def first_match(self, watched: bytes, start: int, *, recursive: bool) -> bytes | None:
        """The first event for a watch from this index on. Raises KeysError."""
        if start < self.oldest_index:
            raise KeysError(INDEX_CLEARED, f"the requested history has been cleared [{self.oldest_index}/{start}]")
        for entry in self._entries_from(start):
            removes_parent = entry.flags == REMOVAL | OF_DIRECTORY and watched.startswith(entry.path + b"/")
            if removes_parent or watch_matches(watched, entry.path, recursive=recursive):
                return self._load(entry)
        return None

    def events_from(self, start: int) -> Iterator[bytes]:
        return map(self._load, self._entries_from(start))

    def _entries_from(self, start: int) -> Iterator[_Entry]:
        return reversed(list(takewhile(lambda entry: entry.number >= start, reversed(self._entries))))

    def _load(self, entry: _Entry) -> bytes:
        row = _ROWS[entry.number % WINDOW_INDEXES]
        if (event := self._database.get(row)) is None:
            raise self._database.missing_row_error(row)
        return event


def _parse_entry(event: bytes) -> _Entry:
    index, flags, path_bytes = EVENT.unpack_from(event)
    return _Entry(index, flags, event[EVENT.size : EVENT.size + path_bytes], len(event))
