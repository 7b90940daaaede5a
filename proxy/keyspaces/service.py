"""Assembles a worker's cluster connections, keyspace routes and call dispatch, and passes changes between them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from kvorum import errors
from kvorum.base.protocol.released_names import FULL_LIST, MAX_RELEASED
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.upstream import Upstream
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.pb.operator_pb2 import Settings
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.keyspaces.catalog import CatalogTenants
from kvorum.proxy.keyspaces.cluster import POLL_S, Cluster, PollState
from kvorum.proxy.keyspaces.connections import Connections
from kvorum.proxy.keyspaces.dispatch import Dispatcher
from kvorum.proxy.keyspaces.routes import Routes
from kvorum.proxy.operator.login import Operator
from kvorum.proxy.operator.member_list import MemberList
from kvorum.proxy.operator.own_calls import Spawn
from kvorum.proxy.operator.siblings import routing_digest
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.namespaces_file import NamespacesFile
from kvorum.proxy.tenants.tenants import Tenants

LOGGED_NAMES: Final = 20


class KeyspaceService:
    """One worker's clusters and keyspaces. It has only those of `operator` unless a tenant may have a keyspace."""

    def __init__(
        self,
        config: ProxyConfig,
        worker_index: int,
        run_dir: str | None,
        operator: Operator,
        leasing: LeasingTransport | None,
        callers: Callers,
        tenants: Tenants,
        pools: Pools,
        spawn: Spawn,
        logger: Logger,
        member_list: MemberList | None,
    ) -> None:
        self._config = config
        self._is_first_worker = worker_index == 0
        self._callers = callers
        self._tenants = tenants
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._owners: dict[str, str] = {}
        """The tenant of each keyspace in the namespaces file."""
        self._missing_check: asyncio.TimerHandle | None = None
        self._routing = b""
        self._lists_clusters = False
        self._clusters: list[Cluster] = []
        self._released_digests: list[int] = []
        self._logged_removed: set[str] = set()
        self._has_logged_full_list = False
        self.connections = Connections(
            config,
            operator,
            pools.memory.output,
            spawn,
            logger,
            on_connected=self._on_connected,
            on_polled=self._on_polled,
            on_revoked=self._on_revoked,
            on_first_poll_end=lambda: self.routes.update(),
            on_endpoint_change=lambda cluster: self.routes.move_watches(cluster),
        )
        self.catalog = CatalogTenants(
            tenants,
            self.connections.clusters,
            logger,
            is_first_worker=self._is_first_worker,
            on_removed=self._on_deleted,
        )
        self.routes: Routes = Routes(
            config, worker_index, run_dir, self.connections, leasing, callers, tenants, pools, logger, member_list
        )
        self.dispatcher = Dispatcher(config, self.connections, self.routes, callers, tenants, logger)

    @property
    def is_used(self) -> bool:
        """Whether a tenant may have a keyspace."""
        return self.dispatcher.has_keyspace_tenants

    @property
    def is_serving(self) -> bool:
        """Whether some cluster is ready, and has responded to its last poll."""
        return any(item.poll_state is PollState.SUCCEEDED and item.prober.is_ready for item in self.connections.all)

    @property
    def probers(self) -> list[HealthProber]:
        """The clusters' probers, beginning with that of the default keyspace."""
        return [cluster.prober for cluster in self.connections.all]

    @property
    def upstreams(self) -> list[Upstream]:
        return [cluster.upstream for cluster in self.connections.all]

    @property
    def routing(self) -> bytes:
        """See `ServerProcess.routing`. Without listed clusters, it reports only to that of its default keyspace."""
        return self._routing + (self.connections.home.id.to_bytes(8) if self._lists_clusters else b"")

    def apply(self, file: NamespacesFile) -> None:
        """Applies a new configuration. It drops each keyspace whose tenant has changed."""
        config = self._config
        self._routing = routing_digest(config, file)
        self._lists_clusters = bool(file.clusters)
        previous_owners = self._owners
        self._owners = {item.keyspace: item.name for item in file.tenants if item.keyspace}
        for name in list(self.routes.keyspaces):
            if self._owners.get(name) != previous_owners.get(name):
                self.routes.drop(name)
        self.dispatcher.has_keyspace_tenants = bool(self._owners) or config.serve_keyspaces
        serves_default = config.has_credentials or self._tenants.has_prefix_tenants
        reads_revocations = self.is_used and serves_default and config.requires_client_cert
        self.connections.apply(file, reads_catalogs=self.is_used, reads_home_revocations=reads_revocations)
        if self._missing_check is not None:
            self._missing_check.cancel()
        if self._is_first_worker:
            self._warn_missing_keyspaces(self._loop.time())

    def _on_connected(self) -> None:
        self._keep_names_of_removed_clusters()
        self._on_revoked()
        self.catalog.on_clusters_changed()
        self._on_polled(None)

    def _keep_names_of_removed_clusters(self) -> None:
        previous, self._clusters = self._clusters, list(self.connections.clusters.values())
        for cluster in previous:
            if cluster not in self._clusters:
                names = set(cluster.released.entries)
                if self._tenants.serves_catalog:
                    copies = (copy for copies in cluster.copies.values() for copy in copies)
                    names.update(name for copy in copies for name in Settings.FromString(copy.settings).common_names)
                self._tenants.released.on_cluster_removed(cluster.id, names)

    def _update_released(self) -> bool:
        """Passes the clusters' released names to the tenants. Returns whether they have changed."""
        lists = [cluster.released for cluster in self.connections.all]
        self._tenants.released.set_lists([released.entries for released in lists])
        is_full = any(len(released.entries) >= MAX_RELEASED for released in lists)
        if is_full and self._is_first_worker and not self._has_logged_full_list:
            self._logger.warn(FULL_LIST)
        self._has_logged_full_list = is_full
        previous, self._released_digests = self._released_digests, [one.digest for one in lists if one.digest]
        return previous != self._released_digests

    def _settle_removed_names(self) -> None:
        """Forgets the names of the removed clusters that are back. Once all clusters are read, it logs the others."""
        released, clusters = self._tenants.released, self.connections.clusters.values()
        if released.on_cluster_read({cluster.id for cluster in clusters if cluster.has_been_read}):
            self._callers.invalidate()
        if self._is_first_worker and all(cluster.has_been_read or cluster.has_no_catalog for cluster in clusters):
            if names := sorted(released.removed - self._logged_removed):
                self._logger.info("denying removed names", count=len(names), names=names[:LOGGED_NAMES])
            self._logged_removed = released.removed

    def _on_revoked(self) -> None:
        has_released_changed = self._update_released()
        revoked = frozenset[bytes]().union(*(cluster.revoked for cluster in self.connections.all))
        revoked_names = self.connections.home.revoked_names
        if has_released_changed or revoked != self._callers.revoked or revoked_names != self._tenants.revoked_names:
            self._callers.revoked = revoked
            self._tenants.revoked_names = revoked_names
            self._callers.invalidate()

    def _on_deleted(self, name: str) -> None:
        if name in self.routes.keyspaces and name not in self._owners:
            self.routes.drop(name)
        self.routes.update([name])

    def _on_polled(self, names: Collection[str] | None) -> None:
        """Updates the tenants and then the routes, so that no client reaches a copy whose entry does not admit it."""
        connections = self.connections
        self.catalog.update(names or ())
        is_settled = connections.knows_all_clusters
        self.catalog.set_progress(knows_all_clusters=is_settled)
        if not self.dispatcher.has_started and is_settled and connections.has_polled_all:
            self.dispatcher.has_started = self._can_serve()
        if names is None:
            self._settle_removed_names()
        self.routes.update(names)
        self.dispatcher.retry_unidentified()
        if names is None:
            connections.update_reporters()

    def _can_serve(self) -> bool:
        """Whether some tenant can be served, or none exists.

        One cluster that is down must not keep the proxy from the others' tenants, but a standby serves none.
        """
        listings = self._tenants.directory.listings.values()
        if self._tenants.with_prefix or any(listing.is_serving for listing in listings):
            return True
        are_read = all(
            cluster.has_been_read or cluster.has_no_catalog for cluster in self.connections.clusters.values()
        )
        return self.connections.knows_all_catalogs or (are_read and not listings)

    def _warn_missing_keyspaces(self, since: float) -> None:
        """Logs the file's keyspaces that no cluster has, once all catalogs have been read after `since`."""
        clusters = self.connections.clusters.values()
        missing = [name for name in self._owners if not any(name in cluster.copies for cluster in clusters)]
        if not missing:
            return
        if self.connections.knows_all_catalogs and not self.connections.is_outdated(missing[0], since):
            for name in missing:
                self._logger.warn("a tenant's keyspace does not exist", tenant=self._owners[name], keyspace=name)
        else:
            self._missing_check = self._loop.call_later(POLL_S, self._warn_missing_keyspaces, since)

    def stop(self) -> None:
        """Closes long-lived streams at shutdown."""
        self.connections.stop_reports()
        self.routes.stop()
        self.dispatcher.unidentified.held.release(errors.STOPPED)

    def metrics(self) -> MetricValues:
        if not self.is_used:
            return self.routes.metrics()
        keyspaces = self.routes.keyspaces
        calls: MetricValues = {
            "kvorum_grpc_proxy_keyspace_held_bytes": sum(
                item.held.size_bytes for item in (self.dispatcher.unidentified, *keyspaces.values())
            ),
            "kvorum_grpc_proxy_keyspace_route_changes_total": 0,
            "kvorum_grpc_proxy_keyspace_rejected_requests_total": [
                [[name], item.transport.rejected_calls]
                for name, item in keyspaces.items()
                if item.transport is not None and item.transport.rejected_calls
            ],
        }
        return sum_metrics([calls, self.connections.metrics(), self.catalog.metrics(), self.routes.metrics()])
