"""The state of a Raft node and its role transitions.

`dispatch.py` calls the functions that operate on it: the roles in `follower.py`, `election.py` and `leader.py`, and
`replication.py`, `membership.py` and `reads.py`. Names follow the Raft paper and thesis; the traces under
`tests/node/raft` show every message.

Output accumulates in `messages` (send immediately), `messages_after_append` (send once the current log and hard state
are durable) and `read_states`. `node.py` returns it to the caller.
"""

from random import Random

from kvorum.node.raft.core.config import RaftConfig
from kvorum.node.raft.core.log import RaftLog
from kvorum.node.raft.core.messages import (
    NO_MEMBER,
    ConfState,
    HardState,
    LogLevel,
    Message,
    MessageType,
    ReadState,
    Role,
    SoftState,
)
from kvorum.node.raft.core.read_only import ReadOnlyQueue
from kvorum.node.raft.core.storage import Storage
from kvorum.node.raft.core.tracker import Tracker
from kvorum.node.raft.core.unstable import Log


class Raft:
    """The state of one Raft node. `term`, `vote` and the log must be durable before they are acknowledged."""

    __slots__ = (
        "config",
        "election_elapsed",
        "heartbeat_elapsed",
        "id",
        "lead",
        "lead_transferee",
        "log",
        "messages",
        "messages_after_append",
        "pending_conf_index",
        "pending_reads",
        "raft_log",
        "random",
        "randomized_election_ticks",
        "read_only",
        "read_states",
        "role",
        "term",
        "tracker",
        "uncommitted_bytes",
        "vote",
    )

    def __init__(
        self,
        config: RaftConfig,
        storage: Storage,
        hard_state: HardState,
        conf_state: ConfState,
        random: Random,
        log: Log,
    ) -> None:
        self.config = config
        self.id = config.id
        self.random = random
        self.log = log
        self.raft_log = RaftLog(storage, config.max_applying_bytes or config.max_message_bytes, log)
        self.tracker = Tracker(config.max_inflight_messages, config.max_inflight_bytes)
        self.term = 0
        self.vote = NO_MEMBER
        self.role = Role.FOLLOWER
        self.lead = NO_MEMBER
        self.lead_transferee = NO_MEMBER
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.randomized_election_ticks = 0
        self.pending_conf_index = 0  # no change may be proposed before this index is applied
        self.uncommitted_bytes = 0
        self.read_only = ReadOnlyQueue()
        self.pending_reads: list[Message] = []  # reads that came before the first commit of the term
        self.messages: list[Message] = []
        self.messages_after_append: list[Message] = []
        self.read_states: list[ReadState] = []

        last_term, last_index = self.raft_log.last_term_and_index()
        self.tracker.switch_to(self.tracker.membership_from(conf_state, last_index))
        self.info(f"{self.id:x} switched to configuration {self.tracker.configuration}")
        if hard_state != HardState(0, 0, 0):
            committed = self.raft_log.committed
            assert committed <= hard_state.commit <= last_index, (
                f"commit index {hard_state.commit} is not in the log, [{committed}, {last_index}]"
            )
            self.raft_log.committed = hard_state.commit
            self.term = hard_state.term
            self.vote = hard_state.vote
        if config.applied:
            self.raft_log.applied_to(config.applied, 0)
        self.become_follower(self.term, NO_MEMBER)
        conf = self.tracker.configuration
        peers = ",".join([f"{voter:x}" for voter in sorted(conf.incoming | conf.outgoing)])
        self.info(
            f"newRaft {self.id:x} [peers: [{peers}], term: {self.term}, commit: {self.raft_log.committed}, "
            f"applied: {self.raft_log.applied}, lastindex: {last_index}, lastterm: {last_term}]"
        )

    def debug(self, text: str) -> None:
        self.log(LogLevel.DEBUG, text)

    def info(self, text: str) -> None:
        self.log(LogLevel.INFO, text)

    def warn(self, text: str) -> None:
        self.log(LogLevel.WARN, text)

    def error(self, text: str) -> None:
        """Logs a protocol violation; the offending message is dropped."""
        self.log(LogLevel.ERROR, text)

    def soft_state(self) -> SoftState:
        return SoftState(self.lead, self.role)

    def hard_state(self) -> HardState:
        return HardState(self.term, self.vote, self.raft_log.committed)

    def is_promotable(self) -> bool:
        """Whether this member may campaign: it votes, and no snapshot waits to be installed."""
        progress = self.tracker.progress.get(self.id)
        return progress is not None and not progress.is_learner and self.raft_log.unstable.snapshot is None

    def committed_in_term(self) -> bool:
        """Whether an entry of this term is committed; only then is a leader's commit index current (paper, 8)."""
        return self.raft_log.term_of(self.raft_log.committed) == self.term

    def reset(self, term: int) -> None:
        if self.term != term:
            self.term = term
            self.vote = NO_MEMBER
        self.lead = NO_MEMBER
        self.lead_transferee = NO_MEMBER
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        ticks = self.config.election_ticks
        self.randomized_election_ticks = ticks + self.random.randrange(ticks)
        self.tracker.reset(self.id, self.raft_log.last_index())
        self.pending_conf_index = 0
        self.uncommitted_bytes = 0
        self.read_only = ReadOnlyQueue()
        self.pending_reads = []

    def become_follower(self, term: int, lead: int) -> None:
        self.reset(term)
        self.lead = lead
        self.role = Role.FOLLOWER
        self.info(f"{self.id:x} became follower at term {self.term}")

    def become_candidate(self) -> None:
        assert self.role is not Role.LEADER
        self.reset(self.term + 1)
        self.vote = self.id
        self.role = Role.CANDIDATE
        self.info(f"{self.id:x} became candidate at term {self.term}")

    def become_pre_candidate(self) -> None:
        assert self.role is not Role.LEADER
        self.tracker.votes = {}
        self.lead = NO_MEMBER
        self.role = Role.PRE_CANDIDATE
        self.info(f"{self.id:x} became pre-candidate at term {self.term}")

    def become_leader(self) -> None:
        """Becomes leader; `leader.assume_leadership` then takes the first actions."""
        assert self.role is not Role.FOLLOWER
        self.reset(self.term)
        self.lead = self.id
        self.role = Role.LEADER
        progress = self.tracker.progress[self.id]
        progress.become_replicate()
        progress.recent_active = True
        # The unapplied entries may contain a change; waiting for all of them is simpler than scanning.
        self.pending_conf_index = self.raft_log.last_index()

    def respond(self, type_: MessageType, to: int, term: int, *, index: int = 0) -> None:
        """Queues a vote or acknowledgement, to be sent once the state that it promises is durable."""
        self.messages_after_append.append(Message(type_, to, self.id, term, index=index))
