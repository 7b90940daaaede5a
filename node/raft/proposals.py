"""The raft process's proposal queue: holds batches until they can be proposed, and packs them into entries.

A batch is proposed at most once. After that it can be lost with the leader, and the client gets a timeout with an
unknown outcome. Until then it can safely wait.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

ENTRY_BYTES: Final = 1 << 20
"""An entry holds batches up to this size, unless one batch alone is larger."""

MAX_HELD_BYTES: Final = 64 << 20
"""Limit on proposals waiting for a leader; further ones are rejected."""


class HeldBatch(NamedTuple):
    """A queued batch of requests. `sender` is the local process, or 0 for a peer."""

    until: float
    sender: int
    data: bytes


class Proposals:
    """A FIFO queue of batches."""

    def __init__(self) -> None:
        self._held: deque[HeldBatch] = deque()
        self.held_bytes = 0

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[HeldBatch]:
        return iter(self._held)

    def hold(self, batch: HeldBatch) -> bool:
        """Queues a batch; returns False if the queue is full."""
        if self.held_bytes >= MAX_HELD_BYTES:
            return False
        self._held.append(batch)
        self.held_bytes += len(batch.data)
        return True

    def forget(self, sender: int) -> None:
        """Drops all queued batches of this process."""
        self._held = deque([batch for batch in self._held if batch.sender != sender])
        self.held_bytes = sum([len(batch.data) for batch in self._held])

    def take_expired(self, now: float) -> list[HeldBatch]:
        """Removes and returns the oldest batches whose requests have timed out."""
        expired = []
        while self._held and self._held[0].until <= now:
            expired.append(self._held.popleft())
            self.held_bytes -= len(expired[-1].data)
        return expired

    def take(self, now: float) -> list[HeldBatch]:
        """Empties the queue and returns its batches, dropping those whose requests have timed out."""
        batches = [batch for batch in self._held if batch.until > now]
        self._held.clear()
        self.held_bytes = 0
        return batches


def entries_of(batches: Sequence[bytes]) -> list[bytes]:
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
