"""Static configuration of the Raft core."""

from dataclasses import dataclass
from enum import IntEnum

from kvorum.node.raft.core.messages import NO_LIMIT, NO_MEMBER


class ReadOnly(IntEnum):
    """How a leader confirms its leadership before serving a linearizable read."""

    SAFE = 0  # a quorum acknowledges a heartbeat sent after the read arrived
    LEASE_BASED = 1  # relies on the election timeout; clock drift can cause stale reads


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Raft settings. Times are ticks. Sizes are encoded entry sizes, except max_uncommitted_bytes (payload only).

    Raises ValueError for inconsistent values.
    """

    id: int
    election_ticks: int  # a follower campaigns after one to two of these without a leader
    heartbeat_ticks: int
    async_storage_writes: bool = False
    applied: int = 0  # the applied index; 0: the snapshot's index
    max_message_bytes: int = NO_LIMIT  # entries per append; a larger entry is sent alone
    max_applying_bytes: int = 0  # of entries handed out and not yet applied; 0: as max_message_bytes
    max_uncommitted_bytes: int = NO_LIMIT  # the leader's uncommitted tail; one proposal may exceed it
    max_inflight_messages: int = 256
    max_inflight_bytes: int = NO_LIMIT
    check_quorum: bool = False  # a leader without a quorum steps down; a member with a leader does not vote
    pre_vote: bool = False
    read_only: ReadOnly = ReadOnly.SAFE
    max_pending_reads: int = 4096  # further reads are dropped, and their senders retry
    quiet_commits: bool = False  # an append that only advances the commit index gets no response
    applies_inline: bool = False  # no storage messages for applying or for commit-only writes: see `node`
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False  # the application makes sure that one is applied before the next
    step_down_on_removal: bool = False
    quorum_only_reads: bool = False  # a ReadIndex round involves no more members than a quorum needs: see `reads`

    def __post_init__(self) -> None:
        if not NO_MEMBER < self.id < NO_LIMIT - 1:
            raise ValueError(f"a member cannot have id {self.id}")
        if self.heartbeat_ticks <= 0:
            raise ValueError("heartbeat tick must be greater than 0")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ValueError("election tick must be greater than heartbeat tick")
        if self.max_inflight_messages <= 0:
            raise ValueError("max inflight messages must be greater than 0")
        if self.max_inflight_bytes < self.max_message_bytes != NO_LIMIT:
            raise ValueError("max inflight bytes must be >= max message size")
        if self.read_only is ReadOnly.LEASE_BASED and not self.check_quorum:
            raise ValueError("check quorum must be enabled when reads are lease-based")
