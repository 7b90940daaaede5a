"""The apply process's view of leadership, derived from raft's notifications and the applied index.

It determines when clients are first served, whether the lessor is primary, and whether linearizable reads need
ReadIndex. In a single-member cluster raft grants local reads, and revokes the read grant before another member can
vote.
"""

from __future__ import annotations

from math import inf

from kvorum.node.apply.machine.lessor import Lessor


class Leadership:
    """Leadership state. `term` and `leader` (0: unknown) are raft's latest; `now` is monotonic seconds."""

    def __init__(self, member_id: int, lessor: Lessor, election_timeout_s: float) -> None:
        self._member_id = member_id
        self._lessor = lessor
        self._election_timeout_s = election_timeout_s
        self.term = 0
        self.leader = 0
        self.is_leader = False
        self.is_primary = False
        """The leader has also applied an entry of its term, so its lessor tracks lease expiry."""
        self.has_read_grant = False
        """This member has applied every acknowledged write, so reads need no ReadIndex."""
        self.is_serving = False
        self.is_caught_up = True
        """Applying more entries changes nothing until raft's next notification."""
        self._catch_up_to = 0
        self._single_voter = False
        self._valid_until = -inf

    def on_leadership(self, term: int, leader: int, catch_up_to: int, single_voter: bool, now: float) -> bool:
        """Handles a leadership notification. Returns whether raft awaits the return of its read grant."""
        assert term >= self.term, "raft went back to an earlier term"
        read_grant_revoked = self._single_voter and not single_voter
        same_term_and_leader = term == self.term and leader == self.leader
        self.term = term
        self.leader = leader
        self.is_leader = leader == self._member_id
        self._catch_up_to = catch_up_to
        self._single_voter = single_voter
        self.has_read_grant = self.has_read_grant and single_voter
        self.is_caught_up = False
        if not same_term_and_leader:
            self._valid_until = -inf
            if self.is_primary:
                self.is_primary = False
                self._lessor.demote()
        if single_voter:
            self.on_quorum_confirmed(term, inf, now)
        elif read_grant_revoked and self.is_leader:
            # No other member has a vote yet, and none can become leader within an election timeout.
            self._valid_until = now + self._election_timeout_s
            if self.is_primary:
                self._lessor.limit_leadership(now, self._valid_until)
        return read_grant_revoked

    def on_quorum_confirmed(self, term: int, valid_until: float, now: float) -> None:
        """A quorum confirmed this leader; no other can be elected before `valid_until`."""
        if term != self.term or not self.is_leader:
            return
        self._valid_until = max(self._valid_until, valid_until)
        if self.is_primary:
            self._lessor.extend_leadership(now, valid_until)

    def on_applied(self, index: int, term: int, now: float) -> None:
        """The store has applied the entry `index`, of `term`. Call it while not `is_caught_up`."""
        if term < self.term or not term:
            return  # no entry of the latest term is applied yet
        if self.is_leader and not self.is_primary:
            self.is_primary = True
            self._lessor.promote(now, self._election_timeout_s, max(self._valid_until, now))
        if index < self._catch_up_to:
            return
        self.has_read_grant = self._single_voter
        self.is_serving = True
        self.is_caught_up = True
