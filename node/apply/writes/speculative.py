"""Speculative apply in a single-voter cluster: executes an entry while the WAL fsync is in progress.

It changes memory only: after a crash the store must not be ahead of the WAL. No client may see it either, so all
incoming frames are held until the sync is done. Raft does this only with a fast disk.

The process that finishes last sends the responses. If that is raft, apply has lent them to it and need not wake up: it
reads raft's progress from `SharedIndexes` at its next iteration. When raft has no time to forward the responses, or
apply queries it, raft reports which process responds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, KEPT, Frame, Kind
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.shared_indexes import SharedIndexes

SYNC_REPORTS: Final = frozenset({Kind.KEPT, Kind.ANSWERED})


class Speculation:
    """The wait for the sync of one executed entry. `query` makes raft report when an entry is synced."""

    def __init__(self, indexes: SharedIndexes, query: Callable[[int], None]) -> None:
        self._indexes = indexes
        self._query = query
        self.raft_responded = False
        """After `wait`: whether raft has forwarded the responses."""
        self.has_queried = False
        self._index = 0
        self._control: list[Frame] = []
        self._data: list[Frame] = []

    def take_answers(self, index: int) -> bool:
        """Claims the responses to an entry that apply has just executed, if it is synced by now."""
        if self._indexes.kept < index:
            return False
        self._indexes.answered = index
        return True

    def is_answered(self, index: int) -> bool:
        """Whether the responses to this entry were sent."""
        return self._indexes.answered >= index

    def begin(self, index: int, *, lent: bool) -> None:
        """The entry is executed; with `lent`, raft has its responses."""
        self._index = index
        self.has_queried = not lent
        if not lent:
            self._query(index)

    def wait(self, arrivals: Arrivals, *, is_commit_due: bool) -> Arrivals | None:
        """Holds back what arrives, and returns all of it once the entry is synced."""
        self._control += arrivals.control
        self._data += arrivals.data
        for position, frame in enumerate(self._data):
            if frame.kind in SYNC_REPORTS and reports_on(frame, self._index):
                del self._data[position]
                return self._end(raft_responded=frame.kind == Kind.ANSWERED)
        if self.is_answered(self._index):
            return self._end(raft_responded=True)
        if not self.has_queried and (self._control or self._data or is_commit_due):
            self.has_queried = True
            self._query(self._index)
        return None

    def _end(self, *, raft_responded: bool) -> Arrivals:
        self.raft_responded = raft_responded
        held = Arrivals(self._control, self._data)
        self._control, self._data = [], []
        return held

    @property
    def is_synced(self) -> bool:
        """Whether the WAL is known to hold the entry."""
        return self._indexes.kept >= self._index


def entry_of(frame: Frame) -> int:
    """The index of the one entry in an AHEAD frame."""
    index: int = ENTRY_HEADER.unpack_from(frame.data, HEADER_BYTES)[0]
    return index


def reports_on(frame: Frame, index: int) -> bool:
    """Whether a frame of `SYNC_REPORTS` is about this entry, rather than an earlier one."""
    return bool(KEPT.unpack_from(frame.data, HEADER_BYTES)[0] == index)
