"""The leader's rules for --join: which membership change, if any, a member's request leads to. This module is pure.

A *newcomer* is a member without data, and its *predecessor* the member of the cluster that has its peer URL. These
rules retain nothing between requests. A member repeats its request, and each one advances by at most one change:

    lost data       the predecessor is removed -> the newcomer is added as a learner -> START
    damaged data    the member is removed -> DISCARD -> it returns as a newcomer

If the peer port does not prove membership, a newcomer needs root's *permission* for its peer URLs: a member that root
has added there and that has never started, or a removal with --may-rejoin. The leader removes such a member like any
predecessor, but with the cause PERMITTED. The permission then is that departure, which the newcomer's addition deletes.

The leader removes a member only at the request of that member, or of a newcomer at its address. It never removes a
voter for being down, because that member may return and be needed for a quorum. The one exception is a joining learner
that is down and blocks a repair: it has no vote, and it joins again by itself.
"""

import shlex
from collections.abc import Collection, Iterable, Mapping
from typing import Final, NamedTuple

from kvorum.base.durations import format_duration
from kvorum.base.protocol.admission import NEEDS_PERMISSION, Admission
from kvorum.node.capabilities import JOIN, required_by
from kvorum.node.cluster_settings import QuotaUse
from kvorum.node.links.requests import Op
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import Cause, MemberChange
from kvorum.pb.join_pb2 import JoinRequest, JoinResponse
from kvorum.pb.rpc_pb2 import Member

MAX_MEMBERS: Final = 64
"""The leader adds no newcomer beyond this, since any machine that reaches the peer port can request it."""

_SUSPECT: Final = "a CORRUPT alarm is active, and the leader's data may be at fault; find its cause and disarm it"


class Change(NamedTuple):
    op: Op
    change: MemberChange


Decision = JoinResponse | Change


class LeaderView(NamedTuple):
    """The cluster as its leader sees it, while no membership change is in flight."""

    membership: Membership
    connected: Collection[int]
    """The leader, and the members to which it has a connection."""
    healthy: Collection[int]
    """Those of them whose connection has lasted for some seconds."""
    recently_seen: Collection[int]
    """The members that were connected, added or removed within the last seconds, or have sent a request."""
    matches: Mapping[int, int]
    last_change_index: int
    max_learners: int
    unix_s: int
    repair_interval_s: float
    obstacle: str
    """The reason why this leader must not admit members, or empty."""
    is_suspect: bool = False
    """A CORRUPT alarm leaves it open whether the leader's data is intact, so no new member may copy it."""
    quota_use: QuotaUse = QuotaUse()
    admission: Admission = Admission.AUTOMATIC


def wait(reason: str) -> JoinResponse:
    return JoinResponse(result=JoinResponse.WAIT, reason=reason)


def admit(request: JoinRequest, reached_urls: Collection[str], view: LeaderView) -> Decision:
    """Decides on a newcomer. `reached_urls` are those of its peer URLs at which the leader has just reached it."""
    membership = view.membership
    if membership.is_removed(request.id) or membership.version_of(request.id):
        return JoinResponse(result=JoinResponse.NEW_ID)
    if view.obstacle:
        return wait(view.obstacle)
    if not reached_urls:
        return wait(f"the leader cannot reach this member at {', '.join(request.peer_urls)}")
    if (added := membership.get(request.id)) is not None:
        if set(reached_urls).isdisjoint(added.peerURLs):  # the ID was added for another machine
            return JoinResponse(result=JoinResponse.NEW_ID)
        return JoinResponse(result=JoinResponse.START, members=membership.members())
    if missing := required_by(membership.store_format) - set(request.capabilities):
        return wait(f"the cluster requires capabilities that this release lacks: {', '.join(sorted(missing))}")
    predecessors = _members_at(request.peer_urls, membership)
    for member in membership.members():
        if member.name == request.name and member not in predecessors:
            return wait(f"{_describe(member)} has this name at another address; remove it, or choose another name")
    if len(predecessors) > 1:
        return wait(f"its peer URLs belong to several members: {', '.join(map(_describe, predecessors))}")
    if reason := upgrade_obstacle(membership, ignored=[member.ID for member in predecessors]):
        return wait(reason)
    if reason := _quota_obstacle(request, view):
        return wait(reason)
    if predecessors and _may_be_running(predecessors[0], reached_urls, view):
        return wait(f"{_describe(predecessors[0])} has this member's peer URL, and may still be running")
    if view.admission in NEEDS_PERMISSION and not _is_permitted(request, membership):
        return wait(_permission_hint(request, view))
    return _replace(predecessors[0], view) if predecessors else _add(request, view)


def _quota_obstacle(request: JoinRequest, view: LeaderView) -> str:
    """Checks the newcomer's quota. A member that has discarded damaged data returns with the quota that it had."""
    urls = set(request.peer_urls)
    departures = [departure for departure in view.membership.join.departures if urls.intersection(departure.peer_urls)]
    if not request.HasField("quota_flag") or any(departure.cause == Cause.DAMAGED for departure in departures):
        return ""
    return view.quota_use.join_obstacle(request.quota_flag)


