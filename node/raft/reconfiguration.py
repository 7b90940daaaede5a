"""Runtime reconfiguration in the raft process: checks, proposes and applies membership changes.

Each change is a separate log entry. The rules are in `changes.py` and the member list in `node/membership.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from kvorum import errors
from kvorum.base.telemetry.log import Logger
from kvorum.errors import Status
from kvorum.node.config import Config
from kvorum.node.links.requests import Op
from kvorum.node.links.stats import MetricValues
from kvorum.node.membership import Membership
from kvorum.node.raft import changes
from kvorum.node.raft.changes import ChangeRequest, ClusterView, PendingTransfers
from kvorum.node.raft.core import (
    NO_MEMBER,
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
from kvorum.node.raft.departure import Departure
from kvorum.node.raft.forwarding import Forwarder
from kvorum.node.raft.leadership import Leadership
from kvorum.node.raft.transport import Transport
from kvorum.pb.internal_pb2 import MemberChange, MembershipState
from kvorum.pb.rpc_pb2 import Member, MoveLeaderRequest

MAX_QUEUE: Final = 100
"""Limit on changes queued at the leader; further ones are dropped."""


class Reconfiguration:
    """Raft's copy of the membership, as of the last entry released to apply, and the changes in flight.

    `remotes` are the peers known before the log supplies the membership.
    """

    def __init__(
        self,
        member_id: int,
        config: Config,
        remotes: Mapping[int, Sequence[str]],
        transport: Transport,
        leadership: Leadership,
        forwarder: Forwarder,
        departure: Departure,
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._id = member_id
        self._strict = config.strict_reconfig_check
        self._is_forced = config.started_with_force
        self._request_timeout_s = config.request_timeout_s
        self._remotes = remotes
        self._transport = transport
        self._leadership = leadership
        self._now = now
        self._logger = logger
        self._forwarder = forwarder
        self.membership = Membership()
        self._states: deque[tuple[int, ConfState]] = deque()  # (first index, configuration)
        self._queue: deque[tuple[float, Message]] = deque()  # changes queued at the leader
        self._transfers = PendingTransfers()
        self._departure = departure
        self.unsynced_index = 0
        """The index of the last applied change while its commit is not known to be durable; otherwise 0."""
        self.reported_removed: Collection[int] = ()
        """The removed members that may be notified (`on_synced`)."""
        self.on_change: Callable[[RawNode, int, MemberChange, Member], None] = lambda *_: None
        """Called for each valid change as it is applied, with its operation and the member that it concerns."""
        self._promotions = 0
        self._failed_promotions: dict[str, int] = {}  # by error message

    def start(self, index: int, state: MembershipState) -> ConfState:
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
    def last_change_index(self) -> int:
        return self._states[-1][0] if self._states else 0

    @property
    def is_learner(self) -> bool:
        member = self.membership.get(self._id)
        return member is not None and member.isLearner

    def apply_entry(self, node: RawNode, entry: Entry) -> None:
        """Applies a committed membership entry to the core, the transport and the member list.

        Removed members are notified by `on_synced`.
        """
        _, index, type_, data = entry
        membership = self.membership
        if type_ == EntryType.BOOTSTRAP:
            membership.bootstrap(data)
            state = ConfState()
            for voter in membership.conf_state().voters:
                state = node.apply_conf_change(ConfChange(((ChangeType.ADD_VOTER, voter),)))
        else:
            conf_change = decode_change(data)
            for request in changes.decode_requests(conf_change.context):
                change = MemberChange.FromString(request.body)
                rejection = membership.check_change(request.op, change)
                if request.op == Op.MEMBER_PROMOTE and node.is_leader:
                    self._count_promotion(rejection)
                if rejection is not None:
                    return  # rejected on every member; apply returns the error
                member = membership.get(change.ID) or Member(ID=change.ID, peerURLs=change.peerURLs)
                membership.apply_change(request.op, change)
                self.on_change(node, request.op, change, member)
            state = node.apply_conf_change(conf_change)
        self._states.append((index, state))
        self.unsynced_index = index
        self._update_transport()
        if membership.is_removed(self._id) and not self._departure.is_applied:
            self._departure.on_applied(index)
            to = self.best_transferee(node) if node.is_leader else None
            if to is not None:
                node.transfer_leader(to)

    def on_synced(self) -> None:
        """The applied changes are durably committed, so removed members may be notified.

        A notified member exits and its vote is lost. If one of two voters is removed, the other needs that vote until
        it knows of the removal, so only that voter notifies, and its learners do not.
        """
        self.unsynced_index = 0
        if not (self._has_single_voter and self.is_learner):
            self.reported_removed = self.membership.state().removed
        self._update_transport()

    @property
    def _has_single_voter(self) -> bool:
        return len(list(self.membership.voters())) == 1

    def _update_transport(self) -> None:
        # A joining member replays the log from the start, where the sending members may not appear yet.
        membership = self.membership
        peers = {member: urls for member, urls in self._remotes.items() if not membership.is_removed(member)}
        peers |= {member.ID: tuple(member.peerURLs) for member in membership.members() if member.ID != self._id}
        self._transport.set_members(peers, self.reported_removed)

    @property
    def should_exit(self) -> bool:
        """Whether this member was removed and may now exit."""
        return self._departure.is_due(has_single_voter=self._has_single_voter)

    def best_transferee(self, node: RawNode, candidates: Collection[int] | None = None) -> int | None:
        """The best transferee: the connected voter with the highest match index, then the oldest connection.

        `candidates` restricts the candidates.
        """
        best: tuple[int, float] | None = None
        transferee = None
        for member, progress in node.progress.items():
            since = self._transport.connected_since(member) if member != self._id else None
            if since is None or progress.is_learner or (candidates is not None and member not in candidates):
                continue
            rank = (progress.match, -since)
            if best is None or rank > best:
                best, transferee = rank, member
        return transferee

    # requests

    def handle_request(self, node: RawNode, request: ChangeRequest) -> None:
        if request.op == Op.MOVE_LEADER:
            self._move_leader(node, request)
        elif request.op == Op.MEMBER_PROMOTE and not node.is_leader and node.lead != NO_MEMBER:
            self._forwarder.forward_change(node.lead, request)
        else:
            rejection = changes.check_change(
                request.op, MemberChange.FromString(request.body), self._cluster_view(node)
            )
            if node.lead == NO_MEMBER and rejection in (None, errors.NOT_LEADER):
                rejection = errors.NO_LEADER
            if rejection is not None:
                if request.op == Op.MEMBER_PROMOTE and node.is_leader:
                    self._count_promotion(rejection)
                self._reject(request, rejection)
            else:
                self._propose(node, request)

    def _reject(self, request: ChangeRequest, status: Status) -> None:
        self._forwarder.reply_to_change(request, changes.error_reply(request, status))

    def _count_promotion(self, rejection: Status | None) -> None:
        if rejection is None:
            self._promotions += 1
        else:
            self._failed_promotions[rejection.message] = self._failed_promotions.get(rejection.message, 0) + 1

    def metrics(self) -> MetricValues:
        return {
            "etcd_server_is_learner": int(self.is_learner),
            "etcd_server_learner_promote_successes": self._promotions,
            "etcd_server_learner_promote_failures": [[[reason], n] for reason, n in self._failed_promotions.items()],
        }

    def connected_since(self) -> dict[int, float]:
        members = [member.ID for member in self.membership.members()]
        since = {member: self._transport.connected_since(member) for member in members if member != self._id}
        return {member: since_s for member, since_s in since.items() if since_s is not None}

    def _cluster_view(self, node: RawNode) -> ClusterView:
        return ClusterView(
            member_id=self._id,
            membership=self.membership,
            connected_since=self.connected_since(),
            matches={member: progress.match for member, progress in node.progress.items()} if node.is_leader else {},
            now=self._now(),
            strict=self._strict,
            is_forced=self._is_forced,
        )

    def _propose(self, node: RawNode, request: ChangeRequest) -> None:
        change = changes.conf_change(request.op, MemberChange.FromString(request.body), request.batch)
        if not self.propose_change(node, change):
            self._reject(request, errors.LEADER_CHANGED)

    def propose_change(self, node: RawNode, change: ConfChange) -> bool:
        entry = (0, 0, EntryType.CONF_CHANGE, encode_change(change))
        return self.propose(node, Message(MessageType.PROP, sender=self._id, entries=[entry]))

    def is_idle(self, node: RawNode) -> bool:
        """Whether the leader's membership is current, with no change or leadership transfer in flight."""
        return not self._queue and node.can_change_membership and node.lead_transferee == NO_MEMBER

    def propose(self, node: RawNode, message: Message) -> bool:
        """Proposes a local or forwarded change. The leader queues it while another is in flight (the core would replace
        it with an empty entry) and until apply has returned its read grant.

        Returns False if it is dropped.
        """
        if node.is_leader:
            self._leadership.revoke_read_grant()
        if node.is_leader and (self._queue or not self._can_change(node)):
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
        if queue and not node.is_leader:
            queue.clear()
        while queue and self._can_change(node):
            deadline, message = queue.popleft()
            if deadline > self._now():
                try:
                    node.step(message)
                except ProposalDropped as error:
                    self._logger.debug("dropped a membership change", error=repr(error))
        if not queue:
            self._leadership.allow_read_grant(node)

    def _can_change(self, node: RawNode) -> bool:
        return (
            not self._leadership.has_granted_reads and node.can_change_membership and node.lead_transferee == NO_MEMBER
        )

    def _move_leader(self, node: RawNode, request: ChangeRequest) -> None:
        target = MoveLeaderRequest.FromString(request.body).targetID
        rejection = changes.check_transfer(target, self._id, node.lead, self.membership)
        if rejection is not None:
            self._reject(request, rejection)
        elif target == self._id:
            self._forwarder.reply_to_change(request, changes.transfer_success_reply(request))
        else:
            self.transfer(node, target)
            self._transfers.add_waiter(target, request, self._now() + self._request_timeout_s)

    def transfer_for_shutdown(self, node: RawNode | None) -> bool:
        """Returns whether a leadership transfer has begun."""
        if node is None or not node.is_leader:
            self._logger.info("skipped leadership transfer; local server is not leader")
        elif (to := self.best_transferee(node)) is None:
            reason = "for single voting member cluster" if node.is_singleton() else "since no other voter is connected"
            self._logger.info(f"skipped leadership transfer {reason}")
        else:
            self.transfer(node, to)
            return True
        return False

    def transfer(self, node: RawNode, to: int) -> None:
        self._logger.info("leadership transfer starting", current_leader=f"{self._id:x}", transferee=f"{to:x}")
        node.transfer_leader(to)

    def on_leader(self, node: RawNode) -> None:
        """Responds to the MoveLeader calls that a leader change completes."""
        if self._transfers:
            for process, reply in self._transfers.on_leader(node.lead):
                self._forwarder.send_replies(process, reply)

    def expire_transfers(self, node: RawNode) -> None:
        """Fails timed-out MoveLeader calls; the core aborts after an election timeout."""
        if self._transfers:
            is_aborted = node.is_leader and node.lead_transferee == NO_MEMBER
            for process, reply in self._transfers.expire(float("inf") if is_aborted else self._now()):
                self._forwarder.send_replies(process, reply)
