"""Adapts the WAL to the Raft core's Storage interface, starting at the compaction index."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from kvorum.node.raft.core.messages import Entry, Snapshot

if TYPE_CHECKING:
    from kvorum.node.raft.wal.log import WriteAheadLog


class LogStorage:
    """`core.Storage` over the WAL.

    Segments are released whole and a few are always retained, so they hold more than `--snapshot-catchup-entries`.
    Compacted entries are not sent, because a snapshot is faster for a follower that far behind.
    """

    __slots__ = ("_compacted", "_log", "_offer_snapshot", "_read", "_term_of")

    def __init__(self, log: WriteAheadLog, offer_snapshot: Callable[[int], Snapshot | None]) -> None:
        """`offer_snapshot(index)` returns a snapshot at or after `index` for a lagging follower."""
        self._log = log
        self._offer_snapshot = offer_snapshot
        self._read = log.read
        self._term_of = log.term_of
        self._compacted = 0

    @property
    def first_index(self) -> int:
        return max(self._log.first_index, self._compacted + 1)

    @property
    def last_index(self) -> int:
        return self._log.last_index

    def term_of(self, index: int) -> int | None:
        return self._term_of(index) if index >= self._compacted else None

    def read(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        return self._read(low, high, max_bytes)

    def snapshot(self) -> Snapshot | None:
        """See `Storage`. The log must continue from the snapshot."""
        return self._offer_snapshot(self.first_index - 1)

    def compact(self, index: int) -> None:
        """Stops serving entries up to `index`, which must be applied."""
        self._compacted = max(self._compacted, index)