def _may_be_running(predecessor: Member, reached_urls: Collection[str], view: LeaderView) -> bool:
    return predecessor.ID in view.connected or set(reached_urls).isdisjoint(predecessor.peerURLs)


def _is_permitted(request: JoinRequest, membership: Membership) -> bool:
    """Whether one permission covers all of the newcomer's peer URLs, so that none leads the log elsewhere."""
    join = membership.join
    unstarted = [member for member in membership.members() if not membership.version_of(member.ID)]
    permitted = [member.peerURLs for member in unstarted if member.ID not in join.joining]
    permitted += [left.peer_urls for left in join.departures if left.cause in (Cause.PERMITTED, Cause.RELEASED)]
    return any(set(request.peer_urls).issubset(urls) for urls in permitted)


def _permission_hint(request: JoinRequest, view: LeaderView) -> str:
    cause = NEEDS_PERMISSION[view.admission]
    return f"{cause}, so a join needs root's permission: at a running member, {_add_steps(request, view)}"


def _replace(predecessor: Member, view: LeaderView) -> Decision:
    if reason := _quorum_obstacle(predecessor, view):
        return wait(reason)
    cause = Cause.PERMITTED if view.admission in NEEDS_PERMISSION else Cause.REPLACED
    return Change(Op.MEMBER_REMOVE, MemberChange(ID=predecessor.ID, cause=cause))


def _add(request: JoinRequest, view: LeaderView) -> Decision:
    membership = view.membership
    urls = set(request.peer_urls)
    causes = {departure.cause for departure in membership.join.departures if not urls.isdisjoint(departure.peer_urls)}
    if Cause.BARRED in causes:
        return wait(f"an operator has removed the member at this address; {readmit_hint(request, view)}")
    if view.is_suspect:
        return wait(_SUSPECT)
    members = membership.members()
    if len(members) >= MAX_MEMBERS:
        return wait(f"the cluster has {len(members)} members, which is the limit")
    # A learner that is down does not count. A repair is exempt: an operator's learner would block it for good.
    is_repair = not causes.isdisjoint((Cause.DAMAGED, Cause.REPLACED, Cause.PERMITTED))
    learners = [member for member in members if member.isLearner and member.ID in view.recently_seen]
    if len(learners) >= max(view.max_learners, 1) and not is_repair:
        return wait(f"--max-learners allows no further learner beside {', '.join(map(_describe, learners))}")
    change = MemberChange(ID=request.id, peerURLs=request.peer_urls, isLearner=True, cause=Cause.JOINED)
    return Change(Op.MEMBER_ADD, change)


def identity_obstacle(member: Member, reached_urls: Collection[str], connected: Collection[int]) -> str:
    """Checks a waiting member that reports damage as `member`. It may be a copy of that member's disk."""
    if member.ID in connected:
        return f"{_describe(member)} is still connected to the leader"
    if set(reached_urls).isdisjoint(member.peerURLs):
        return f"the leader cannot reach this member at {', '.join(member.peerURLs)}; check --address"
    return ""


def allow_discard(request: JoinRequest, view: LeaderView) -> Decision:
    """Decides on a member that has data, and that has found damage in it or has been removed."""
    membership = view.membership
    member = membership.get(request.id)
    if member is None:
        return _after_removal(request, view)
    if not request.damage:
        return wait("the leader has not applied this member's removal yet")
    reason = (
        view.obstacle
        or (_SUSPECT if view.is_suspect else "")
        or upgrade_obstacle(membership)
        or _manual_repair_hint(member, view)
        or _rate_obstacle(request.id, view)
        or _quorum_obstacle(member, view)
    )
    if reason:
        return wait(reason)
    for learner in membership.joining():
        if learner.ID != request.id:
            assert learner.ID not in view.recently_seen, "a running learner would be removed"
            return Change(Op.MEMBER_REMOVE, MemberChange(ID=learner.ID, cause=Cause.ABANDONED))
    return Change(Op.MEMBER_REMOVE, MemberChange(ID=request.id, cause=Cause.DAMAGED, unix_s=view.unix_s))


def _manual_repair_hint(member: Member, view: LeaderView) -> str:
    """A member is not removed for damage while it could not rejoin by itself."""
    if view.admission not in NEEDS_PERMISSION:
        return ""
    request = JoinRequest(name=member.name, peer_urls=member.peerURLs)
    return _quorum_obstacle(member, view) or _permission_hint(request, view)


