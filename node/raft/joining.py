"""The raft process's part of --join. `node/join/rules.py` has the leader's decisions.

As leader, it serves the requests of waiting members and promotes the learners that have joined. As a member that has
found damage but can still run, it requests its own removal. It keeps voting until then: two members with one bad block
each must not cost the cluster its quorum.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum.base.net.urls import Url, parse_url
from kvorum.base.protocol import admission
from kvorum.base.protocol.admission import NEEDS_PERMISSION, Admission
from kvorum.node.capabilities import JOIN
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.config import Config
from kvorum.node.join import rules
from kvorum.node.join.rules import Change, Decision, LeaderView
from kvorum.node.links import frames
from kvorum.node.links.frames import HEADER_BYTES, Frame, Kind
from kvorum.node.links.requests import Op
from kvorum.node.links.stats import MetricValues
from kvorum.node.raft import changes, start, witness
from kvorum.node.raft.core import NO_MEMBER, RawNode
from kvorum.node.raft.core.messages import TYPE, EntryType
from kvorum.node.raft.forwarding import OUTVOTED, REPAIR_REQUEST, REPAIR_RESPONSE
from kvorum.node.raft.host import HostRuntime, HostStorage, JoinHost
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.transport import Transport
from kvorum.pb.internal_pb2 import Cause, MemberChange, MembershipState
from kvorum.pb.join_pb2 import JoinRequest, JoinResponse, JoinStatus, StoreCondition
from kvorum.pb.rpc_pb2 import Member

CHECK_INTERVAL_S: Final = 0.5

KEEP_UP_S: Final = 3.0
"""A learner is promoted after it has stayed within one check of the commit index for this long."""

DEAD_LEARNER_S: Final = 10.0
"""A learner without a connection for this long no longer counts toward --max-learners, and blocks no repair."""

HAND_OVER_S: Final = 3.0
"""A damaged leader transfers leadership at this interval. It waits that long after its election too, in which time the
other damaged members report to it, so that two of them do not hand leadership back and forth."""

REPEAT_S: Final = 15.0
"""A member repeats its request within this time, even if its calls to other members time out. A later one is new."""

DIVERGED: Final = "its hash differs from the one that a majority of the voters share"

_NOT_CAUGHT_UP: Final = "the leader has not caught up yet"

_STEPS: Final = {
    (Op.MEMBER_ADD, Cause.JOINED): ("added", "join.Add", "added a joining member as a learner"),
    (Op.MEMBER_PROMOTE, Cause.JOINED): ("promoted", "join.Promote", "promoted a joining member"),
    (Op.MEMBER_REMOVE, Cause.REPLACED): ("replaced", "join.Replace", "removed a member that has lost its data"),
    (Op.MEMBER_REMOVE, Cause.DAMAGED): ("damaged", "join.Remove", "removed a member whose data is damaged"),
    (Op.MEMBER_REMOVE, Cause.ABANDONED): ("abandoned", "join.Abandon", "removed a joining member that is down"),
    (Op.MEMBER_REMOVE, Cause.PERMITTED): ("permitted", "join.Permit", "admitted a member with root's permission"),
}
"""The metric's label, the audit log's method and the log message of each automatic change."""


def _is_listened_on(url: Url, listen_urls: Collection[Url]) -> bool:
    if url.is_unix:
        return url in listen_urls
    host, port = url.address
    return any(
        not own.is_unix and own.address in ((host, port), ("0.0.0.0", port), ("::", port)) for own in listen_urls
    )


class _Deferred(NamedTuple):
    """A member's last request, which the leader of `term` deferred until apply has reported on entry `commit`."""

    term: int
    commit: int
    requested_at: float


