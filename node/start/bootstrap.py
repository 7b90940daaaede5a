"""Bootstrap: determines a member's identity and whether it forms a cluster or joins one (S31-S41, CL-3 to CL-7).

This is decided once. Later starts use the data directory and ignore the bootstrap flags (S40).
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvorum.base.net.resolver import Resolve
from kvorum.base.runtime.exit import PermanentFailure, StartFailed
from kvorum.base.telemetry.log import Level, Logger
from kvorum.node.cluster_settings import quota_flag
from kvorum.node.config import ClusterState, Config
from kvorum.node.disk_state import claim_identity, describe_loss, evaluate, read_state
from kvorum.node.identity import MemberIdentity
from kvorum.node.remote import old_peers
from kvorum.node.remote.remote_cluster import RemoteCluster
from kvorum.node.start import first_start
from kvorum.node.start.first_start import Members


class RemoteOptions(NamedTuple):
    """The timeout per queried peer, and the log level for a peer that does not respond."""

    timeout_s: float
    log_level: Level


BOOTSTRAP_OPTIONS: Final = RemoteOptions(1.0, Level.DEBUG)
"""For checking whether the cluster already exists; usually no peer is running yet."""

JOIN_OPTIONS: Final = RemoteOptions(10.0, Level.WARN)
"""For fetching the cluster to join; the first response suffices."""


class RemoteLookups(NamedTuple):
    fetch_cluster: Callable[[Sequence[str], RemoteOptions], RemoteCluster | None]
    """Queries these peer URLs in order (`remote_http.fetch_cluster`)."""
    resolve: Resolve
    discover: Callable[[], Members]
    """Finds the initial members through DNS SRV or the discovery service. Raises StartFailed."""


def load_or_create_identity(config: Config, lookups: RemoteLookups, log: Logger) -> MemberIdentity:
    """Reads the identity from the data directory, or derives it from the flags and stores it.

    The supervisor decides whether it may vote. Raises StartFailed, DataDirError and DirectoryChanged.
    """
    disk = read_state(config)
    if config.force_new_cluster and not disk.has_wal:
        log.warn("--force-new-cluster requires existing data, but this member has none")
    identity = disk.identity
    if identity is None:
        evaluate(config)  # data without an identity must fail before discovery registers this member
        identity = _create_identity(config, lookups, log)
        if identity.bootstrapped:
            _check_not_bootstrapped(identity, lookups, log)
        claim_identity(config, identity)
    elif identity.bootstrapped and not disk.has_wal:  # it stopped before creating its WAL, or the WAL was deleted
        _check_not_bootstrapped(identity, lookups, log)
    return identity


def check_members_to_join(config: Config, urls: Sequence[str], lookups: RemoteLookups) -> None:
    """With --join and without data, rejects an old cluster before it adds this member. Raises OldPeer."""
    if read_state(config).identity is None:
        old_peers.check_peer(lookups.fetch_cluster(urls, BOOTSTRAP_OPTIONS), "a member in --join")


def _create_identity(config: Config, lookups: RemoteLookups, log: Logger) -> MemberIdentity:
    name, token = config.name, config.initial_cluster_token
    is_new_cluster = config.initial_cluster_state is ClusterState.NEW
    cluster: Members = dict(config.initial_cluster)
    service_token = config.discovery.token if config.discovery else config.v2_discovery and config.v2_discovery.url
    if service_token:
        token = service_token
        cluster = lookups.discover() if is_new_cluster else {name: config.initial_advertise_peer_urls}
    elif config.discovery_srv:
        cluster = lookups.discover()
    if is_new_cluster:
        first_start.check_bootstrap_flags(name, cluster, config.initial_advertise_peer_urls, lookups.resolve)
        return first_start.bootstrap_identity(name, cluster, token)
    first_start.check_join_flags(name, cluster)
    peer_urls = sorted(str(url) for other in cluster if other != name for url in cluster[other])
    remote = lookups.fetch_cluster(peer_urls, JOIN_OPTIONS)
    if remote is None:
        raise StartFailed(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
        )
    old_peers.check_peer(remote, "a member of the cluster")
    identity = first_start.join_identity(name, cluster, token, config.max_learners, remote, lookups.resolve)
    if remote.incompatibility_reason:
        log.warn("the running cluster cannot be joined", reason=remote.incompatibility_reason)
        raise StartFailed("incompatible with current running cluster")
    local_member = remote.member(identity.member_id)
    if local_member is not None and local_member.client_urls:
        raise PermanentFailure(describe_loss(config, identity.member_id, "it has run before, but has lost its data"))
    if obstacle := remote.quota_use.join_obstacle(quota_flag(config)):
        raise StartFailed(f"this member cannot join the cluster: {obstacle}")
    return identity


def _check_not_bootstrapped(identity: MemberIdentity, lookups: RemoteLookups, log: Logger) -> None:
    peer_urls = sorted(
        url for member in identity.members if member.id != identity.member_id for url in member.peer_urls
    )
    remote = lookups.fetch_cluster(peer_urls, BOOTSTRAP_OPTIONS)
    if remote is None:
        return
    first_start.check_not_bootstrapped(identity, remote)
    if remote.cluster_id == identity.cluster_id:
        old_peers.check_peer(remote, "a member of the cluster")
    else:
        log.warn(
            "a peer belongs to another cluster; waiting for members of this one",
            local_cluster_id=f"{identity.cluster_id:x}",
            remote_cluster_id=f"{remote.cluster_id:x}",
        )
        for url in peer_urls:  # that peer cannot know whether this member has started before, but another one may
            if (remote := lookups.fetch_cluster([url], BOOTSTRAP_OPTIONS)) is not None:
                first_start.check_not_bootstrapped(identity, remote)
