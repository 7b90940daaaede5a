"""The Raft leader's replication progress and flow control for each follower."""

from collections import deque
from enum import IntEnum

from kvorum.node.raft.core.messages import NO_LIMIT


class ProgressState(IntEnum):
    PROBE = 0  # the match point is unknown: send one append, then wait for an append or heartbeat response
    REPLICATE = 1  # the logs match: pipeline appends up to the in-flight limits
    SNAPSHOT = 2  # the needed entries are compacted: only a snapshot is in flight


PROGRESS_NAMES = ("StateProbe", "StateReplicate", "StateSnapshot")


class Inflights:
    """The window of unacknowledged appends, as (last index, size), limited by count and bytes.

    The last message may exceed the byte limit.
    """

    __slots__ = ("_messages", "bytes", "max_bytes", "max_messages")

    def __init__(self, max_messages: int, max_bytes: int = NO_LIMIT) -> None:
        self.max_messages = max_messages
        self.max_bytes = max_bytes
        self.bytes = 0
        self._messages: deque[tuple[int, int]] = deque()

    def __len__(self) -> int:
        return len(self._messages)

    def is_full(self) -> bool:
        return len(self._messages) >= self.max_messages or self.bytes >= self.max_bytes

    def add(self, index: int, size_bytes: int) -> None:
        assert not self.is_full(), "an append was sent beyond the limit"
        self._messages.append((index, size_bytes))
        self.bytes += size_bytes

    def free_through(self, index: int) -> None:
        messages = self._messages
        while messages and messages[0][0] <= index:
            self.bytes -= messages.popleft()[1]

    def clear(self) -> None:
        self._messages.clear()
        self.bytes = 0


class Progress:
    """The leader's replication state for one member.

    `match`: its log is known to equal the leader's up to here. `next`: the next index to send, always above `match`.
    `sent_commit`: the highest commit index sent. `recent_active`: it responded since the last quorum check. `paused`:
    send nothing until an append or heartbeat response arrives.
    """

    __slots__ = (
        "inflights",
        "is_learner",
        "match",
        "next",
        "paused",
        "pending_snapshot",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(self, match: int, next_: int, inflights: Inflights, *, is_learner: bool, recent_active: bool) -> None:
        self.match = match
        self.next = next_
        self.sent_commit = 0
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.recent_active = recent_active
        self.paused = False
        self.inflights = inflights
        self.is_learner = is_learner

    def copy(self) -> Progress:
        """A copy that shares the in-flight window, for a configuration change that may be rejected."""
        copy = Progress(
            self.match, self.next, self.inflights, is_learner=self.is_learner, recent_active=self.recent_active
        )
        copy.sent_commit = self.sent_commit
        copy.state = self.state
        copy.pending_snapshot = self.pending_snapshot
        copy.paused = self.paused
        return copy

    def _enter(self, state: ProgressState) -> None:
        self.paused = False
        self.pending_snapshot = 0
        self.state = state
        self.inflights.clear()

    def become_probe(self) -> None:
        """Probes for the match point, starting after the pending snapshot if there is one."""
        snapshot = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._enter(ProgressState.PROBE)
        self.next = max(self.match, snapshot) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def sent_entries(self, count: int, size_bytes: int) -> None:
        """Records an append of `count` entries from `next`."""
        if self.state is ProgressState.REPLICATE:
            inflights = self.inflights
            if count:
                self.next += count
                inflights.add(self.next - 1, size_bytes)
            self.paused = inflights.is_full()
        else:
            assert self.state is ProgressState.PROBE, "an append was sent beside a snapshot"
            if count:
                self.paused = True

    def can_bump_commit(self, commit: int) -> bool:
        """Whether sending `commit` could advance the follower's commit index."""
        return self.sent_commit < commit and self.sent_commit < self.next - 1

    def maybe_update(self, index: int) -> bool:
        """Advances `match` to `index`; returns False for a stale acknowledgement."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.paused = False
        return True

    def maybe_decrease(self, rejected: int, hint: int) -> bool:
        """Handles a rejected append after `rejected`, backing up to `hint`. Returns False if the rejection is stale."""
        if self.state is ProgressState.REPLICATE:
            if rejected <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != rejected:
                return False
            self.next = max(min(rejected, hint + 1), self.match + 1)
            self.paused = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True

    def is_paused(self) -> bool:
        return self.paused or self.state is ProgressState.SNAPSHOT

    def __str__(self) -> str:
        text = f"{PROGRESS_NAMES[self.state]} match={self.match} next={self.next}"
        if self.is_learner:
            text += " learner"
        if self.is_paused():
            text += " paused"
        if self.pending_snapshot:
            text += f" pendingSnap={self.pending_snapshot}"
        if not self.recent_active:
            text += " inactive"
        if len(self.inflights):
            text += f" inflight={len(self.inflights)}"
            if self.inflights.is_full():
                text += "[full]"
        return text
