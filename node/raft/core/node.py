"""RawNode, the Raft core's public interface: method calls in, `Ready` batches out.

The caller's loop with synchronous storage (`async_storage_writes` off):

    while node.has_ready():
        ready = node.ready()
        storage: ready.hard_state, ready.entries, ready.snapshot   (synced if ready.must_sync)
        send ready.messages; apply ready.committed; serve ready.read_states
        node.advance()

With asynchronous writes there is no `advance`, and messages may be sent immediately. Those to APPEND_THREAD and
APPLY_THREAD must be processed in order. An append's `responses` are delivered, over the network or by `step`, once its
entries, hard state and snapshot are written (and synced, unless only the commit index changed). An apply message's are
delivered once its entries are applied. So the leader syncs in parallel with its followers, and entries are applied only
when they are durable locally.

A caller that handles `committed` before the next Ready sets `applies_inline` and then calls `applied`. It gets no
APPLY_THREAD messages and no commit-only appends, and persists the commit index when it chooses.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

from kvorum.node.raft.core import dispatch, election, leader, membership
from kvorum.node.raft.core.change import ConfChange, encode_change
from kvorum.node.raft.core.confchange import Configuration
from kvorum.node.raft.core.config import RaftConfig, ReadOnly
from kvorum.node.raft.core.errors import NotFromStorage, PeerNotFound
from kvorum.node.raft.core.messages import (
    APPEND_THREAD,
    APPLY_THREAD,
    INDEX,
    MESSAGE_NAMES,
    NO_MEMBER,
    ConfState,
    Entry,
    EntryType,
    HardState,
    Message,
    MessageType,
    ReadState,
    Role,
    Snapshot,
    SoftState,
)
from kvorum.node.raft.core.progress import Progress
from kvorum.node.raft.core.state import Raft
from kvorum.node.raft.core.storage import Storage
from kvorum.node.raft.core.unstable import Log

_THREADS: Final = (APPEND_THREAD, APPLY_THREAD)
_RESPONSE_TYPES: Final = frozenset(
    {
        MessageType.APP_RESP,
        MessageType.VOTE_RESP,
        MessageType.HEARTBEAT_RESP,
        MessageType.READ_INDEX_RESP,
        MessageType.PRE_VOTE_RESP,
    }
)
_WITHOUT_TERM: Final = frozenset({MessageType.PROP, MessageType.READ_INDEX})


@dataclass(slots=True)
class Ready:
    """A batch of work for the caller. None or empty fields need no action.

    `soft_state`, `hard_state`: set if changed. `entries`: to append, replacing any suffix from the first one's index.
    `snapshot`: replaces the whole log. `committed`: to apply once `entries` are on disk. `must_sync`: term, vote or
    entries must be fsynced before `messages` are sent.
    """

    soft_state: SoftState | None
    hard_state: HardState | None
    read_states: list[ReadState]
    entries: list[Entry]
    snapshot: Snapshot | None
    committed: list[Entry]
    messages: list[Message]
    must_sync: bool


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """A member's Raft status. `progress` is empty except on the leader."""

    id: int
    term: int
    vote: int
    commit: int
    applied: int
    lead: int
    role: Role
    lead_transferee: int
    configuration: Configuration
    progress: dict[int, Progress]


