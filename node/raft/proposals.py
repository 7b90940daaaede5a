"""The raft process's proposal queue: holds batches until they can be proposed, and packs them into entries.

A batch is proposed at most once. After that it can be lost with the leader, and the client gets a timeout with an
unknown outcome. Until then it can safely wait.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from kvorum.base.runtime.memory import shares
from kvorum.node.links.requests import iter_batches, iter_records, pack_batch

ENTRY_BYTES: Final = 1 << 20
"""An entry holds batches up to this size, unless one batch alone is larger."""

STEP_BYTES: Final = 16 << 20
"""The proposals that are logged or forwarded at once. A longer step would delay the heartbeats."""

MAX_QUEUED_BYTES: Final = 1 << 30


def max_queued_bytes() -> int:
    """The last defence against running out of memory. Below it, only the fronts' admission limits proposals."""
    return min(shares.limit_bytes // 4 or MAX_QUEUED_BYTES, MAX_QUEUED_BYTES)


class QueuedBatch(NamedTuple):
    """A queued batch of requests. `sender` is the local process, or 0 for a peer."""

    deadline: float
    sender: int
    data: bytes

    def count_requests(self) -> int:
        return sum([batch.size for batch in iter_batches(self.data)])


class ProposalQueue:
    def __init__(self) -> None:
        self._queue: deque[QueuedBatch] = deque()
        self.queued_bytes = 0
        self.queued_requests = 0

    def __len__(self) -> int:
        return len(self._queue)

    def enqueue(self, batch: QueuedBatch) -> bool:
        """Queues a batch; returns False if the queue is full."""
        if self.queued_bytes >= max_queued_bytes():
            return False
        self._queue.append(batch)
        self.queued_bytes += len(batch.data)
        self.queued_requests += batch.count_requests()
        return True

    def drop_from(self, sender: int) -> None:
        self._queue = deque([batch for batch in self._queue if batch.sender != sender])
        self.queued_bytes = sum([len(batch.data) for batch in self._queue])
        self.queued_requests = sum([batch.count_requests() for batch in self._queue])

    def take_expired(self, now: float) -> list[QueuedBatch]:
        expired = []
        while self._queue and self._queue[0].deadline <= now:
            expired.append(self._take_first())
        return expired

    def take(self, now: float) -> list[QueuedBatch]:
        """Removes the batches of the next step, and returns those whose requests have not timed out."""
        if self.queued_bytes <= STEP_BYTES:
            batches, self._queue = list(self._queue), deque()
            self.queued_bytes = self.queued_requests = 0
        else:
            min_left_bytes, batches = self.queued_bytes - STEP_BYTES, [self._take_first()]
            while self._queue and self.queued_bytes - len(self._queue[0].data) >= min_left_bytes:
                batches.append(self._take_first())
        return [batch for batch in batches if batch.deadline > now]

    def _take_first(self) -> QueuedBatch:
        batch = self._queue.popleft()
        self.queued_bytes -= len(batch.data)
        self.queued_requests -= batch.count_requests()
        return batch


def split[Key](proposals: Iterable[QueuedBatch], key_of: Callable[[bytes], Key]) -> Iterator[tuple[Key, QueuedBatch]]:
    """Splits batches into runs of records with equal keys. Request IDs do not change."""
    for queued in proposals:
        for batch in iter_batches(queued.data):
            sequence = batch.first_sequence
            for key, run in groupby(iter_records(queued.data, batch), key_of):
                records = list(run)
                data = pack_batch(batch.origin, batch.member, batch.incarnation, sequence, records)
                yield key, queued._replace(data=data)
                sequence += len(records)


def pack_into_entries(batches: Sequence[bytes]) -> list[bytes]:
    """The data of entries that hold the batches, in order."""
    if len(batches) == 1:
        return list(batches)
    entries: list[bytes] = []
    pending: list[bytes] = []
    size = 0
    for batch in batches:
        if pending and size + len(batch) > ENTRY_BYTES:
            entries.append(b"".join(pending))
            pending = []
            size = 0
        pending.append(batch)
        size += len(batch)
    if pending:
        entries.append(b"".join(pending))
    return entries
