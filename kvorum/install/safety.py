"""Decides whether a member may stop, and whether a release may replace another."""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.interfaces import Release
from kvorum.node.remote.remote_cluster import is_too_old, old_release_reason
from kvorum.server.status.facts import Facts
from kvorum.server.status.summary import Cluster

MIN_VOTERS: Final = 3


class Cause(Enum):
    QUORUM = auto()
    """The other members are not a healthy quorum."""
    UNKNOWN_MEMBERS = auto()
    NO_LOCK = auto()
    """The cluster grants no lock, or is unavailable without any one member."""
    OTHER_DATA = auto()
    OLD_PEER = auto()
    """Another member runs a release beside which this one would not start."""


class Obstacle(NamedTuple):
    reason: str
    cause: Cause

    @property
    def is_temporary(self) -> bool:
        """Whether another member's restart can cause it, so that it is worth waiting."""
        return self.cause in (Cause.QUORUM, Cause.UNKNOWN_MEMBERS)


def stop_obstacle(
    members: Sequence[Facts], membership_error: str, member_id: str, now_s: float, *, needs_quorum: bool = True
) -> Obstacle | None:
    """Returns the reason why the member cannot stop under the lock now, if there is one.

    A risk to the quorum comes before the lack of a lock, which the operator is advised to override.
    """
    if not member_id:
        return Obstacle("it serves from another data directory than its settings name", Cause.OTHER_DATA)
    if membership_error:
        return Obstacle(f"the members cannot be listed: {membership_error}", Cause.UNKNOWN_MEMBERS)
    cluster = Cluster(members, now_s)
    summary = cluster.summary()
    member = next((member for member in members if member.id == member_id), None)
    if member is None:  # It was removed, so no quorum depends on it.
        return None
    if old := next((other for other in members if other is not member and is_too_old(other.release)), None):
        return Obstacle(f"{old.label} {old_release_reason(old.release)}", Cause.OLD_PEER)
    if summary["voters"] < MIN_VOTERS and not member.is_learner:
        reason = f"with fewer than {MIN_VOTERS} voters, the cluster is unavailable while one is stopped"
        return Obstacle(reason, Cause.NO_LOCK)
    may_stop, reason = cluster.can_stop(member)
    # This alarm makes members count as unhealthy, but it has stopped all writes already.
    is_corrupt = any(alarm["type"] == "CORRUPT" for alarm in summary["alarms"])
    if needs_quorum and not (may_stop or is_corrupt):
        return Obstacle(reason, Cause.QUORUM)
    if summary["state"] not in ("active", None):
        return Obstacle(f"the cluster's state is {summary['state']}, so it grants no lock", Cause.NO_LOCK)
    if summary["alarms"]:
        reason = f"a {summary['alarms'][0]['type']} alarm is active, so the cluster grants no lock"
        return Obstacle(reason, Cause.NO_LOCK)
    return None


def advice(cause: Cause, good_release: str) -> str:
    """Returns the operator's next step. It names no override for a member that the quorum needs."""
    match cause:
        case Cause.QUORUM:
            text = "Repair the other members first: see `kvorumctl cluster status`."
            return f"{text} {go_back_advice(good_release)}".rstrip()
        case Cause.UNKNOWN_MEMBERS:
            return "If the cluster needs credentials, set kvorumctl's variables, such as KVORUMCTL_CERT."
        case Cause.OLD_PEER:
            return 'See "Releases before 0.31.0" in the manual\'s page on upgrading.'
        case Cause.NO_LOCK | Cause.OTHER_DATA:
            return "To go ahead without the lock, add --skip-lock, on one member at a time."


def go_back_advice(good_release: str) -> str:
    if not good_release:
        return ""
    return f"If the new release is at fault, go back with `{good_release}/bin/kvorum upgrade` on every machine."


def check_features(release: Release, last: Mapping[str, bool], in_use: frozenset[str] | None, *, unused: bool) -> None:
    """`last` are the features of the last release here. The operator may declare those `unused` that are unknown."""
    if lacking := sorted((in_use or frozenset()).difference(release.features)):
        raise CommandFailed(
            f"the cluster uses features that release {release.version} lacks: {', '.join(lacking)}",
            hint="To return to that release, restore a snapshot with its kvorumutl.",
        )
    unknown = [name for name, is_reported in last.items() if in_use is None or not is_reported]
    if (lacking := sorted(set(unknown).difference(release.features))) and not unused:
        raise CommandFailed(
            f"release {release.version} lacks features that may be in use: {', '.join(lacking)}",
            hint="If the newer release's changelog shows that you have not used them, add --features-unused.",
        )
