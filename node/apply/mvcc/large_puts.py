"""Remembers the recent revisions that consist of one put of a large value, which is most of what Kubernetes writes.

A scan of the history reads every value, and finding a previous one takes a seek. With this table, a catch-up reads
only the values that its watchers get, or leaves that to the front. It is only a shortcut, and is lost in a restart.
"""

from array import array
from bisect import bisect_left, bisect_right
from struct import Struct
from typing import Final

from kvorum.node.apply.mvcc.pointers import HEAD_BYTES

MAX_BYTES: Final = 8 << 20
"""A revision takes 44 bytes and its key until it is compacted. At this limit the older half is dropped."""

_HEAD: Final = Struct(f"<I{HEAD_BYTES}s")

LargePut = tuple[int, bytes, int, bytes]
"""The revision, the key, the size of the KeyValue, and the first bytes of the stored row that it has replaced. Those
are a pointer without metadata, the start of a small KeyValue, or zeros if the key is new."""


class LargePuts:
    __slots__ = ("_dropped_bytes", "_ends", "_records", "_revisions")

    def __init__(self) -> None:
        self._revisions = array("Q")  # ascending
        self._ends = array("Q")  # of each record, counting those that were dropped
        self._records = bytearray()
        self._dropped_bytes = 0

    def add(self, revision: int, key: bytes, size_bytes: int, replaced: bytes) -> None:
        """The first change of a new revision. `replaced` is empty for a new key."""
        revisions, records = self._revisions, self._records
        if len(records) + 16 * len(revisions) >= MAX_BYTES:
            self.drop_through(revisions[len(revisions) // 2])
        records += _HEAD.pack(size_bytes, replaced) + key
        revisions.append(revision)
        self._ends.append(self._dropped_bytes + len(records))

    def discard(self, revision: int) -> None:
        """The newest revision has a further change."""
        if self._revisions and self._revisions[-1] == revision:
            del self._records[self._start_of(len(self._revisions) - 1) :], self._revisions[-1], self._ends[-1]

    def first_from(self, revision: int) -> LargePut | None:
        position = bisect_left(self._revisions, revision)
        if position == len(self._revisions):
            return None
        start = self._start_of(position)
        key = bytes(self._records[start + _HEAD.size : self._ends[position] - self._dropped_bytes])
        size_bytes, replaced = _HEAD.unpack_from(self._records, start)
        return self._revisions[position], key, size_bytes, replaced

    def drop_through(self, revision: int) -> None:
        count = bisect_right(self._revisions, revision)
        size_bytes = self._start_of(count)
        self._dropped_bytes += size_bytes
        del self._records[:size_bytes], self._revisions[:count], self._ends[:count]

    def _start_of(self, position: int) -> int:
        return self._ends[position - 1] - self._dropped_bytes if position else 0
