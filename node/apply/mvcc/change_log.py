"""Caches which key each history row has changed, so that concurrent readers of past revisions read that row once.

History only grows at its end, and compaction deletes no row that a reader may still need. So a chunk is never stale.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from dataclasses import dataclass, field
from enum import Enum, auto
from itertools import islice
from operator import attrgetter
from typing import Final

from kvorum.base.runtime.memory import shares
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.rows import HISTORY_END, TOMBSTONE_ROW_BYTES
from kvorum.pb.mvcc_pb2 import KeyValue

CHUNK_ROWS: Final = 1000
"""A chunk with fewer changes is continued."""

KEY_OVERHEAD_BYTES: Final = 60
_CHANGE_BYTES: Final = 160
_CHUNK_BYTES: Final = 500
_START: Final = attrgetter("start")


class ChangeKind(Enum):
    CREATE = auto()
    UPDATE = auto()
    DELETE = auto()


LoggedChange = tuple[bytes, bytes, ChangeKind]
"""A history row and its key, which is empty for a bumped revision."""


@dataclass(slots=True, eq=False)
class _Chunk:
    """All changes from the position `start` to its last one."""

    start: bytes
    changes: list[LoggedChange] = field(default_factory=list)
    size_bytes: int = 0
    idle_since: float | None = None


class ChunkBudget:
    """One memory limit for the logs of all keyspaces."""

    def __init__(self) -> None:
        self._owners: OrderedDict[_Chunk, list[_Chunk]] = OrderedDict()  # the least recently used first
        self._size_bytes = 0

    @staticmethod
    def max_bytes() -> int:
        return shares.changed_keys // 4

    def on_use(self, chunk: _Chunk, owner: list[_Chunk], added_bytes: int = 0) -> None:
        """Removes the least recently used chunks from their owners, if memory is short."""
        self._owners[chunk] = owner
        self._owners.move_to_end(chunk)
        chunk.idle_since = None
        chunk.size_bytes += added_bytes
        self._size_bytes += added_bytes
        while self._size_bytes > self.max_bytes():
            self._evict(next(iter(self._owners)))

    def evict_idle(self, now: float, idle_s: float) -> None:
        for chunk in list(self._owners):
            if chunk.idle_since is None:
                chunk.idle_since = now
            elif now - chunk.idle_since >= idle_s:
                self._evict(chunk)

    def _evict(self, chunk: _Chunk) -> None:
        owner = self._owners.pop(chunk)
        del owner[bisect_left(owner, chunk.start, key=_START)]
        self._size_bytes -= chunk.size_bytes


class ChangeLog:
    """The parts of one keyspace's history that were read recently, uncommitted rows included."""

    def __init__(self, database: Database, budget: ChunkBudget) -> None:
        self._database = database
        self._budget = budget
        self._chunks: list[_Chunk] = []  # sorted and disjoint, and none is empty
        self.read_rows = self.read_bytes = 0
        """From the database."""

    def read(self, position: bytes, max_read: int, max_cached: int, max_bytes: int) -> list[LoggedChange]:
        """The first changes from a position in history on; none only at its end. They are either up to `max_cached`
        from memory, or up to `max_read` and about `max_bytes` from the database."""
        chunks = self._chunks
        following = bisect_right(chunks, position, key=_START)
        previous = chunks[following - 1] if following else None
        if previous is not None and position <= previous.changes[-1][0]:
            self._budget.on_use(previous, chunks)
            first = bisect_left(previous.changes, (position,))
            return previous.changes[first : first + max_cached]
        end = chunks[following].start if following < len(chunks) else HISTORY_END
        changes = self._read_history(position, end, max_read, max_bytes)
        if not changes and following < len(chunks):
            chunks[following].start = position
            return self.read(position, max_read, max_cached, max_bytes)
        if changes:
            self._store(position, changes, previous, following)
        return changes

    def _read_history(self, start: bytes, end: bytes, max_rows: int, max_bytes: int) -> list[LoggedChange]:
        changes = []
        size_bytes = 0
        for row, kv in islice(self._database.scan(start, end), max_rows):
            parsed = KeyValue.FromString(kv)
            if len(row) == TOMBSTONE_ROW_BYTES:
                kind = ChangeKind.DELETE
            else:
                kind = ChangeKind.CREATE if parsed.version == 1 else ChangeKind.UPDATE
            changes.append((row, parsed.key, kind))
            size_bytes += len(kv)
            if size_bytes >= max_bytes:
                break
        self.read_rows += len(changes)
        self.read_bytes += size_bytes
        return changes

    def _store(self, position: bytes, changes: list[LoggedChange], previous: _Chunk | None, index: int) -> None:
        """Continues the previous chunk if it ends at `position`, and otherwise inserts a new one at `index`."""
        added_bytes = sum([len(key) for _, key, _ in changes]) + _CHANGE_BYTES * len(changes)
        if previous is not None and previous.changes[-1][0] + b"\0" == position and len(previous.changes) < CHUNK_ROWS:
            chunk = previous
        else:
            chunk = _Chunk(position)
            self._chunks.insert(index, chunk)
            added_bytes += _CHUNK_BYTES
        chunk.changes += changes
        self._budget.on_use(chunk, self._chunks, added_bytes)
