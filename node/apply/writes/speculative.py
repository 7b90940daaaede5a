"""Speculative apply in a single-voter cluster: executes an entry while the WAL fsync is in progress.

It changes memory only: after a crash the store must not be ahead of the WAL. No client may see it either, so all
incoming frames are held until the sync is done. Raft does this only with a fast disk.

The process that finishes last sends the responses. If that is raft, apply has passed them to it and need not wake up:
it reads raft's progress from `SharedIndexes` at its next iteration. When raft has no time to forward the responses, or
apply queries it, raft reports which process responds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, SYNCED, Frame, Kind
from kvorum.node.links.link_zmq import Arrivals
from kvorum.node.links.shared_indexes import SharedIndexes

SYNC_REPORTS: Final = frozenset({Kind.SYNCED, Kind.SYNCED_AND_REPLIED})


class Speculation:
    """The wait for the sync of one executed entry. `query_sync` makes raft report when an entry is synced."""

    def __init__(self, indexes: SharedIndexes, query_sync: Callable[[int], None]) -> None:
        self._indexes = indexes
        self._query_sync = query_sync
        self.raft_responded = False
        """After `hold_until_synced`: whether raft has forwarded the responses."""
        self.has_queried = False
        self._index = 0
        self._control: list[Frame] = []
        self._data: list[Frame] = []

    def claim_replies(self, index: int) -> bool:
        """Claims the responses to an entry that apply has just executed, if it is synced by now."""
        if self._indexes.synced < index:
            return False
        self._indexes.replied = index
        return True

    def has_replied(self, index: int) -> bool:
        return self._indexes.replied >= index

    def begin(self, index: int, *, forwarded: bool) -> None:
        """The entry is executed; with `forwarded`, raft has its responses."""
        self._index = index
        self.has_queried = not forwarded
        if not forwarded:
            self._query_sync(index)

    def hold_until_synced(self, arrivals: Arrivals, *, is_commit_due: bool) -> Arrivals | None:
        """Holds back what arrives, and returns all of it once the entry is synced."""
        self._control += arrivals.control
        self._data += arrivals.data
        for position, frame in enumerate(self._data):
            if frame.kind in SYNC_REPORTS and is_report_for(frame, self._index):
                del self._data[position]
                return self._release_held(raft_responded=frame.kind == Kind.SYNCED_AND_REPLIED)
        if self.has_replied(self._index):
            return self._release_held(raft_responded=True)
        if not self.has_queried and (self._control or self._data or is_commit_due):
            self.has_queried = True
            self._query_sync(self._index)
        return None

    def _release_held(self, *, raft_responded: bool) -> Arrivals:
        self.raft_responded = raft_responded
        held = Arrivals(self._control, self._data)
        self._control, self._data = [], []
        return held

    @property
    def is_synced(self) -> bool:
        return self._indexes.synced >= self._index


def entry_index_of(frame: Frame) -> int:
    index: int = ENTRY_HEADER.unpack_from(frame.data, HEADER_BYTES)[0]
    return index


def is_report_for(frame: Frame, index: int) -> bool:
    return bool(SYNCED.unpack_from(frame.data, HEADER_BYTES)[0] == index)
