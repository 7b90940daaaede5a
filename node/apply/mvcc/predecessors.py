"""Remembers where the large values are that recent puts have replaced, for watchers that catch up with `prev_kv`.

Finding a previous value in the store takes a seek, which is a quarter of a catch-up's CPU. This is only a shortcut: it
is lost in a restart, and covers only the first change of a revision, which is all that Kubernetes writes.
"""

from array import array
from bisect import bisect_left, bisect_right
from typing import Final

from kvorum.node.apply.mvcc.pointers import HEAD_BYTES

MAX_REVISIONS: Final = 1 << 18
"""Each takes 32 bytes until it is compacted. At this limit the older half is dropped."""


class Predecessors:
    __slots__ = ("_pointers", "_revisions")

    def __init__(self) -> None:
        self._revisions = array("Q")  # ascending
        self._pointers = bytearray()

    def add(self, revision: int, pointer: bytes) -> None:
        """The first change of this new revision has replaced that pointer."""
        if len(self._revisions) >= MAX_REVISIONS:
            self.drop_through(self._revisions[MAX_REVISIONS // 2 - 1])
        self._revisions.append(revision)
        self._pointers += pointer[:HEAD_BYTES]

    def get(self, revision: int) -> bytes | None:
        """The pointer, without metadata, that the revision's first change has replaced; None if it is not known."""
        position = bisect_left(self._revisions, revision)
        if position == len(self._revisions) or self._revisions[position] != revision:
            return None
        return bytes(self._pointers[position * HEAD_BYTES : (position + 1) * HEAD_BYTES])

    def drop_through(self, revision: int) -> None:
        count = bisect_right(self._revisions, revision)
        del self._revisions[:count], self._pointers[: count * HEAD_BYTES]