class RawNode:
    """One Raft node. Not thread-safe."""

    __slots__ = ("_allow_unstable", "_applies_inline", "_async", "_hard_state", "_on_advance", "_raft", "_soft_state")

    def __init__(
        self,
        config: RaftConfig,
        storage: Storage,
        hard_state: HardState,
        conf_state: ConfState,
        random: Random,
        log: Log = lambda level, text: None,
    ) -> None:
        """`hard_state` and `conf_state` are the persisted ones, the latter as of `config.applied`.

        `random` randomizes election timeouts; `log` takes a level and a message.
        """
        self._raft = Raft(config, storage, hard_state, conf_state, random, log)
        self._async = config.async_storage_writes
        self._applies_inline = config.applies_inline
        self._allow_unstable = not self._async
        self._soft_state = self._raft.soft_state()
        self._hard_state = self._raft.hard_state()
        self._on_advance: list[Message] = []

    def tick(self) -> None:
        dispatch.tick(self._raft)

    def campaign(self) -> None:
        election.start(self._raft)

    def propose(self, *data: bytes) -> None:
        """Proposes all entries or none, forwarding to the leader if needed. They can still be lost silently.

        Raises ProposalDropped.
        """
        entries: list[Entry] = [(0, 0, EntryType.NORMAL, payload) for payload in data]
        dispatch.step(self._raft, Message(MessageType.PROP, sender=self._raft.id, entries=entries))

    def prepare_single_member(self, data: Sequence[bytes]) -> list[Entry] | None:
        """The single-member fast path: returns the entries for `data`, or None if `propose` must be used.

        Changes no state. The caller persists the entries and calls `commit_single_member` before any other method.
        Together they take a tenth of the 45 us that `propose` and two Readys need.
        """
        raft = self._raft
        log = raft.raft_log
        last = log.last_index()
        if raft.role is not Role.LEADER or not self.is_single_member() or log.applied != last or self.has_ready():
            return None
        return [(raft.term, last + 1 + position, EntryType.NORMAL, payload) for position, payload in enumerate(data)]

    def commit_single_member(self, entries: Sequence[Entry]) -> None:
        """Marks the durable entries from `prepare_single_member` as committed and applied."""
        raft = self._raft
        index = entries[-1][INDEX]
        raft.raft_log.advance_to_stable(index)
        progress = raft.tracker.progress[raft.id]
        progress.match = index
        progress.next = index + 1
        self._hard_state = raft.hard_state()

    def propose_conf_change(self, change: ConfChange, *, single: bool = False) -> None:
        """Proposes a membership change, as a single-change entry if `single`. Raises ProposalDropped.

        A change that conflicts with the log becomes an empty entry.
        """
        assert not single or (len(change.changes) == 1 and not change.enters_joint)
        type_ = EntryType.CONF_CHANGE if single else EntryType.CONF_CHANGE_V2
        dispatch.step(self._raft, Message(MessageType.PROP, entries=[(0, 0, type_, encode_change(change))]))

    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Applies a committed change and returns the new configuration. Call it for every change, in order.

        With asynchronous writes, call it for the Ready that delivers the entry, before `step` can accept a later
        snapshot. Raises ChangeRejected with nothing modified, identically on every member.
        """
        return membership.apply_change(self._raft, change)

    def step(self, message: Message) -> None:
        """Handles a message. Raises ProposalDropped, PeerNotFound, NotFromStorage.

        The sender ID is trusted; the transport must verify it.
        """
        type_ = message.type
        if type_ >= MessageType.STORAGE_APPEND:
            if message.sender not in _THREADS:
                raise NotFromStorage
        elif type_ in _RESPONSE_TYPES and message.sender not in self._raft.tracker.progress:
            raise PeerNotFound
        elif not message.term and type_ not in _WITHOUT_TERM:
            self._raft.error(f"{self._raft.id:x} invalid format of {MESSAGE_NAMES[type_]}, no term")
            return
        dispatch.step(self._raft, message)

    def transfer_leader(self, to: int) -> None:
        """Starts a leadership transfer, which is aborted after one election timeout."""
        dispatch.step(self._raft, Message(MessageType.TRANSFER_LEADER, sender=to))

    def forget_leader(self) -> None:
        """Makes a follower forget a failed leader, so that it votes without waiting for the lease."""
        raft = self._raft
        if raft.role is not Role.FOLLOWER:
            return
        if raft.config.read_only is ReadOnly.LEASE_BASED:
            raft.error("ignoring MsgForgetLeader due to ReadOnlyLeaseBased")
        elif raft.lead != NO_MEMBER:
            raft.info(f"{raft.id:x} forgetting leader {raft.lead:x} at term {raft.term}")
            raft.lead = NO_MEMBER

    def read_index(self, context: bytes) -> None:
        """Requests a read index. A ReadState with `context` follows unless it is lost. Never reuse a context."""
        raft = self._raft
        request: list[Entry] = [(0, 0, EntryType.NORMAL, context)]
        if raft.config.quorum_only_reads and raft.lead not in (NO_MEMBER, raft.id):
            raft.messages.append(Message(MessageType.READ_INDEX, raft.lead, raft.id, 0, raft.term, entries=request))
        else:
            dispatch.step(raft, Message(MessageType.READ_INDEX, entries=request))

    def report_unreachable(self, member: int) -> None:
        if self._raft.role is Role.LEADER:
            leader.report_unreachable(self._raft, member)

    def report_snapshot(self, member: int, *, failed: bool) -> None:
        """Whether a snapshot reached `member`. It must be called for every MsgSnap: until then nothing else is sent."""
        if self._raft.role is Role.LEADER:
            leader.report_snapshot(self._raft, member, failed=failed)

    def status(self) -> RaftStatus:
        raft = self._raft
        is_leader = raft.role is Role.LEADER
        return RaftStatus(
            raft.id,
            raft.term,
            raft.vote,
            raft.raft_log.committed,
            raft.raft_log.applied,
            raft.lead,
            raft.role,
            raft.lead_transferee,
            raft.tracker.configuration.copy(),
            {member: progress.copy() for member, progress in raft.tracker.progress.items()} if is_leader else {},
        )

    @property
    def id(self) -> int:
        return self._raft.id

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def lead(self) -> int:
        """The known leader, or NO_MEMBER."""
        return self._raft.lead

    @property
    def is_leader(self) -> bool:
        return self._raft.role is Role.LEADER

    @property
    def commit(self) -> int:
        return self._raft.raft_log.committed

    @property
    def last_index(self) -> int:
        """The log's last entry, on disk or not."""
        return self._raft.raft_log.last_index()

    @property
    def uncommitted_bytes(self) -> int:
        """The payload that this leader has appended, but not yet released as committed."""
        return self._raft.uncommitted_bytes

    @property
    def lead_transferee(self) -> int:
        """The target of the leadership transfer in progress, or NO_MEMBER."""
        return self._raft.lead_transferee

    @property
    def can_change_membership(self) -> bool:
        """Whether the leader would accept a membership change now, rather than replace it with an empty entry."""
        raft = self._raft
        log = raft.raft_log
        return log.applied >= raft.pending_conf_index and not raft.tracker.configuration.is_joint

    @property
    def committed_in_term(self) -> bool:
        return self._raft.committed_in_term()

    def is_singleton(self) -> bool:
        return self._raft.tracker.is_singleton(self._raft.id)

    def is_single_member(self) -> bool:
        """Whether this member is the only voter and there are no learners."""
        return len(self._raft.tracker.progress) == 1 and self.is_singleton()

    @property
    def progress(self) -> Mapping[int, Progress]:
        """Replication progress by member. Read-only, and meaningful only on the leader."""
        return self._raft.tracker.progress

    def set_randomized_election_timeout(self, ticks: int) -> None:
        """Overrides the election timeout until the next role change."""
        self._raft.randomized_election_ticks = ticks

    def has_ready(self) -> bool:
        """Whether there is work. This is the hottest method, so cheap tests guard the calls."""
        raft = self._raft
        log = raft.raft_log
        if raft.messages or raft.messages_after_append or raft.read_states:
            return True
        unstable = log.unstable
        return bool(
            self._hard_state != (raft.term, raft.vote, log.committed)
            or self._soft_state != (raft.lead, raft.role)
            or (unstable.entries and unstable.has_next_entries())
            or (log.applying < log.committed and log.has_next_committed(allow_unstable=self._allow_unstable))
            or (unstable.snapshot is not None and not unstable.snapshot_in_progress)
        )

    def ready(self) -> Ready:
        """Returns the pending work, each item only once."""
        assert not self._on_advance, "two Readys without an advance between them"
        raft = self._raft
        log = raft.raft_log
        unstable = log.unstable
        committed = log.next_committed(allow_unstable=self._allow_unstable) if log.applying < log.committed else []
        entries: list[Entry] = []
        snapshot = stable = None
        if unstable.entries or unstable.snapshot is not None:
            entries = unstable.next_entries()
            snapshot = unstable.next_snapshot()
            stable = self._append_response(snapshot)
            unstable.accept_in_progress()
        messages, raft.messages = raft.messages, []
        responses, raft.messages_after_append = raft.messages_after_append, []
        read_states, raft.read_states = raft.read_states, []

        soft_state: SoftState | None = None
        if self._soft_state != (raft.lead, raft.role):
            soft_state = self._soft_state = raft.soft_state()
        hard_state: HardState | None = None
        must_sync = bool(entries)
        previous = self._hard_state
        if previous != (raft.term, raft.vote, log.committed):
            hard_state = self._hard_state = HardState(raft.term, raft.vote, log.committed)
            must_sync = must_sync or previous[0] != raft.term or previous[1] != raft.vote

        if self._async:
            if must_sync or snapshot is not None or responses or (hard_state is not None and not self._applies_inline):
                term, vote, commit = hard_state or (0, 0, 0)
                if stable is not None:
                    # Last: the acknowledgements before it are handled faster while the entries are in memory.
                    responses.append(stable)
                messages.append(
                    Message(
                        MessageType.STORAGE_APPEND,
                        APPEND_THREAD,
                        raft.id,
                        term,
                        commit=commit,
                        vote=vote,
                        entries=entries,
                        snapshot=snapshot,
                        responses=responses,
                    )
                )
            if committed and not self._applies_inline:
                messages.append(
                    Message(
                        MessageType.STORAGE_APPLY,
                        APPLY_THREAD,
                        raft.id,
                        entries=committed,
                        responses=[self._apply_response(committed)],
                    )
                )
        else:
            for response in responses:
                (self._on_advance if response.to == raft.id else messages).append(response)
            if stable is not None:
                self._on_advance.append(stable)
            if committed:
                self._on_advance.append(self._apply_response(committed))
        if committed:
            size = 0 if self._applies_inline and self._async else log.applying_size(committed)
            log.accept_applying(committed[-1][INDEX], size, allow_unstable=self._allow_unstable)
        return Ready(soft_state, hard_state, read_states, entries, snapshot, committed, messages, must_sync)

    def applied(self, committed: Sequence[Entry]) -> None:
        """Marks the last Ready's committed entries as applied. Only with `applies_inline`."""
        assert self._applies_inline and self._async
        dispatch.on_applied(self._raft, committed, 0)

    def advance(self) -> None:
        """The last Ready is done: everything in it is on disk, applied and sent. Not with asynchronous writes."""
        assert not self._async
        steps, self._on_advance = self._on_advance, []
        for message in steps:
            dispatch.step(self._raft, message)

    def _append_response(self, snapshot: Snapshot | None) -> Message | None:
        """The storage response for when everything up to this Ready is durable; None if nothing would change.

        It names the end of the log and the current term, not the last entry written. If the term changes during a
        write, that write's response is ignored, because its entries may have been replaced. The response to the new
        term's write must then mark the older entries stable.
        """
        raft = self._raft
        log_term = index = 0
        if entries := raft.raft_log.unstable.entries:
            log_term, index, _, _ = entries[-1]
        elif snapshot is None:
            return None
        return Message(
            MessageType.STORAGE_APPEND_RESP,
            raft.id,
            APPEND_THREAD,
            raft.term,
            log_term,
            index,
            snapshot=snapshot,
        )

    def _apply_response(self, entries: Sequence[Entry]) -> Message:
        return Message(MessageType.STORAGE_APPLY_RESP, self._raft.id, APPLY_THREAD, entries=entries)
