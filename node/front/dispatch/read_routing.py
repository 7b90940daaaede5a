"""Decides which batches of reads go to the apply process through raft, which saves apply a wake-up.

Raft holds such a batch until it has its read index (`node/raft/held_reads.py`). A front gives it one at a time; the
others go directly to apply.
"""

from collections.abc import Callable
from typing import Final

from kvorum.node.links.frames import HELD_READS, Kind, Process
from kvorum.node.links.linearizable import split_linearizable
from kvorum.node.links.requests import OP_OFFSET, Op
from kvorum.node.links.shared_indexes import SharedIndexes

MAX_HELD_READS: Final = 32
MAX_HELD_BYTES: Final = 32 << 10
"""For a larger batch, finding out whether it is linearizable would cost the front more than the wake-up."""

_RANGE_STREAM: Final = int(Op.RANGE_STREAM)


class ReadRouting:
    def __init__(self, indexes: SharedIndexes, front: int, send: Callable[[int, int, bytes], None]) -> None:
        self.has_peers = False
        """A single voter needs no read index."""
        self._send = send
        self._indexes = indexes
        self._front = front
        self._sent_batches = 0
        self._sequences = range(0)  # of the last batch for raft
        self._arrived_at = 0.0

    def send(self, records: list[bytes], first_sequence: int, arrived_at: float) -> None:
        """Sends a batch of reads. A RangeStream is never held: after its timeout, apply would wait for its credit."""
        batch = b"".join(records)
        if (
            not self.has_peers
            or len(records) > MAX_HELD_READS
            or len(batch) > MAX_HELD_BYTES
            or self._raft_holds_batch()
            or split_linearizable(batch, 0)[1] is not None
            or _RANGE_STREAM in [record[OP_OFFSET] for record in records]
        ):
            self._send(Process.APPLY, Kind.READS, batch)
            return
        self._sent_batches += 1
        self._sequences, self._arrived_at = range(first_sequence, first_sequence + len(records)), arrived_at
        self._send(Process.RAFT, Kind.HELD_READS, HELD_READS.pack(self._front, 0, arrived_at) + batch)

    def overdue(self, cutoff: float) -> range:
        """The reads from before `cutoff` that raft still has, as when its disk hangs. Apply cannot time them out."""
        return self._sequences if self._raft_holds_batch() and self._arrived_at < cutoff else range(0)

    def _raft_holds_batch(self) -> bool:
        return self._indexes.released_batches(self._front) < self._sent_batches
