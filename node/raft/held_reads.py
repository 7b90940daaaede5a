"""Holds a front's linearizable reads in the raft process until their read index is known.

Reads that go to the apply process first wake it twice: to request the index, and to be served. Held reads wake it once.
This is only a shortcut for the normal case. If there is no leader, the leader changes or no response arrives, the reads
go to the apply process without an index, and it retries or fails them like any others (`node/apply/read_index.py`).

A front sends one small batch at a time (`node/front/dispatch/reads.py`), which bounds the memory.
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from kvorum.node.links.frames import HEADER_BYTES, HELD_READS, Frame, Kind, Process
from kvorum.node.links.linearizable import RETRY_S
from kvorum.node.links.link import Streams
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.raft.core import NO_MEMBER, RawNode
from kvorum.node.raft.read_context import HELD, ReadContext


class _Batch(NamedTuple):
    front: int
    arrived_at: float
    records: bytes


class HeldReads:
    def __init__(self, context: ReadContext, links: Streams, indexes: SharedIndexes, now: Callable[[], float]) -> None:
        self._context = context
        self._links = links
        self._indexes = indexes
        self._now = now
        self._batches: dict[bytes, _Batch] = {}  # by the context of their request
        self._last_read_id = HELD

    def hold(self, node: RawNode | None, frame: Frame) -> None:
        """Requests a read index for a front's frame. It covers these reads only: later ones may follow later writes."""
        front, _, arrived_at = HELD_READS.unpack_from(frame.data, HEADER_BYTES)
        batch = _Batch(front, arrived_at, frame.data[HEADER_BYTES + HELD_READS.size :])
        if node is None or node.lead == NO_MEMBER:
            self._send(batch, 0)
            return
        self._last_read_id += 1
        context = self._context.pack(self._last_read_id)
        self._batches[context] = batch
        node.read_index(context)

    def on_read_index(self, index: int, context: bytes) -> bool:
        """Returns False if no held reads wait for this response."""
        batch = self._batches.pop(context, None)
        if batch is not None:
            self._send(batch, index)
        return batch is not None

    def tick(self) -> None:
        self.release(self._now() - RETRY_S)

    def release(self, arrived_by: float = inf) -> None:
        """Stops waiting for the responses to all batches, or to those that had arrived by that time."""
        for context, batch in list(self._batches.items()):
            if batch.arrived_at <= arrived_by:
                del self._batches[context]
                self._send(batch, 0)

    def _send(self, batch: _Batch, index: int) -> None:
        self._indexes.count_released_batch(batch.front)
        header = HELD_READS.pack(batch.front, index, batch.arrived_at)
        self._links.send(Process.APPLY, Kind.HELD_READS, header + batch.records)
