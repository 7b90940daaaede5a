"""Decides whether a member may stop, and whether a release may replace another."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.interfaces import Release
from kvorum.server.status.facts import Facts
from kvorum.server.status.summary import Cluster

MIN_VOTERS: Final = 3


class Obstacle(NamedTuple):
    reason: str
    is_temporary: bool = False
    """Another member's restart can cause it, so it is worth waiting."""


def stop_obstacle(members: Sequence[Facts], membership_error: str, member_id: str, now_s: float) -> Obstacle | None:
    """The reason why the member cannot stop under the lock now, if there is one."""
    if not member_id:
        return Obstacle("it serves from another data directory than its settings name")
    if membership_error:
        return Obstacle(f"the members cannot be listed: {membership_error}", is_temporary=True)
    cluster = Cluster(members, now_s)
    summary = cluster.summary()
    member = next((member for member in members if member.id == member_id), None)
    if member is None:  # It was removed, so no quorum depends on it.
        return None
    if summary["state"] not in ("active", None):
        return Obstacle(f"the cluster's state is {summary['state']}, so it grants no lock")
    if summary["alarms"]:
        return Obstacle(f"a {summary['alarms'][0]['type']} alarm is active, so the cluster grants no lock")
    if summary["voters"] < MIN_VOTERS and not member.is_learner:
        return Obstacle(f"with fewer than {MIN_VOTERS} voters, the cluster is unavailable while one is stopped")
    may_stop, reason = cluster.can_stop(member)
    return None if may_stop else Obstacle(reason, is_temporary=True)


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
