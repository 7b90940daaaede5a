"""Rejects a start beside a running member of a release from which no rolling upgrade is supported.

A member that is down does not count, so a cluster of any release can restart all its members on this one.
"""

from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.runtime.exit import PermanentFailure
from kvorum.node.capabilities import release_of
from kvorum.node.membership import Membership
from kvorum.node.remote.remote_cluster import RemoteCluster, is_too_old, old_release_reason

TIMEOUT_S: Final = 2.0
"""For each peer that is queried."""


class OldPeer(PermanentFailure):
    """A running member has a release before the oldest supported one."""


def check_peer(remote: RemoteCluster | None, label: str) -> None:
    """Raises OldPeer if the member that has described `remote` is too old. `label` names it in the message."""
    if remote is not None and is_too_old(remote.release):
        raise OldPeer(f"{label} {old_release_reason(remote.release)}")


def check_stored_members(
    membership: Membership, member_id: int, cluster_id: int, fetch: Callable[[Sequence[str]], RemoteCluster | None]
) -> None:
    """Queries the peers that last ran an old release, which in a supported cluster are none. Raises OldPeer."""
    for member in membership.members():
        if member.ID == member_id or not _last_ran_old_release(membership.version_of(member.ID)):
            continue
        remote = fetch(member.peerURLs)
        if remote is not None and remote.cluster_id == cluster_id:
            check_peer(remote, f"member {member.ID:x} ({member.name})")


def _last_ran_old_release(published: str) -> bool:
    """The first release has published only its API version, and a member that has never started nothing."""
    release = release_of(published)
    return bool(published) if release is None else is_too_old(release.version)
