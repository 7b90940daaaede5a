"""Decides which batches of reads go to the apply process through raft, which saves apply a wake-up.

Raft holds such a batch until it has its read index (`node/raft/held_reads.py`). A front gives it one at a time; the
others go directly to apply.
"""

from typing import Final

from kvorum.node.links.linearizable import split_linearizable
from kvorum.node.links.shared_indexes import SharedIndexes

MAX_HELD_READS: Final = 32
MAX_HELD_BYTES: Final = 32 << 10
"""For a larger batch, finding out whether it is linearizable would cost the front more than the wake-up."""


class ReadRouting:
    def __init__(self, indexes: SharedIndexes, front: int) -> None:
        self._indexes = indexes
        self._front = front
        self._sent_batches = 0
        self._sequences = range(0)  # of the last batch for raft
        self._arrived_at = 0.0

    def goes_to_raft(self, batch: bytes, sequences: range, arrived_at: float) -> bool:
        """If so, the caller must send it there."""
        if (
            len(sequences) > MAX_HELD_READS
            or len(batch) > MAX_HELD_BYTES
            or self._indexes.released_batches(self._front) < self._sent_batches
            or split_linearizable(batch, 0)[1] is not None
        ):
            return False
        self._sent_batches += 1
        self._sequences, self._arrived_at = sequences, arrived_at
        return True

    def overdue(self, cutoff: float) -> range:
        """The reads from before `cutoff` that raft still has, as when its disk hangs. Apply cannot time them out."""
        is_held = self._indexes.released_batches(self._front) < self._sent_batches
        return self._sequences if is_held and self._arrived_at < cutoff else range(0)
