"""Raft quorum calculations: the commit index and vote result of majority and joint configurations.

A joint configuration needs both majorities (Raft paper, section 6). An empty voter set agrees with everything, so a
plain majority is a joint one with an empty half.
"""

from collections.abc import Collection, Mapping
from enum import IntEnum

from kvorum.node.raft.core.messages import NO_LIMIT


class VoteResult(IntEnum):
    PENDING = 1
    LOST = 2
    WON = 3


def majority_committed(voters: Collection[int], acked: Mapping[int, int]) -> int:
    """The highest index acknowledged by a majority; voters missing from `acked` count as 0.

    `NO_LIMIT` without voters.
    """
    if not voters:
        return NO_LIMIT
    indexes = sorted([acked.get(voter, 0) for voter in voters])
    return indexes[(len(indexes) - 1) // 2]


def joint_committed(incoming: Collection[int], outgoing: Collection[int], acked: Mapping[int, int]) -> int:
    return min(majority_committed(incoming, acked), majority_committed(outgoing, acked))


def majority_vote(voters: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    """The majority's result; voters missing from `votes` are undecided."""
    if not voters:
        return VoteResult.WON
    granted = missing = 0
    for voter in voters:
        vote = votes.get(voter)
        if vote is None:
            missing += 1
        elif vote:
            granted += 1
    needed = len(voters) // 2 + 1
    if granted >= needed:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST


def joint_vote(incoming: Collection[int], outgoing: Collection[int], votes: Mapping[int, bool]) -> VoteResult:
    first, second = majority_vote(incoming, votes), majority_vote(outgoing, votes)
    if first == second:
        return first
    return VoteResult.LOST if VoteResult.LOST in (first, second) else VoteResult.PENDING