def _after_removal(request: JoinRequest, view: LeaderView) -> JoinResponse:
    departures = view.membership.join.departures
    cause = next((departure.cause for departure in departures if departure.id == request.id), Cause.NO_CAUSE)
    urls = set(request.peer_urls)
    if any(other.cause == Cause.BARRED and not urls.isdisjoint(other.peer_urls) for other in departures):
        cause = Cause.BARRED  # also if its successor was removed, since an empty data directory would not help then
    if cause == Cause.BARRED:
        return wait(f"an operator has removed this member; {readmit_hint(request, view)}")
    if cause not in (Cause.DAMAGED, Cause.RELEASED, Cause.ABANDONED):
        return wait(
            "this member was removed, and its data may have writes that the cluster lacks; "
            f"{readmit_hint(request, view)}, or empty its data directory"
        )
    if cause == Cause.RELEASED and request.has_served:
        return wait("an operator has removed this member; it rejoins at its next start")
    if not is_removal_replicated(view):
        return wait("too few of the other members have stored this member's removal")
    return JoinResponse(result=JoinResponse.DISCARD)


def is_removal_replicated(view: LeaderView) -> bool:
    """Whether the remaining voters that have the log up to the removal were a quorum before it, too.

    A running member may acknowledge its own removal. That acknowledgement must not count once its data is discarded.
    """
    voters = [member.ID for member in view.membership.voters()]
    holders = sum(view.matches.get(voter, 0) >= view.last_change_index for voter in voters)
    return holders >= min(len(voters), _quorum(len(voters) + 1))


def upgrade_obstacle(membership: Membership, ignored: Collection[int] = ()) -> str:
    """Names the members that could not record a change's cause; empty if there are none."""
    lacking = [member for member in membership.lacking(JOIN) if member.ID not in ignored]
    return f"--join requires an upgrade of {', '.join(map(_describe, lacking))}" if lacking else ""


def _rate_obstacle(member_id: int, view: LeaderView) -> str:
    """A bug that looks like damage would otherwise make every member discard its data in turn."""
    membership = view.membership
    for departure in membership.join.departures:
        if departure.cause == Cause.DAMAGED and departure.id in view.recently_seen:
            return f"the repair of the member at {', '.join(departure.peer_urls)} is still in progress"
    for learner in membership.joining():
        if learner.ID != member_id and learner.ID in view.recently_seen:
            return f"{_describe(learner)} is still joining"
    # The absolute value keeps a leader whose clock was years ahead from blocking all later repairs.
    last_s = membership.join.last_damage_unix_s
    if last_s and abs(view.unix_s - last_s) < view.repair_interval_s:
        interval = format_duration(round(view.repair_interval_s * 1e9))
        return (
            f"another member was repaired within --repair-interval ({interval}); "
            "to repair this one now, stop it and move its data directory and any --wal-dir away"
        )
    return ""


def _quorum_obstacle(member: Member, view: LeaderView) -> str:
    """A voter is removed only if the others can commit that without its vote."""
    voters = [voter.ID for voter in view.membership.voters()]
    others = sum(voter != member.ID and voter in view.healthy for voter in voters)
    if member.isLearner or others >= _quorum(len(voters)):
        return ""
    if len(voters) < 3:
        return "a repair needs at least three voters; recover from quorum loss, or restore a backup"
    return f"a repair needs {_quorum(len(voters))} other voters that are healthy, and there are {others}"


def readmit_hint(request: JoinRequest, view: LeaderView) -> str:
    """The advice for a member that was removed."""
    if view.obstacle:
        return view.obstacle
    successors = _members_at(request.peer_urls, view.membership)
    replaced = "".join(f"{_describe(member)} has replaced it, so this may be an old volume; " for member in successors)
    return f"{replaced}to let it rejoin, {_add_steps(request, view)}"


def _members_at(peer_urls: Iterable[str], membership: Membership) -> list[Member]:
    urls = set(peer_urls)
    return [member for member in membership.members() if not urls.isdisjoint(member.peerURLs)]


def _add_steps(request: JoinRequest, view: LeaderView) -> str:
    """The commands that succeed in this state: `member add` needs a free peer URL, and a quorum of the new size."""
    owners = _members_at(request.peer_urls, view.membership)
    voters = [voter for voter in view.membership.voters() if voter not in owners]
    down = [voter for voter in voters if voter.ID not in view.connected]
    steps = []
    if down and len(voters) - len(down) < _quorum(len(voters) + 1):
        steps.append(f"start or remove {', '.join(map(_describe, down))}")
    steps += [f"run `kvorumctl member remove {member.ID:x}`" for member in owners]
    arguments = shlex.join((request.name, f"--peer-urls={','.join(request.peer_urls)}"))
    steps.append(f"run `kvorumctl member add {arguments}`")
    return ", then ".join(steps)


def update_hint(member_id: int, peer_urls: Iterable[str]) -> str:
    return f"run `kvorumctl member update {member_id:x} {shlex.quote('--peer-urls=' + ','.join(peer_urls))}`"


def _describe(member: Member) -> str:
    return f"member {member.ID:x} ({member.name or ', '.join(member.peerURLs)})"


def _quorum(voters: int) -> int:
    return voters // 2 + 1
