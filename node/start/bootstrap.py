"""Bootstrap: determines a member's identity and whether it forms a cluster or joins one (S31-S41, CL-3 to CL-7).

This is decided once. Later starts use the data directory and ignore the bootstrap flags (S40).
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from kvorum.net.resolver import Resolve
from kvorum.node import datadir
from kvorum.node.config import ClusterState, Config
from kvorum.node.datadir import DataDirError
from kvorum.node.identity import MemberIdentity, read_identity, write_identity
from kvorum.node.start import first_start
from kvorum.node.start.first_start import Members
from kvorum.node.start.remote_cluster import RemoteCluster
from kvorum.runtime.exit import StartFailed
from kvorum.telemetry.log import Level, Logger


class RemoteOptions(NamedTuple):
    """The timeout per queried peer, and the log level for a peer that does not respond."""

    timeout_s: float
    silence: Level


FOUNDER: Final = RemoteOptions(1.0, Level.DEBUG)
"""For checking whether the cluster already exists; usually no peer is running yet."""

JOINER: Final = RemoteOptions(10.0, Level.WARN)
"""For fetching the cluster to join; the first response suffices."""


class RemoteLookups(NamedTuple):
    """The network lookups that bootstrap needs."""

    ask: Callable[[Sequence[str], RemoteOptions], RemoteCluster | None]
    """Queries these peer URLs in order (`remote_http.ask`)."""
    resolve: Resolve
    discover: Callable[[], Members]
    """Finds the initial members through DNS SRV or the discovery service. Raises StartFailed."""


def identify(config: Config, outside: RemoteLookups, log: Logger) -> MemberIdentity:
    """Reads the identity from the data directory, or derives it from the flags and stores it.

    Raises StartFailed and DataDirError.
    """
    has_log = datadir.holds_log(config.wal_path)
    if config.force_new_cluster and not has_log:
        log.warn("--force-new-cluster requires existing data, but this member has none")
    identity = read_identity(config.data_dir)
    if identity is None:
        if has_log or datadir.holds_database(config.db_path):
            raise DataDirError(
                f"data directory {config.data_dir} has no identity file but contains data ({config.wal_path}, "
                f"{config.db_path}): it belongs to another program or member, or is incomplete"
            )
        identity = _first_identity(config, outside, log)
        if identity.founder:
            _check_not_founded(identity, outside, log)
        write_identity(config.data_dir, identity)
    elif identity.founder and not has_log:  # it stopped before creating its WAL, or the WAL was deleted
        _check_not_founded(identity, outside, log)
    return identity


def _first_identity(config: Config, outside: RemoteLookups, log: Logger) -> MemberIdentity:
    name, token = config.name, config.initial_cluster_token
    founds = config.initial_cluster_state is ClusterState.NEW
    cluster: Members = dict(config.initial_cluster)
    service_token = config.discovery.token if config.discovery else config.v2_discovery and config.v2_discovery.url
    if service_token:
        token = service_token
        cluster = outside.discover() if founds else {name: config.initial_advertise_peer_urls}
    elif config.discovery_srv:
        cluster = outside.discover()
    if founds:
        first_start.check_founder(name, cluster, config.initial_advertise_peer_urls, outside.resolve)
        return first_start.founder(name, cluster, token)
    first_start.check_joiner(name, cluster)
    others = sorted(str(url) for other in cluster if other != name for url in cluster[other])
    remote = outside.ask(others, JOINER)
    if remote is None:
        raise StartFailed(
            "cannot fetch cluster info from peer urls: could not retrieve cluster information from the given URLs"
        )
    identity = first_start.joined(name, cluster, token, config.max_learners, remote, outside.resolve)
    if remote.incompatible:
        log.warn("the running cluster cannot be joined", reason=remote.incompatible)
        raise StartFailed("incompatible with current running cluster")
    own = remote.member(identity.member_id)
    if own is not None and own.client_urls:
        log.warn(
            "this member has run before but has lost its data; remove it from the cluster and add it again",
            member_id=f"{identity.member_id:x}",
        )
    return identity


def _check_not_founded(identity: MemberIdentity, outside: RemoteLookups, log: Logger) -> None:
    others = sorted(url for member in identity.members if member.id != identity.member_id for url in member.peer_urls)
    remote = outside.ask(others, FOUNDER)
    if remote is None:
        return
    first_start.check_not_founded(identity, remote)
    if remote.cluster_id != identity.cluster_id:
        log.warn(
            "a peer belongs to another cluster; waiting for members of this one",
            local_cluster_id=f"{identity.cluster_id:x}",
            remote_cluster_id=f"{remote.cluster_id:x}",
        )
        for url in others:  # that peer cannot know whether this member has started before, but another one may
            if (remote := outside.ask([url], FOUNDER)) is not None:
                first_start.check_not_founded(identity, remote)
