"""Decides when a removed member exits (M18, M19)."""

from collections.abc import Callable
from typing import Final

GRACE_S: Final = 1.0
"""A member keeps running this long after it has applied its removal, so that the others learn of it."""


class Departure:
    """What this member knows of its own removal, from its log and from its peers.

    The request that removed it may have come from its own client, and apply responds to that. So the member stays
    until apply has the entry, for `timeout_s` at most.
    """

    def __init__(self, now: Callable[[], float], is_delivered: Callable[[int], bool], timeout_s: float) -> None:
        self._now = now
        self._is_delivered = is_delivered
        self._timeout_s = timeout_s
        self._earliest_exit_at: float | None = None
        self._awaited_index = 0
        self._delivery_deadline = 0.0
        self._is_reported = False
        self.is_applied = False

    def on_applied(self, index: int) -> None:
        """Starts the grace period: raft has applied the removal, which is the entry at `index`."""
        self.is_applied = True
        self._schedule(index, GRACE_S)

    def on_reported(self, commit: int) -> None:
        """Records a peer's report of the removal. `commit` is this member's commit index.

        The entry may never arrive. But it may also be committed already, and only wait for this member's disk.
        """
        self._is_reported = True
        if self._earliest_exit_at is None:
            self._schedule(commit, grace_s=0.0)

    def is_due(self, *, has_single_voter: bool) -> bool:
        """Returns whether this member was removed and may now exit.

        If several voters remain, they are a quorum of the old configuration. A single remaining voter may need this
        member's vote, so this member runs until that voter reports the removal.
        """
        if self._earliest_exit_at is None:
            return False
        if has_single_voter and not self._is_reported:
            return False
        now = self._now()
        if now < self._earliest_exit_at:
            return False
        return self._is_delivered(self._awaited_index) or now >= self._delivery_deadline

    def _schedule(self, index: int, grace_s: float) -> None:
        now = self._now()
        self._earliest_exit_at = now + grace_s
        self._awaited_index = index
        self._delivery_deadline = now + self._timeout_s
