"""Validates the bootstrap flags at a member's first start and derives its identity (S31-S39).

Errors are StartFailed, with etcd's messages.
"""

from collections.abc import Mapping, Sequence

from kvorum.net.resolver import Resolve
from kvorum.node.identity import FirstMember, MemberIdentity
from kvorum.node.initial_cluster import cluster_text
from kvorum.node.peer_urls import difference
from kvorum.node.start import ids
from kvorum.node.start.remote_cluster import RemoteCluster, RemoteMember
from kvorum.runtime.exit import StartFailed
from kvorum.urls import Url, parse_urls, quote

Members = Mapping[str, Sequence[Url]]
"""Parsed --initial-cluster: peer URLs by name."""


class ClusterFull(StartFailed):
    """The discovery service lists a complete cluster without this member."""

    def __init__(self) -> None:
        super().__init__("discovery: cluster is full")


def check_founder(name: str, cluster: Members, advertised: Sequence[Url], resolve: Resolve) -> None:
    """Checks that the flags of a bootstrapping member are consistent (S31-S33, CL-5)."""
    _check_listed(name, cluster)
    own = cluster[name]
    why = difference(advertised, own, resolve)
    if why:
        _refuse_advertised(name, own, advertised, why)
    _check_distinct(cluster)


def check_joiner(name: str, cluster: Members) -> None:
    """Checks the flags of a joining member. `joined` compares its URLs with the cluster's."""
    _check_listed(name, cluster)
    _check_distinct(cluster)


def _check_listed(name: str, cluster: Members) -> None:
    if name not in cluster:
        raise StartFailed(f"couldn't find local name {quote(name)} in the initial cluster configuration")


def _check_distinct(cluster: Members) -> None:
    every = [url for urls in cluster.values() for url in urls]
    if len(set(every)) != len(every):
        raise StartFailed(f"initial cluster {cluster_text(cluster)} has duplicate url")


def _refuse_advertised(name: str, own: Sequence[Url], advertised: Sequence[Url], why: str) -> None:
    unadvertised = [f"{name}={url}" for url in own if url not in advertised]
    if unadvertised:
        listed = ",".join(map(str, advertised))
        raise StartFailed(
            f"--initial-cluster has {','.join(unadvertised)} but missing from "
            f"--initial-advertise-peer-urls={listed} ({why})"
        )
    unlisted = ",".join(str(url) for url in advertised if url not in own)
    told = cluster_text({name: advertised})
    raise StartFailed(f"--initial-advertise-peer-urls has {unlisted} but missing from --initial-cluster={told}")


def founder(name: str, cluster: Members, cluster_token: str) -> MemberIdentity:
    """The identity of member `name` in a new cluster."""
    members = {
        member: FirstMember(ids.member_id(urls, cluster_token), member, tuple(sorted(str(url) for url in urls)))
        for member, urls in cluster.items()
    }
    in_order = tuple(sorted(members.values()))
    return MemberIdentity(members[name].id, ids.cluster_id(member.id for member in in_order), True, in_order)


def check_not_founded(identity: MemberIdentity, remote: RemoteCluster) -> None:
    """Rejects a bootstrap if the cluster has seen this member start before (S39, CL-18).

    A member that has lost its data has also lost its votes and acknowledged entries, so it must be removed and
    re-added.
    """
    own = remote.member(identity.member_id)
    if own is not None and own.client_urls:
        raise StartFailed(f"member {identity.member_id:x} has already been bootstrapped")


def joined(
    name: str, cluster: Members, cluster_token: str, max_learners: int, remote: RemoteCluster, resolve: Resolve
) -> MemberIdentity:
    """The identity of `name` in the running cluster `remote`, which must match --initial-cluster (S38, RR-3).

    Members are matched by URL, because the names in the flag are only local labels.
    """
    shown = f"error validating peerURLs {remote}"
    if len(cluster) != len(remote.members):
        raise StartFailed(f"{shown}: member count is unequal")
    told = sorted(cluster.items(), key=lambda item: ids.member_id(item[1], cluster_token))
    own_id = None
    for member in remote.members:
        match, why = _find(member, told, resolve)
        if match is None:
            urls = " ".join(member.peer_urls)
            raise StartFailed(
                f"{shown}: PeerURLs: no match found for existing member ({member.id:x}, [{urls}]), "
                f"last resolver error ({why})"
            )
        if match == name:
            own_id = member.id
    if own_id is None:  # two members share an address, and the other one matched
        raise StartFailed(f"{shown}: PeerURLs: no existing member found for local name {quote(name)}")
    if sum(member.is_learner for member in remote.members) > max_learners:
        raise StartFailed("membership: too many learner members in cluster")
    members = tuple(FirstMember(member.id, member.name, member.peer_urls) for member in remote.members)
    return MemberIdentity(own_id, remote.cluster_id, False, members)


def _find(member: RemoteMember, told: Sequence[tuple[str, Sequence[Url]]], resolve: Resolve) -> tuple[str | None, str]:
    """The member's name in --initial-cluster, or else the last mismatch."""
    urls = parse_urls(",".join(member.peer_urls))
    for name, told_urls in told:
        if urls == tuple(told_urls):
            return name, ""
    why = ""
    for name, told_urls in told:
        why = difference(urls, told_urls, resolve)
        if not why:
            return name, ""
    return None, why
