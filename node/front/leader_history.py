"""A front's record of leader changes, used to explain request timeouts and to detect prolonged loss of the leader."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import inf
from typing import Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.links.requests import NEVER_PROPOSED

LEADERLESS_CHECKS: Final = 3
"""Consecutive checks without a leader after which `hasleader` streams are closed (WP11)."""


class LeaderHistory:
    """Recent leadership as a front saw it. Times are monotonic seconds; `leader` is 0 if unknown.

    `voters` are the voting members. `connected_since` holds raft's latest connection time for each peer, or None until
    raft is queried.
    """

    def __init__(self, member_id: int, election_timeout_s: float) -> None:
        self._member_id = member_id
        self._election_timeout_s = election_timeout_s
        self.leader = 0
        self.voters: Collection[int] = ()
        self.connected_since: Mapping[int, float] | None = None
        self._elected_at = -inf
        self._lost_at = -inf
        self._leaderless_checks = 0

    def on_leadership(self, leader: int, now: float) -> None:
        if leader and leader != self.leader:
            self._elected_at = now
        elif not leader and self.leader:
            self._lost_at = now
        self.leader = leader

    def check_leaderless(self) -> bool:
        """Returns whether to close `hasleader` streams (WP11). Call it once per election timeout."""
        self._leaderless_checks = 0 if self.leader else self._leaderless_checks + 1
        return self._leaderless_checks == LEADERLESS_CHECKS

    def timeout_error(self, sent_at: float) -> Status:
        """The error for a proposal sent at `sent_at` that has timed out (P11, P12)."""
        if not self.leader and self._lost_at <= sent_at:
            return NEVER_PROPOSED
        if self._elected_at - 2 * self._election_timeout_s < sent_at < self._elected_at:
            return errors.TIMEOUT_DUE_TO_LEADER_FAIL
        if self.leader and self.connected_since is not None and not self._is_connected(sent_at):
            return errors.TIMEOUT_DUE_TO_CONNECTION_LOST
        return errors.TIMEOUT

    def _is_connected(self, since: float) -> bool:
        """Whether this member was continuously connected to the leader or, as leader, to a quorum."""
        connected_since = self.connected_since or {}
        if self.leader != self._member_id:
            return connected_since.get(self.leader, inf) <= since
        connected = sum(voter == self._member_id or connected_since.get(voter, inf) <= since for voter in self.voters)
        return connected >= len(self.voters) // 2 + 1
