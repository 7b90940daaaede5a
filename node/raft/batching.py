"""Group commit: how long a leader delays proposals so that they share a log entry.

An entry costs every member messages, a WAL sync and wake-ups, almost regardless of its size. So proposals wait

- for the commit of the entry in flight, if the quorum is near. Over slow links entries are pipelined instead.
- after that commit, for the next requests of that entry's clients, but only while the leader is short of CPU. Then the
  saved work shortens latency by more than the delay adds. A single sequential client never waits, nor do the clients
  of a single member: they get their responses together, so their next requests arrive together.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.timers import CallLater, Timer
from kvorum.node.links.requests import iter_batches
from kvorum.node.raft.proposals import ProposalQueue, QueuedBatch

IN_FLIGHT_S: Final = 0.02
"""Proposals do not wait behind an older entry."""

MIN_TIMER_S: Final = 0.001

FULL_BYTES: Final = 512 << 10
"""A batch of this size never waits."""

LINGER_COMMITS: Final = 3
MAX_LINGER_S: Final = 0.008
"""The delay after a commit: a multiple of the time that the commit took, and its limit."""

ENOUGH_REQUESTS: Final = 64
"""A batch of this many requests does not linger: the entry's fixed cost is already a small share."""


class Batching:
    """The leader's group commit policy. `wake` is called when a delay expires; without `call_later` nothing lingers."""

    def __init__(
        self,
        now: Callable[[], float],
        is_quorum_near: Callable[[], bool],
        is_cpu_saturated: Callable[[], bool],
        call_later: CallLater | None,
        wake: Callable[[], None],
    ) -> None:
        self._now = now
        self._is_quorum_near = is_quorum_near
        self._is_cpu_saturated = is_cpu_saturated
        self._call_later = call_later
        self._wake = wake
        self._index = 0  # of the entry in flight; 0 if there is none
        self._proposed_at = 0.0
        self._requests = 0
        self._timer: Timer | None = None
        self._is_recheck_scheduled = False
        self._earlier_origins: set[int] = set()
        self.origins: set[int] = set()
        """The members whose clients wait for the last entry."""

    def on_proposed(self, index: int, proposals: Sequence[QueuedBatch]) -> None:
        """The leader appended these proposals, up to entry `index`."""
        self._index = index
        self._proposed_at = self._now()
        self._requests = 0
        self._earlier_origins, self.origins = self.origins, set()
        for proposal in proposals:
            for batch in iter_batches(proposal.data):
                self._requests += batch.size
                self.origins.add(batch.member)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def on_commit(self, commit: int, held: ProposalQueue) -> None:
        """Starts to linger if the entry in flight is now committed, and waiting pays."""
        if not 0 < self._index <= commit:
            return
        self._index = 0
        self._requests += held.queued_requests
        has_many_origins = self._requests > 1 and len(self.origins | self._earlier_origins) > 1
        if has_many_origins and self._call_later is not None and self._is_cpu_saturated():
            delay_s = min(LINGER_COMMITS * (self._now() - self._proposed_at), MAX_LINGER_S)
            self._timer = self._call_later(delay_s, self._on_linger_expired)

    def must_wait(self, commit: int, held: ProposalQueue) -> bool:
        """Whether the leader should keep holding proposals."""
        self.on_commit(commit, held)
        if held.queued_bytes >= FULL_BYTES:
            return False
        if self._index:
            remaining_s = self._proposed_at + IN_FLIGHT_S - self._now()
            if remaining_s <= 0 or not self._is_quorum_near():
                return False
            if not self._is_recheck_scheduled and self._call_later is not None:
                self._is_recheck_scheduled = True  # never cancelled: one timer serves many entries
                self._call_later(max(remaining_s, MIN_TIMER_S), self._recheck)
            return True
        return self._timer is not None and held.queued_requests < min(self._requests, ENOUGH_REQUESTS)

    def _recheck(self) -> None:
        self._is_recheck_scheduled = False
        self._wake()

    def _on_linger_expired(self) -> None:
        self._timer = None
        self._wake()
