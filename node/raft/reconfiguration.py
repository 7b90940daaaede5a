"""Runtime reconfiguration in the raft process: checks, proposes and applies membership changes.

Each change is a separate log entry. The rules are in `changes.py` and the member list in `node/membership.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.config import Config
from kvorum.node.links.requests import Op
from kvorum.node.links.stats import MetricValues
from kvorum.node.membership import Membership
from kvorum.node.raft import changes
from kvorum.node.raft.changes import ChangeRequest, Conditions, Transfers
from kvorum.node.raft.core import (
    NOBODY,
    ChangeType,
    ConfChange,
    ConfState,
    Entry,
    EntryType,
    Message,
    MessageType,
    ProposalDropped,
    RawNode,
    decode_change,
    encode_change,
)
from kvorum.node.raft.leadership import Leadership
from kvorum.node.raft.transport import Transport
from kvorum.pb.internal_pb2 import MemberChange, MembershipState
from kvorum.pb.rpc_pb2 import MoveLeaderRequest
from kvorum.telemetry.log import Logger

REMOVED_STAYS_S: Final = 1.0
"""A removed member keeps running this long, so that the others learn of the removal (M18)."""

MAX_QUEUE: Final = 100
"""Limit on changes queued at the leader; further ones are dropped."""

Reply = Callable[[ChangeRequest, bytes], None]
"""Routes a packed reply to the origin of a change."""


class Reconfiguration:
    """Raft's copy of the membership, as of the last entry released to apply, and the changes in flight.

    `remotes` are the peers known before the log supplies the membership. `answer` routes a reply to the change's
    origin; `pass_on` forwards a change to the leader.
    """

    def __init__(
        self,
        member_id: int,
        config: Config,
        remotes: Mapping[int, Sequence[str]],
        transport: Transport,
        leadership: Leadership,
        now: Callable[[], float],
        logger: Logger,
        answer: Reply,
        pass_on: Callable[[int, ChangeRequest], None],
    ) -> None:
        self._id = member_id
        self._strict = config.strict_reconfig_check
        self._request_timeout_s = config.request_timeout_s
        self._remotes = remotes
        self._transport = transport
        self._leadership = leadership
        self._now = now
        self._logger = logger
        self._answer = answer
        self._pass_on = pass_on
        self.membership = Membership()
        self._states: deque[tuple[int, ConfState]] = deque()  # (first index, configuration)
        self._queue: deque[tuple[float, Message]] = deque()  # changes queued at the leader
        self._transfers = Transfers()
        self._removed_at: float | None = None
        self.unsynced = 0
        """The index of the last applied change while its commit is not known to be durable; otherwise 0."""
        self._reported_removed: Collection[int] = ()  # last passed to the transport
        self._promoted = 0
        self._not_promoted: dict[str, int] = {}  # by error message

    def start(self, index: int, state: MembershipState) -> ConfState:
        """Starts from apply's `index` and membership."""
        self.membership = Membership.restore(state)
        conf_state = self.membership.conf_state()
        self._states.append((index, conf_state))
        self.on_synced()
        return conf_state

    def state_at(self, index: int) -> ConfState:
        """The configuration at a released entry. Later calls must not use a lower index."""
        states = self._states
        while len(states) > 1 and states[1][0] <= index:
            states.popleft()
        return states[0][1]

    @property
    def last_change(self) -> int:
        """The index of the last configuration change."""
        return self._states[-1][0]

    @property
    def is_learner(self) -> bool:
        """Whether this member does not vote."""
        member = self.membership.get(self._id)
        return member is not None and member.isLearner

    def execute(self, node: RawNode, entry: Entry) -> None:
        """Applies a committed membership entry to the core, the transport and the member list.

        Removed members are notified by `on_synced`.
        """
        _, index, type_, data = entry
        membership = self.membership
        if type_ == EntryType.FOUNDING:
            membership.found(data)
            state = ConfState()
            for voter in membership.conf_state().voters:
                state = node.apply_conf_change(ConfChange(((ChangeType.ADD_VOTER, voter),)))
        else:
            conf_change = decode_change(data)
            for ask in changes.asked(conf_change.context):
                change = MemberChange.FromString(ask.body)
                refusal = membership.check(ask.op, change)
                if ask.op == Op.MEMBER_PROMOTE and node.leads:
                    self._count_promotion(refusal)
                if refusal is not None:
                    return  # rejected on every member; apply returns the error
                membership.execute(ask.op, change)
            state = node.apply_conf_change(conf_change)
        self._states.append((index, state))
        self.unsynced = index
        self._update_transport()
        if membership.is_removed(self._id) and self._removed_at is None:
            self._removed_at = self._now() + REMOVED_STAYS_S
            to = self.successor(node) if node.leads else None
            if to is not None:
                node.transfer_leader(to)

    def on_synced(self) -> None:
        """The applied changes are durably committed, so removed members may be notified.

        A notified member exits and its vote is lost. If one of two voters is removed, the other needs that vote until
        it knows of the removal, so only that voter notifies, and its learners do not.
        """
        self.unsynced = 0
        if not (self._sole_voter_left and self.is_learner):
            self._reported_removed = self.membership.state().removed
        self._update_transport()

    @property
    def _sole_voter_left(self) -> bool:
        return len(list(self.membership.voters())) == 1

    def _update_transport(self) -> None:
        # A joining member replays the log from the start, where the sending members may not appear yet.
        membership = self.membership
        others = {member: urls for member, urls in self._remotes.items() if not membership.is_removed(member)}
        others |= {member.ID: tuple(member.peerURLs) for member in membership.members() if member.ID != self._id}
        self._transport.set_members(others, self._reported_removed)

    @property
    def is_over(self) -> bool:
        """Whether this member was removed and may now exit.

        If several voters remain, they are a quorum of the old configuration. A single remaining voter may need this
        member's vote, so this member runs until that voter confirms the removal.
        """
        return self._removed_at is not None and self._now() >= self._removed_at and not self._sole_voter_left

    def successor(self, node: RawNode, among: Collection[int] | None = None) -> int | None:
        """The best transferee: the connected voter with the highest match index, then the oldest connection.

        `among` restricts the candidates.
        """
        best: tuple[int, float] | None = None
        successor = None
        for member, progress in node.progress.items():
            since = self._transport.connected_since(member) if member != self._id else None
            if since is None or progress.is_learner or (among is not None and member not in among):
                continue
            rank = (progress.match, -since)
            if best is None or rank > best:
                best, successor = rank, member
        return successor

    # requests

    def ask(self, node: RawNode, ask: ChangeRequest) -> None:
        """Handles a membership change or leadership transfer from a local front or a peer."""
        if ask.op == Op.MOVE_LEADER:
            self._move_leader(node, ask)
        elif ask.op == Op.MEMBER_PROMOTE and not node.leads and node.lead != NOBODY:
            self._pass_on(node.lead, ask)
        else:
            refusal = changes.refusal(ask.op, MemberChange.FromString(ask.body), self._surroundings(node))
            if node.lead == NOBODY and refusal in (None, errors.NOT_LEADER):
                refusal = errors.NO_LEADER
            if refusal is not None:
                if ask.op == Op.MEMBER_PROMOTE and node.leads:
                    self._count_promotion(refusal)
                self._refuse(ask, refusal)
            else:
                self._propose(node, ask)

    def _refuse(self, ask: ChangeRequest, status: Status) -> None:
        self._answer(ask, changes.refused(ask, status))

    def _count_promotion(self, refusal: Status | None) -> None:
        if refusal is None:
            self._promoted += 1
        else:
            self._not_promoted[refusal.message] = self._not_promoted.get(refusal.message, 0) + 1

    def figures(self) -> MetricValues:
        """The membership metrics."""
        return {
            "etcd_server_is_learner": int(self.is_learner),
            "etcd_server_learner_promote_successes": self._promoted,
            "etcd_server_learner_promote_failures": [[[reason], n] for reason, n in self._not_promoted.items()],
        }

    def connected_since(self) -> dict[int, float]:
        """The members that this one is connected with now, and since when."""
        members = [member.ID for member in self.membership.members()]
        since = {member: self._transport.connected_since(member) for member in members if member != self._id}
        return {member: at for member, at in since.items() if at is not None}

    def _surroundings(self, node: RawNode) -> Conditions:
        return Conditions(
            member_id=self._id,
            membership=self.membership,
            connected_since=self.connected_since(),
            matches={member: progress.match for member, progress in node.progress.items()} if node.leads else {},
            now=self._now(),
            strict=self._strict,
        )

    def _propose(self, node: RawNode, ask: ChangeRequest) -> None:
        change = changes.conf_change(ask.op, MemberChange.FromString(ask.body), ask.batch)
        message = Message(
            MessageType.PROP, sender=self._id, entries=[(0, 0, EntryType.CONF_CHANGE, encode_change(change))]
        )
        if not self.propose(node, message):
            self._refuse(ask, errors.LEADER_CHANGED)

    def propose(self, node: RawNode, message: Message) -> bool:
        """Proposes a local or forwarded change. The leader queues it while another is in flight (the core would replace
        it with an empty entry) and until apply has returned its grant.

        Returns False if it is dropped.
        """
        if node.leads:
            self._leadership.take_grant_back()
        if node.leads and (self._queue or not self._may_change(node)):
            if len(self._queue) < MAX_QUEUE:
                self._queue.append((self._now() + self._request_timeout_s, message))
            return True
        try:
            node.step(message)
        except ProposalDropped:
            return False
        return True

    def propose_next(self, node: RawNode) -> None:
        """Proposes the oldest queued change if possible. A deposed leader drops its queue, and those requests time
        out."""
        queue = self._queue
        if queue and not node.leads:
            queue.clear()
        while queue and self._may_change(node):
            until, message = queue.popleft()
            if until > self._now():
                try:
                    node.step(message)
                except ProposalDropped as error:
                    self._logger.debug("dropped a membership change", error=repr(error))
        if not queue:
            self._leadership.allow_grant(node)

    def _may_change(self, node: RawNode) -> bool:
        return not self._leadership.granted and node.may_change and node.lead_transferee == NOBODY

    def _move_leader(self, node: RawNode, ask: ChangeRequest) -> None:
        target = MoveLeaderRequest.FromString(ask.body).targetID
        refusal = changes.transfer_refusal(target, self._id, node.lead, self.membership)
        if refusal is not None:
            self._refuse(ask, refusal)
        elif target == self._id:
            self._answer(ask, changes.moved(ask))
        else:
            self._logger.info("leadership transfer starting", current_leader=f"{self._id:x}", transferee=f"{target:x}")
            node.transfer_leader(target)
            self._transfers.add_waiter(target, ask, self._now() + self._request_timeout_s)

    def on_leader(self, node: RawNode) -> list[tuple[int, bytes]]:
        """Returns the replies to the MoveLeader calls that a leader change completes."""
        return self._transfers.on_leader(node.lead) if self._transfers else []

    def late_transfers(self, node: RawNode) -> list[tuple[int, bytes]]:
        """Returns the replies to timed-out MoveLeader calls; the core aborts after an election timeout."""
        if not self._transfers:
            return []
        given_up = node.leads and node.lead_transferee == NOBODY
        return self._transfers.expire(float("inf") if given_up else self._now())
