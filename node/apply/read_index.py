"""ReadIndex batching for linearizable reads in the apply process (Raft thesis, section 6.4).

Apply requests the cluster's commit index, confirmed by a quorum, after the reads arrive, and serves them once that
index is applied. One request is in flight at a time and covers all reads that arrived before it was sent; later reads
wait for the next. This module is pure: the caller sends the requests and executes the reads.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.node.apply.outbox import Reader
from kvorum.node.links.requests import LINEARIZABLE, READ, Op
from kvorum.pb.rpc_pb2 import RangeRequest

RANGE: Final = int(Op.RANGE)
"""A plain int: the enum lookup and comparison would add 0.05 us to every get."""

RETRY_S: Final = 0.5
"""A ReadIndex request is retried after this long without a response (P13)."""

MAX_WAITING: Final = 200_000
MAX_WAITING_BYTES: Final = 64 << 20
"""Limits on waiting frames and their bytes. Further reads are rejected."""


class PendingReads(NamedTuple):
    """One reader's waiting reads: the records in `data[at:]`, with the deadline `until`."""

    reader: Reader
    data: bytes
    at: int
    until: float


class ReadIndex:
    """The queue of linearizable reads. `now` is monotonic seconds; `timeout_s` limits the wait for an index (P13).

    Once its index is known, a read waits indefinitely, because the store will eventually apply it.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._next: deque[PendingReads] = deque()  # waiting for the next request
        self._asked: deque[PendingReads] = deque()  # covered by the request in flight
        self._asked_at = 0.0
        self._asked_under = (0, 0)
        self._first_number = 1  # the first request sent for them; a response to it or any retry is valid
        self._last_number = 0
        self._known: deque[tuple[int, deque[PendingReads]]] = deque()  # waiting for their index to be applied
        self._leadership = (0, 0)
        self.waiting = 0
        self.waiting_bytes = 0
        self.slow = 0
        """Requests that were retried at least once, including those that timed out."""
        self.failed = 0
        """Requests interrupted by a leader change."""

    def add(self, reader: Reader, data: bytes, at: int, now: float) -> bool:
        """Queues reads for the next request. Returns False if the queue is full; the caller rejects them."""
        size = len(data) - at
        if self.waiting >= MAX_WAITING or self.waiting_bytes + size > MAX_WAITING_BYTES:
            return False
        self._next.append(PendingReads(reader, data, at, now + self._timeout_s))
        self.waiting += 1
        self.waiting_bytes += size
        return True

    def ask(self, now: float) -> int | None:
        """Returns the unique number of a ReadIndex request to send now, if one is due."""
        if self._asked:
            if now - self._asked_at < RETRY_S:
                return None
            if self._last_number == self._first_number:
                self.slow += 1
        elif self._next:
            self._asked, self._next = self._next, self._asked
            self._asked_under = self._leadership
            self._first_number = self._last_number + 1
        else:
            return None
        self._last_number += 1
        self._asked_at = now
        return self._last_number

    def on_index(self, number: int, index: int) -> None:
        """Handles a ReadIndex response; ignored if its reads have already failed."""
        if self._asked and number >= self._first_number:
            assert number <= self._last_number, "raft answered an ask that was not made"
            self._known.append((index, self._asked))
            self._asked = deque()

    def ready(self, applied_index: int) -> deque[PendingReads]:
        """Returns the reads that can be served at `applied_index`."""
        found: deque[PendingReads] = deque()
        known = self._known
        while known and known[0][0] <= applied_index:
            found += known.popleft()[1]
        return self._taken(found)

    def on_leadership(self, term: int, leader: int) -> deque[PendingReads]:
        """Records the leader (0: unknown). Returns the reads that fail with `leader changed` (P14)."""
        if not leader or (term, leader) == self._leadership:
            return deque()
        self._leadership = (term, leader)
        if not self._asked or self._asked_under == self._leadership:
            return deque()
        self.failed += 1
        return self._taken(self._give_up())

    def expired(self, now: float) -> deque[PendingReads]:
        """The reads that have waited too long for an index."""
        found: deque[PendingReads] = deque()
        if self._asked and self._asked[-1].until <= now:
            found = self._give_up()
        for queue in (self._asked, self._next):
            while queue and queue[0].until <= now:
                found.append(queue.popleft())
        return self._taken(found)

    def release(self) -> deque[PendingReads]:
        """Returns all waiting reads, because this member is now the only voter."""
        found = self._asked
        self._asked = deque()
        for _, waiting in self._known:
            found += waiting
        self._known.clear()
        found += self._next
        self._next.clear()
        return self._taken(found)

    @property
    def due_at(self) -> float | None:
        """The next deadline of `ask` or `expired`."""
        if self._asked:
            return min(self._asked_at + RETRY_S, self._asked[0].until)
        return self._next[0].until if self._next else None

    def _give_up(self) -> deque[PendingReads]:
        found, self._asked = self._asked, deque()
        return found

    def _taken(self, found: deque[PendingReads]) -> deque[PendingReads]:
        self.waiting -= len(found)
        for one in found:
            self.waiting_bytes -= len(one.data) - one.at
        return found


def split(data: bytes, at: int) -> tuple[bytes | None, bytes | None]:
    """Splits the READ records in `data[at:]` into those that need a read index and those that do not.

    Each result is None if empty, and otherwise starts with `data[:at]`. If all records are of one kind, the result is
    `data` itself, so the common case copies nothing.
    """
    unpack = READ.unpack_from
    header_bytes = READ.size
    end = len(data)
    waits: list[tuple[int, int]] = []
    others: list[tuple[int, int]] = []
    start = at
    while start < end:
        length, op, flags, user_bytes, _ = unpack(data, start)
        after = start + header_bytes + length
        if flags & LINEARIZABLE or (
            op == RANGE and not _is_serializable(data, start + header_bytes + user_bytes, after)
        ):
            waits.append((start, after))
        else:
            others.append((start, after))
        start = after
    if not others:
        return data, None
    if not waits:
        return None, data
    skipped = data[:at]
    return (
        skipped + b"".join([data[start:after] for start, after in waits]),
        skipped + b"".join([data[start:after] for start, after in others]),
    )


def _is_serializable(data: bytes, start: int, end: int) -> bool:
    """Whether the RangeRequest in `data[start:end]` is serializable. A malformed one needs no index either.

    The field is the byte `8` followed by 1. Ruling it out takes 0.15 us, finding it after a single short key 0.3 us,
    and parsing 0.6 us.
    """
    if data.find(b"8", start, end) < 0:
        return False
    if data[start] == 10 and start + data[start + 1] + 4 == end and data.endswith(b"8\x01", start, end):
        return True
    try:
        return RangeRequest.FromString(data[start:end]).serializable
    except DecodeError:
        return True
