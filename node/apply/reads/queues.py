"""The order in which the apply process serves the reads of one front, or those that other members forward.

Reads are served in order of arrival while one loop iteration suffices for all. A backlog is sorted into three queues:
urgent reads, which always go first; lists; and the other reads, which alternate with the lists. This module is pure.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from typing import Final, NamedTuple

from kvorum.base.protocol.ranges import has_range_end
from kvorum.base.wire.admission.retry_order import RetryQueue
from kvorum.node.apply.outbox import Requester
from kvorum.node.apply.reads.linearizable import RANGE
from kvorum.node.apply.reads.records import TXN_READ
from kvorum.node.links.requests import READ, Op, overtakes_queue

_BULK_OPS: Final = frozenset({Op.VALUES, Op.CHECK_WATCHES})
"""These wait for no parked request either, but each can take milliseconds."""

QueuedFrame = tuple[bytes, int, bool, float]
"""A frame, the offset served so far, whether the store has all writes acknowledged before it, and its arrival time."""

FrameQueue = deque[tuple[Requester, QueuedFrame]]


class QueuedList(NamedTuple):
    requester: Requester
    sequence: int
    record: QueuedFrame


class ReadQueues:
    def __init__(self) -> None:
        self.arrived: FrameQueue = deque()
        """The frames that are not sorted."""
        self.urgent: FrameQueue = deque()
        """Renewals, health probes, token lookups and all other reads whose cost does not depend on the keys."""
        self.lists: RetryQueue[QueuedList] = RetryQueue()
        """Ranges of several keys, and read-only transactions."""
        self.others: FrameQueue = deque()
        """Mostly gets, with which other programs check a member's health. They keep their order."""
        self.has_backlog = False
        """Whether the last loop iteration has left reads unserved."""
        self.is_turn_of_lists = False

    def __len__(self) -> int:
        return len(self.arrived) + len(self.urgent) + len(self.lists) + len(self.others)

    def sort_arrived(self) -> None:
        while self.arrived:
            self._sort(*self.arrived.popleft())

    def _sort(self, requester: Requester, frame: QueuedFrame) -> None:
        data, offset, is_current, arrived_at = frame
        urgent: list[bytes] = []
        others: list[bytes] = []
        while offset < len(data):
            length, op, flags, user_bytes, sequence = READ.unpack_from(data, offset)
            record = data[offset : offset + READ.size + length]
            body = record[READ.size + user_bytes :]
            offset += len(record)
            if op == TXN_READ or (op == RANGE and has_range_end(body)):
                self.lists.append(QueuedList(requester, sequence, (record, 0, is_current, arrived_at)))
            elif op not in _BULK_OPS and overtakes_queue(op, flags, body):
                urgent.append(record)
            else:
                others.append(record)
        for queue, records in ((self.urgent, urgent), (self.others, others)):
            if records:
                queue.append((requester, (b"".join(records), 0, is_current, arrived_at)))

    def drop_abandoned_lists(self, abandoned: Container[int]) -> Iterator[QueuedList]:
        """Removes the oldest lists for as long as their sequences are among `abandoned`."""
        while self.lists and self.lists[0].sequence in abandoned:
            yield self.lists.drop_oldest()
