"""Tracks the Raft group's configuration, each member's replication progress, and election votes."""

from kvorum.node.raft.core import confchange
from kvorum.node.raft.core.confchange import Configuration, TrackedMembers
from kvorum.node.raft.core.messages import NO_LIMIT, ConfState
from kvorum.node.raft.core.progress import Inflights, Progress
from kvorum.node.raft.core.quorum import VoteResult, joint_vote, majority_vote


class Tracker:
    """The progress tracker. `progress` is sorted by member ID, which fixes the order of sends."""

    __slots__ = ("configuration", "max_inflight_bytes", "max_inflight_messages", "progress", "votes")

    def __init__(self, max_inflight_messages: int, max_inflight_bytes: int = NO_LIMIT) -> None:
        self.max_inflight_messages = max_inflight_messages
        self.max_inflight_bytes = max_inflight_bytes
        self.configuration = Configuration()
        self.progress: dict[int, Progress] = {}
        self.votes: dict[int, bool] = {}

    def membership(self) -> TrackedMembers:
        return TrackedMembers(self.configuration, self.progress)

    def switch_to(self, membership: TrackedMembers) -> None:
        self.configuration = membership.configuration
        self.progress = {member: membership.progress[member] for member in sorted(membership.progress)}

    def new_progress(self, last_index: int, *, is_learner: bool) -> Progress:
        """The progress of a new member, which counts as active until the next quorum check."""
        inflights = Inflights(self.max_inflight_messages, self.max_inflight_bytes)
        return Progress(0, max(last_index, 1), inflights, is_learner=is_learner, recent_active=True)

    def membership_from(self, state: ConfState, last_index: int) -> TrackedMembers:
        return confchange.restore(state, lambda is_learner: self.new_progress(last_index, is_learner=is_learner))

    def reset(self, member: int, last_index: int) -> None:
        """Resets the votes and all progress for a new term. `member` is the local one."""
        self.votes = {}
        for other, progress in self.progress.items():
            inflights = Inflights(self.max_inflight_messages, self.max_inflight_bytes)
            self.progress[other] = Progress(
                last_index if other == member else 0,
                last_index + 1,
                inflights,
                is_learner=progress.is_learner,
                recent_active=False,
            )

    def committed(self) -> int:
        """The greatest index that a quorum holds."""
        configuration = self.configuration
        progress = self.progress
        # Runs for every acknowledgement: 0.4 us with three voters, a third of `joint_committed`.
        matches = [progress[voter].match for voter in configuration.incoming]
        if not matches:
            return NO_LIMIT
        matches.sort()
        index = matches[(len(matches) - 1) // 2]
        if configuration.outgoing:
            matches = sorted([progress[voter].match for voter in configuration.outgoing])
            index = min(index, matches[(len(matches) - 1) // 2])
        return index

    def vote_result(self, votes: dict[int, bool]) -> VoteResult:
        configuration = self.configuration
        if not configuration.outgoing:
            return majority_vote(configuration.incoming, votes)
        return joint_vote(configuration.incoming, configuration.outgoing, votes)

    def tally(self) -> tuple[int, int, VoteResult]:
        """(granted, rejected, result) of the election, ignoring non-voters."""
        granted = rejected = 0
        for member, progress in self.progress.items():
            vote = None if progress.is_learner else self.votes.get(member)
            if vote is not None:
                granted += vote
                rejected += not vote
        return granted, rejected, self.vote_result(self.votes)

    def is_quorum_active(self) -> bool:
        active = {member: pr.recent_active for member, pr in self.progress.items() if not pr.is_learner}
        return self.vote_result(active) is VoteResult.WON

    def is_singleton(self, member: int) -> bool:
        """Whether `member` alone is a quorum."""
        configuration = self.configuration
        return not configuration.outgoing and configuration.incoming == {member}

    def is_voter(self, member: int) -> bool:
        configuration = self.configuration
        return member in configuration.incoming or member in configuration.outgoing
