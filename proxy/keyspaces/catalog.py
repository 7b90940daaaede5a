"""Feeds the polled catalogs to a worker's tenants, and reports the identities that are not served."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.exchange import Exchange
from kvorum.pb.operator_pb2 import CatalogEntry
from kvorum.proxy.keyspaces.cluster import Cluster, PollState
from kvorum.proxy.tenants.routing import Copy
from kvorum.proxy.tenants.tenants import Tenants

FIRST_POLLS_S: Final = 2.0
"""A starting worker leaves new connections in the accept queue this long, unless it knows its tenants earlier."""
RECHECK_S: Final = 0.25


def _is_being_read(cluster: Cluster) -> bool:
    """Returns whether the cluster's first or second read has neither succeeded nor failed yet."""
    return cluster.poll_state is not PollState.FAILED and not cluster.has_been_read


class CatalogTenants:
    """`on_removed` gets a deleted keyspace's name."""

    def __init__(
        self,
        tenants: Tenants,
        clusters: Mapping[str, Cluster],
        logger: Logger,
        *,
        is_first_worker: bool,
        on_removed: Callable[[str], None],
    ) -> None:
        self._tenants = tenants
        self._directory = tenants.directory
        self._clusters = clusters
        self._logger = logger
        self._reports = is_first_worker and tenants.serves_catalog
        self._on_removed = on_removed
        self._loop = asyncio.get_running_loop()
        self._missing_since: dict[str, float] = {}
        self._has_timer = False
        self._is_second_read_due = tenants.serves_catalog
        self._warnings: dict[str, tuple[str, str]] = {}
        self._polled = asyncio.Event()

    async def wait_for_first_polls(self) -> None:
        if self._tenants.serves_catalog:
            timer = self._loop.call_later(FIRST_POLLS_S, self._polled.set)
            await self._polled.wait()
            timer.cancel()

    def is_tenant(self, exchange: Exchange) -> bool:
        peer = exchange.peer
        return peer.tenant is not None or self._tenants.is_tenant_certificate(peer.common_name or "")

    def is_revoked_or_agent(self, exchange: Exchange) -> bool:
        """Whether it has a revoked name or is from the agent CA. A member serves neither."""
        return exchange.peer.is_from_agent_ca or exchange.peer.common_name in self._tenants.revoked_names

    def metrics(self) -> MetricValues:
        conflicts = self._directory.conflicts if self._reports else {}
        return {"kvorum_grpc_proxy_identity_conflicts": [[[name], len(found)] for name, found in conflicts.items()]}

    def on_clusters_changed(self) -> None:
        self._tenants.share_pools = {name: cluster.shares for name, cluster in self._clusters.items()}
        names = {name for cluster in self._clusters.values() for name in cluster.copies} | set(self._directory.listings)
        self.update(names)
        self._apply(names)

    def set_progress(self, *, knows_all_clusters: bool) -> None:
        """Records whether the tenants are complete, so that a client whom no keyspace claims belongs to none."""
        clusters = self._clusters.values()
        with_catalog = [cluster for cluster in clusters if not cluster.has_no_catalog]
        if self._is_second_read_due and knows_all_clusters and all(cluster.has_been_read for cluster in with_catalog):
            self._start_second_read(with_catalog)
        is_loaded = knows_all_clusters and all(cluster.has_been_read for cluster in with_catalog)
        if self._tenants.serves_catalog and is_loaded != self._tenants.is_loaded:
            self._tenants.is_loaded = is_loaded
            self._tenants.on_change(())
        if knows_all_clusters and not any(_is_being_read(cluster) for cluster in clusters):
            self._polled.set()

    def _start_second_read(self, clusters: Collection[Cluster]) -> None:
        """Reads the catalogs once more after a start, because the first reads may together have missed a keyspace.

        It may have moved from the cluster that was read last to one that was read earlier. Its clients would then be
        served by the default keyspace or tenant.
        """
        self._is_second_read_due = False
        if len(clusters) > 1:
            for cluster in clusters:
                cluster.read_again()

    def update(self, names: Collection[str]) -> None:
        affected = set()
        for name in names:
            copies = [copy for cluster in self._clusters.values() for copy in cluster.copies.get(name, ())]
            if copies:
                self._missing_since.pop(name, None)
            elif (listing := self._directory.listings.get(name)) is not None:
                # It may have moved to a cluster that was polled earlier. A denial would be final for its watches.
                copies = [Copy(listing.route, CatalogEntry.RETIRED, 0, listing.settings.SerializeToString())]
                self._missing_since.setdefault(name, self._loop.time())
            affected |= self._directory.update(name, copies)
        self._apply(affected)
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._missing_since and not self._has_timer:
            self._has_timer = True
            self._loop.call_later(RECHECK_S, self._remove_missing)

    def _remove_missing(self) -> None:
        """Removes the keyspaces that a later, successful poll of each cluster has not found either."""
        self._has_timer = False
        affected, removed = set(), []
        clusters = self._clusters.values()
        all_respond = all(cluster.poll_state is PollState.SUCCEEDED or cluster.has_no_catalog for cluster in clusters)
        for name, since in list(self._missing_since.items()) if all_respond else ():
            if not any(cluster.is_outdated(name, since) for cluster in clusters):
                del self._missing_since[name]
                affected |= self._directory.update(name, ())
                removed.append(name)
        self._apply(affected)  # it denies their connections first: clients would retry after any other error
        for name in removed:
            self._on_removed(name)
        self._arm_timer()

    def _apply(self, names: Collection[str]) -> None:
        if names:
            self._tenants.on_listings_changed(names)
        if self._reports:
            for name in names:
                self._warn(name)

    def _warn(self, name: str) -> None:
        previous, listing = self._warnings.pop(name, None), self._directory.listings.get(name)
        if listing is not None and listing.identities and self._tenants.is_overridden(name):
            message, identities = "the namespaces file overrides a keyspace's identities", sorted(listing.identities)
        elif name in self._directory.conflicts:
            message, identities = "several clusters claim an identity", self._directory.conflicts[name]
        else:
            return
        warning = self._warnings[name] = message, ", ".join(map(str, identities))
        if warning != previous:
            self._logger.warn(message, keyspace=name, identities=warning[1])