class Joining:
    def __init__(
        self,
        member_id: int,
        config: Config,
        reconfiguration: Reconfiguration,
        transport: Transport,
        storage: HostStorage,
        runtime: HostRuntime,
        host: JoinHost,
        quota_use: Callable[[], QuotaUse],
    ) -> None:
        assert config.join is not None
        self._id = member_id
        self._config = config
        self._settings = config.join
        self._reconfiguration = reconfiguration
        self._transport = transport
        self._storage = storage
        self._now: Callable[[], float] = runtime.now
        self._logger = runtime.logger
        self._host = host
        self._quota_use = quota_use
        self.damage = ""
        """The damage that this member has found in its data, or empty."""
        self._store: StoreCondition | None = None  # unknown until apply has caught up
        self._next_check_at = 0.0
        self._hand_over_at = 0.0
        self._logged_reason = ""
        self._saved_urls: tuple[str, ...] = ()
        self._saved_membership = b""
        self._counts: Counter[str] = Counter()
        self._outvoted: set[int] = set()  # peers that this member's corruption check has found to differ
        self._damaged: set[int] = set()  # peers that have requested a repair
        self._seen_at: dict[int, float] = {}  # on the leader: when each member was last connected
        self._keeping_up: dict[int, tuple[float, int]] = {}  # learner -> since when, the index that it must reach next
        self._deferred: dict[int, _Deferred] = {}  # by member, with the least recent request first
        reconfiguration.on_change = self._on_change

    def unconfirmed_urls(self, applied: int, state: MembershipState) -> tuple[str, ...]:
        """This member's registered peer URLs, if it must not vote until one of them reaches it; otherwise empty."""
        if self._host.is_address_confirmed:
            return ()
        membership = start.latest_membership(self._storage.log, state, applied)
        member, own = membership.get(self._id), self._config.initial_advertise_peer_urls
        registered = tuple(member.peerURLs) if member is not None else self._host.initial_urls
        if not set(map(str, own)).isdisjoint(registered):
            # A clone may keep its original's advertised URLs, and listen elsewhere.
            is_local = any(_is_listened_on(parse_url(url), self._config.listen_peer_urls) for url in registered)
            return () if is_local or self._config.started_with_force else registered
        # Only a single voter itself can commit the correction. If just its scheme differs, it is the same machine.
        is_single_voter = membership.conf_state().voters == (self._id,)
        is_same_machine = not {url.host for url in own}.isdisjoint(parse_url(url).host for url in registered)
        if not (self._config.started_with_force or (is_single_voter and is_same_machine)):
            return registered
        self._logger.warn(
            "this member does not advertise its registered peer URL",
            registered_peer_urls=list(registered),
            remedy=rules.update_hint(self._id, map(str, own)),
        )
        return ()

    # inputs

    def on_control(self, frame: Frame) -> None:
        if frame.kind == Kind.STORE_CONDITION:
            self._store = StoreCondition.FromString(frame.data[HEADER_BYTES:])
            if self._store.damage:
                self.on_damage(self._store.damage)
        elif (member_id := frames.OUTVOTED.unpack_from(frame.data, HEADER_BYTES)[0]) == self._id:
            self.on_damage(DIVERGED)
        else:
            self._outvoted.add(member_id)

    def on_damage(self, damage: str) -> None:
        if not self.damage:
            self.damage = damage
            self._logger.error("this member's data is damaged; requesting a repair", damage=damage)

    def on_forward(self, node: RawNode, sender: int, kind: bytes, body: bytes) -> None:
        if kind == OUTVOTED:
            self.on_damage(DIVERGED)
        elif kind == REPAIR_REQUEST and self._reconfiguration.membership.get(sender) is not None:
            self._damaged.add(sender)
            request = JoinRequest(id=sender, has_data=True, damage="reported by the running member")
            response = self._serve(node, request, ())
            self._transport.forward(sender, REPAIR_RESPONSE + response.SerializeToString())
        elif kind == REPAIR_RESPONSE and self.damage:
            try:
                self._log_waiting(JoinResponse.FromString(body).reason)
            except DecodeError:
                self._logger.warn("dropped an invalid message from a peer", sender=f"{sender:x}", kind=kind.hex())

    def on_request(self, node: RawNode | None, request: JoinRequest, reached_urls: Collection[str]) -> JoinResponse:
        """Serves a waiting member, which the transport has just reached at `reached_urls`."""
        if request.cluster_id != self._host.cluster_id:
            return rules.wait(f"the leader belongs to cluster {self._host.cluster_id:x}")
        if node is None:
            return rules.wait("the leader is restarting")
        for departure in self._reconfiguration.membership.join.departures:
            if not set(request.peer_urls).isdisjoint(departure.peer_urls):
                self._seen_at[departure.id] = self._now()
        if request.damage and (member := self._reconfiguration.membership.get(request.id)) is not None:
            if reason := rules.identity_obstacle(member, reached_urls, self._reconfiguration.connected_since()):
                return rules.wait(reason)
            self._damaged.add(request.id)
        return self._serve(node, request, reached_urls)

    def tick(self, node: RawNode) -> None:
        now = self._now()
        if now < self._next_check_at:
            return
        self._next_check_at = now + CHECK_INTERVAL_S
        membership = self._reconfiguration.membership
        urls = tuple(sorted(url for member in membership.members() for url in member.peerURLs))
        if urls != self._saved_urls:
            self._saved_urls = urls
            self._storage.disk.run(partial(self._host.save_peers, urls))
        encoded = witness.encode_membership(self._reconfiguration.last_change_index, membership.state())
        if encoded != self._saved_membership and not self._reconfiguration.unsynced_index:
            self._saved_membership = encoded
            self._storage.disk.run(partial(self._host.save_membership, encoded))
        self._outvoted = {member for member in self._outvoted if membership.get(member) is not None}
        for member in sorted(self._outvoted - self._lacking()):  # repeated, because the member may restart
            self._transport.forward(member, OUTVOTED)
        if node.is_leader:
            self._track_members(now)
            self._promote(node, now)
        else:
            self._seen_at, self._keeping_up, self._hand_over_at = {}, {}, now + HAND_OVER_S
        if self.damage:
            self._request_repair(node, now)

    def _lacking(self) -> set[int]:
        return {member.ID for member in self._reconfiguration.membership.lacking(JOIN)}

    # the leader

    def _serve(self, node: RawNode, request: JoinRequest, reached_urls: Collection[str]) -> JoinResponse:
        deferred = self._deferred.pop(request.id, None)
        if not node.is_leader:
            return rules.wait("the leader has changed")
        if not self._reconfiguration.is_idle(node):
            return rules.wait("a membership change is in progress")
        if self._reconfiguration.unsynced_index:  # after a crash, it might need the vote of a member that it removed
            return rules.wait("the leader has no disk space for its WAL")
        view = self._view(node)
        decision: Decision = (
            rules.allow_discard(request, view) if request.has_data else rules.admit(request, reached_urls, view)
        )
        if isinstance(decision, JoinResponse):
            return decision
        depends_on_auth = self._host.admission_with_auth() in NEEDS_PERMISSION
        if depends_on_auth and self._defer_until_reported(node, request.id, deferred):
            return rules.wait(_NOT_CAUGHT_UP)
        self._propose(node, decision)
        return rules.wait("a membership change is in progress")

    def _defer_until_reported(self, node: RawNode, member_id: int, previous: _Deferred | None) -> bool:
        """Returns whether the request must wait, because apply has not reported on all entries committed before it.

        Apply reports only twice a second, so a client may already know that authentication is enabled. A repeated
        request waits for the same index as before, because under constant writes no report covers the latest entry.
        """
        assert self._store is not None
        now, index = self._now(), node.commit
        if previous is not None and previous.term == node.term and now < previous.requested_at + REPEAT_S:
            index = previous.commit
        if self._store.applied_index >= index:
            return False
        self._deferred[member_id] = _Deferred(node.term, index, now)
        if len(self._deferred) > rules.MAX_MEMBERS:
            del self._deferred[next(iter(self._deferred))]
        return True

    def _view(self, node: RawNode) -> LeaderView:
        now = self._now()
        self._track_members(now)
        connected_since = self._reconfiguration.connected_since()
        healthy = [member for member, since in connected_since.items() if since < now - changes.HEALTHY_S]
        return LeaderView(
            membership=self._reconfiguration.membership,
            connected={self._id, *connected_since},
            healthy={self._id, *healthy},
            recently_seen=[member for member, seen_at in self._seen_at.items() if now < seen_at + DEAD_LEARNER_S],
            matches={member: progress.match for member, progress in node.progress.items()},
            last_change_index=self._reconfiguration.last_change_index,
            max_learners=self._config.max_learners,
            unix_s=int(self._host.unix_s()),
            repair_interval_s=self._settings.repair_interval_s,
            obstacle=self._obstacle(),
            is_suspect=self._is_suspect(),
            quota_use=self._quota_use(),
            admission=self._admission(),
        )

    def _admission(self) -> Admission:
        """Until apply has reported, authentication counts as enabled."""
        if self._store is not None and not self._store.auth_enabled:
            return Admission.AUTOMATIC
        return self._host.admission_with_auth()

    def _obstacle(self) -> str:
        """A member is not removed for damage either while it could not rejoin afterwards."""
        if self.damage:
            return "the leader's own data is damaged"
        if self._config.started_with_force:  # its next start would remove the newcomers, which might carry on alone
            return "the leader runs with --force-new-cluster; restart it without that flag"
        return _NOT_CAUGHT_UP if self._store is None else ""

    def _is_suspect(self) -> bool:
        """Whether a CORRUPT alarm may be this leader's fault: no repair accounts for it.

        Without a majority for one hash, the alarm names each member that differs from the leader. Copies of a diverged
        leader would then outvote the intact members.
        """
        explained = {*self._reconfiguration.membership.join.repaired, *self._damaged, *self._outvoted}
        return self._store is None or not explained.issuperset(self._store.corrupt)

    def _track_members(self, now: float) -> None:
        connected = self._reconfiguration.connected_since()
        membership = self._reconfiguration.membership
        ids = [member.ID for member in membership.members()] + [left.id for left in membership.join.departures]
        self._seen_at = {id_: now if id_ in connected else self._seen_at.get(id_, now) for id_ in ids}

    def _promote(self, node: RawNode, now: float) -> None:
        """A learner publishes its version only after it has applied the log, so that covers its store too."""
        membership = self._reconfiguration.membership
        previous, self._keeping_up = self._keeping_up, {}
        for learner in (member.ID for member in membership.joining()):
            is_running = membership.version_of(learner) and self._transport.connected_since(learner) is not None
            if not is_running or learner in self._damaged | self._outvoted or self._is_suspect():
                continue
            since, target = previous.get(learner, (now, 0))
            if node.progress[learner].match < target:
                since = now
            self._keeping_up[learner] = (since, node.commit)
            if now >= since + KEEP_UP_S and self._reconfiguration.is_idle(node) and not self._lacking():
                self._propose(node, Change(Op.MEMBER_PROMOTE, MemberChange(ID=learner, cause=Cause.JOINED)))

    def _propose(self, node: RawNode, decision: Change) -> None:
        """A dropped proposal needs no handling: the member repeats its request, and the next check its promotion."""
        assert node.is_leader and decision.change.ID != self._id, "a leader would change its own membership"
        self._reconfiguration.propose_change(node, start.internal_change(self._id, 1, *decision))

    def _on_change(self, node: RawNode, op: int, change: MemberChange, member: Member) -> None:
        self._seen_at.pop(member.ID, None)
        step = _STEPS.get((Op(op), change.cause))
        if step is not None and node.is_leader:
            label, method, text = step
            self._counts[label] += 1
            self._host.steps.report(method, text, self._host.cluster_id, member.ID, member.peerURLs)

    # a damaged member

    def _request_repair(self, node: RawNode, now: float) -> None:
        if node.is_leader:
            self._hand_over(node, now)
        elif obstacle := self._repair_obstacle():
            self._log_waiting(obstacle)
        elif node.lead != NO_MEMBER:
            self._transport.forward(node.lead, REPAIR_REQUEST)

    def _repair_obstacle(self) -> str:
        membership = self._reconfiguration.membership
        member, own_urls = membership.get(self._id), set(map(str, self._config.initial_advertise_peer_urls))
        if member is not None and own_urls.isdisjoint(member.peerURLs):  # after `member update`
            return f"it could not rejoin: set --address or --initial-advertise-peer-urls to match {member.peerURLs[0]}"
        return self._host.discard_obstacle() or rules.upgrade_obstacle(membership)

    def _hand_over(self, node: RawNode, now: float) -> None:
        if now < self._hand_over_at or node.lead_transferee != NO_MEMBER:
            return
        self._hand_over_at = now + HAND_OVER_S
        transferee = self._reconfiguration.best_transferee(node, node.progress.keys() - self._damaged - self._outvoted)
        if transferee is None:
            self._log_waiting("no other voter that is connected and intact can take over leadership")
        else:
            self._reconfiguration.transfer(node, transferee)

    def _log_waiting(self, reason: str) -> None:
        if reason != self._logged_reason:
            self._logged_reason = reason
            self._logger.warn("waiting for the repair of this member", reason=reason)

    # status

    @property
    def repair_status(self) -> str:
        reason = self._logged_reason or "no leader has responded yet"
        return f"its data is damaged ({self.damage}), so it only votes until its repair; {reason}"

    def status(self, node: RawNode | None) -> JoinStatus:
        config, membership = self._config, self._reconfiguration.membership
        status = JoinStatus(
            id=self._id,
            name=config.name,
            peer_urls=map(str, config.initial_advertise_peer_urls),
            listed_urls=self._settings.peer_urls,
            cluster_id=self._host.cluster_id,
        )
        if node is not None:
            state = membership.state()
            status.leader = node.lead
            status.members.extend(state.members)
            status.removed.extend(state.removed)
            status.still_needed.extend(sorted(set(state.removed).difference(self._reconfiguration.reported_removed)))
            unstarted = (member.ID for member in state.members if not membership.version_of(member.ID))
            status.unstarted.extend(member for member in unstarted if member not in state.join.joining)
            status.lacks_second_voter = self._lacks_second_voter(node)
        return status

    def _lacks_second_voter(self, node: RawNode) -> bool:
        """Whether this member is one of exactly two voters, without a leader. Any later membership change would have
        needed its acknowledgement, so it is enough that its own log has none."""
        voters = [member.ID for member in self._reconfiguration.membership.voters()]
        if node.lead != NO_MEMBER or len(voters) != 2 or self._id not in voters or node.has_ready():
            return False
        return all(entry[TYPE] == EntryType.NORMAL for entry in start.entries_from(self._storage.log, node.commit + 1))

    def metrics(self) -> MetricValues:
        membership = self._reconfiguration.membership
        departures = [departure for departure in membership.join.departures if departure.cause == Cause.DAMAGED]
        repairs = [[departure.peer_urls[0], "discarding"] for departure in departures]
        repairs += [[member.peerURLs[0], "joining"] for member in membership.joining()]
        return {
            "kvorum_join_changes_total": [[[label], self._counts[label]] for label, _, _ in _STEPS.values()],
            "kvorum_repairs_in_progress": [[labels, 1] for labels in repairs],
            "kvorum_repair_needed": int(bool(self.damage)),
            admission.METRIC: [] if self._store is None else [[[self._admission()], 1]],
        }
