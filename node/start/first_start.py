"""Validates the bootstrap flags at a member's first start and derives its identity (S31-S39).

Errors are StartFailed, with etcd's messages.
"""

from collections.abc import Mapping, Sequence

from kvorum.base.net.resolver import Resolve
from kvorum.base.net.urls import Url, parse_urls, quote
from kvorum.base.runtime.exit import PermanentFailure, StartFailed
from kvorum.node.identity import InitialMember, MemberIdentity
from kvorum.node.initial_cluster import format_initial_cluster
from kvorum.node.peer_urls import describe_url_mismatch
from kvorum.node.remote.remote_cluster import RemoteCluster, RemoteMember
from kvorum.node.start import ids

Members = Mapping[str, Sequence[Url]]
"""Parsed --initial-cluster: peer URLs by name."""


class ClusterFull(PermanentFailure):
    """The discovery service lists a complete cluster without this member."""

    def __init__(self) -> None:
        super().__init__("discovery: cluster is full")


def check_bootstrap_flags(name: str, cluster: Members, advertised: Sequence[Url], resolve: Resolve) -> None:
    """Checks that the flags of a bootstrapping member are consistent (S31-S33, CL-5)."""
    _check_listed(name, cluster)
    listed_urls = cluster[name]
    reason = describe_url_mismatch(advertised, listed_urls, resolve)
    if reason:
        _raise_url_mismatch(name, listed_urls, advertised, reason)
    _check_distinct(cluster)


def check_join_flags(name: str, cluster: Members) -> None:
    """Checks the flags of a joining member. `join_identity` compares its URLs with the cluster's."""
    _check_listed(name, cluster)
    _check_distinct(cluster)


def _check_listed(name: str, cluster: Members) -> None:
    if name not in cluster:
        raise PermanentFailure(f"couldn't find local name {quote(name)} in the initial cluster configuration")


def _check_distinct(cluster: Members) -> None:
    all_urls = [url for urls in cluster.values() for url in urls]
    if len(set(all_urls)) != len(all_urls):
        raise PermanentFailure(f"initial cluster {format_initial_cluster(cluster)} has duplicate url")


def _raise_url_mismatch(name: str, listed_urls: Sequence[Url], advertised: Sequence[Url], reason: str) -> None:
    failure = StartFailed if reason.startswith("failed to resolve") else PermanentFailure  # DNS may recover
    unadvertised = [f"{name}={url}" for url in listed_urls if url not in advertised]
    if unadvertised:
        listed = ",".join(map(str, advertised))
        raise failure(
            f"--initial-cluster has {','.join(unadvertised)} but missing from "
            f"--initial-advertise-peer-urls={listed} ({reason})"
        )
    unlisted = ",".join(str(url) for url in advertised if url not in listed_urls)
    expected = format_initial_cluster({name: advertised})
    raise failure(f"--initial-advertise-peer-urls has {unlisted} but missing from --initial-cluster={expected}")


def bootstrap_identity(name: str, cluster: Members, cluster_token: str) -> MemberIdentity:
    members = {
        member: InitialMember(ids.member_id(urls, cluster_token), member, tuple(sorted(str(url) for url in urls)))
        for member, urls in cluster.items()
    }
    sorted_members = tuple(sorted(members.values()))
    return MemberIdentity(
        members[name].id, ids.cluster_id(member.id for member in sorted_members), True, sorted_members
    )


def check_not_bootstrapped(identity: MemberIdentity, remote: RemoteCluster) -> None:
    """Rejects a bootstrap if the cluster has seen this member start before (S39, CL-18).

    A member that has lost its data has also lost its votes and acknowledged entries, so it must be removed and
    re-added.
    """
    local_member = remote.member(identity.member_id)
    if local_member is not None and local_member.client_urls:
        raise PermanentFailure(f"member {identity.member_id:x} has already been bootstrapped")


def join_identity(
    name: str, cluster: Members, cluster_token: str, max_learners: int, remote: RemoteCluster, resolve: Resolve
) -> MemberIdentity:
    """The identity of `name` in the running cluster `remote`, which must match --initial-cluster (S38, RR-3).

    Members are matched by URL, because the names in the flag are only local labels.
    """
    error_prefix = f"error validating peerURLs {remote}"
    if len(cluster) != len(remote.members):
        raise StartFailed(f"{error_prefix}: member count is unequal")
    flag_members = sorted(cluster.items(), key=lambda item: ids.member_id(item[1], cluster_token))
    own_id = None
    for member in remote.members:
        match, reason = _match_member(member, flag_members, resolve)
        if match is None:
            urls = " ".join(member.peer_urls)
            raise StartFailed(
                f"{error_prefix}: PeerURLs: no match found for existing member ({member.id:x}, [{urls}]), "
                f"last resolver error ({reason})"
            )
        if match == name:
            own_id = member.id
    if own_id is None:  # two members share an address, and the other one matched
        raise StartFailed(f"{error_prefix}: PeerURLs: no existing member found for local name {quote(name)}")
    if sum(member.is_learner for member in remote.members) > max_learners:
        raise StartFailed("membership: too many learner members in cluster")
    members = tuple(InitialMember(member.id, member.name, member.peer_urls) for member in remote.members)
    return MemberIdentity(own_id, remote.cluster_id, False, members)


def _match_member(
    member: RemoteMember, flag_members: Sequence[tuple[str, Sequence[Url]]], resolve: Resolve
) -> tuple[str | None, str]:
    """The member's name in --initial-cluster, or else the last mismatch."""
    urls = parse_urls(",".join(member.peer_urls))
    for name, flag_urls in flag_members:
        if urls == tuple(flag_urls):
            return name, ""
    reason = ""
    for name, flag_urls in flag_members:
        reason = describe_url_mismatch(urls, flag_urls, resolve)
        if not reason:
            return name, ""
    return None, reason
