"""Chooses the cluster that serves each keyspace, and keeps a backend and a cache for it.

A named keyspace's backend lasts as long as its route. The default keyspace's route is always --endpoints.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol.methods import MEMBER_LIST
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.tenancy.time_slices import TimeShare
from kvorum.base.upstream.interfaces import Transport
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.errors import Code, Status
from kvorum.proxy.cache.range_cache import CachePool, RangeCache
from kvorum.proxy.cache.shared import KEYSPACE_SLOTS, SLOTS, open_shared, remove_unmapped
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.keyspaces.backend import Backend
from kvorum.proxy.keyspaces.cluster import Cluster
from kvorum.proxy.keyspaces.connections import FIRST_POLL_S, Connections
from kvorum.proxy.keyspaces.held_calls import HeldCalls
from kvorum.proxy.keyspaces.transport import KeyspaceTransport, NonHoldingTransport
from kvorum.proxy.operator.member_list import MemberList
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.tenants.routing import Route, choose_route
from kvorum.proxy.tenants.tenants import Tenants
from kvorum.proxy.watch.hub import WatchHub

SWEEP_BACKENDS: Final = 256
"""Unused cache files are removed after this many backends have been dropped."""

ROUTE_CHANGED: Final = Status(Code.UNAVAILABLE, "kvorum: the route to the keyspace has changed")

_COUNTERS: Final = tuple(
    f"etcd_grpc_proxy_{name}_total" for name in ("cache_hits", "cache_misses", "events_coalescing")
)


@dataclass
class Keyspace:
    """A keyspace that has been called. Its transport and cache survive a move, since calls in flight use them."""

    name: str
    held: HeldCalls
    route: Route | None = None
    """The last route that was chosen."""
    cluster: Cluster | None = None
    """Set while it has a backend."""
    transport: KeyspaceTransport | None = None
    cache: RangeCache | None = None
    backend: Backend | None = None
    error: Status = ROUTE_CHANGED
    """The reason why it has no backend."""


def new_keyspace(name: str, refresh: Callable[[], None], error: Status = ROUTE_CHANGED) -> Keyspace:
    """Returns a keyspace without a backend. `refresh` is called while it holds calls."""
    loop = asyncio.get_running_loop()
    return Keyspace(name, HeldCalls(refresh, loop.time, loop.call_later), error=error)


class Routes:
    """The keyspaces that a worker's clients have called. `default` is the backend of the default keyspace."""

    def __init__(
        self,
        config: ProxyConfig,
        worker_index: int,
        run_dir: str | None,
        connections: Connections,
        leasing: LeasingTransport | None,
        callers: Callers,
        tenants: Tenants,
        pools: Pools,
        logger: Logger,
        member_list: MemberList | None,
    ) -> None:
        self._config = config
        self._worker_index = worker_index
        self._run_dir = run_dir
        self._connections = connections
        self._callers = callers
        self._tenants = tenants
        self._pools = pools
        self._logger = logger
        self._member_list = member_list
        self._loop = asyncio.get_running_loop()
        self._pool = CachePool() if config.namespaces_file or config.serve_keyspaces else None
        self._dropped_backends = 0
        self._counts = Counter[str]()
        """Includes the counters of dropped backends and caches."""
        home = connections.home
        default = new_keyspace("", partial(home.refresh, ""))
        default.cache = self._new_cache("seen", SLOTS)
        self.on_auth_required = home.prober.on_auth_required = default.cache.on_auth_required
        """Takes a sign that the default keyspace has authentication enabled."""
        self.keyspaces = {"": default}
        # It needs no path prefix, operator or window, and its upstream finds the active cluster itself.
        read_owned = None if leasing is None else leasing.read
        self.default = self._open_backend(
            default, home, leasing or home.upstream, open_elsewhere=home.upstream.open_elsewhere, read_owned=read_owned
        )

    @property
    def hubs(self) -> list[tuple[str, WatchHub]]:
        return [(name, item.backend.hub) for name, item in self.keyspaces.items() if item.backend is not None]

    def add(self, name: str) -> Keyspace:
        """Routes a keyspace at its first call."""
        keyspace = self.keyspaces[name] = new_keyspace(name, partial(self._connections.refresh, name))
        self._route(name, keyspace)
        return keyspace

    def drop(self, name: str) -> None:
        keyspace = self.keyspaces.pop(name)
        self._disconnect(keyspace, ROUTE_CHANGED)
        self._drop_cache(keyspace)
        keyspace.held.release(ROUTE_CHANGED)

    def update(self, names: Collection[str] | None = None) -> None:
        """Routes these keyspaces again, or all, and retries their held calls."""
        for name in list(self.keyspaces if names is None else self.keyspaces.keys() & names):
            if name:
                self._route(name, self.keyspaces[name])
            self.keyspaces[name].held.release()

    def _route(self, name: str, keyspace: Keyspace) -> None:
        connections = self._connections
        clusters = connections.clusters.values()
        copies = [copy for cluster in clusters for copy in cluster.copies.get(name, ())]
        if connections.awaits_first_polls:
            copies = []
        if not copies and keyspace.cluster in clusters and name in self._tenants.directory.listings:
            # It has moved or is deleted. Until that is known, a closed stream could resume in another keyspace.
            assert keyspace.cache is not None
            keyspace.cache.clear()
            return
        route = choose_route(name, copies, keyspace.route, all_responded=connections.knows_all_catalogs)
        if isinstance(route, Status):
            if route != keyspace.error and route.code != Code.UNAVAILABLE:
                self._logger.warn("cannot route a keyspace", keyspace=name, error=route.message)
            self._disconnect(keyspace, route, may_resume=route.code == Code.UNAVAILABLE)
            return
        cluster = connections.clusters[route.cluster]
        if route != keyspace.route or keyspace.cluster is not cluster:
            self._change_route(keyspace, route, cluster)

    def _change_route(self, keyspace: Keyspace, route: Route, cluster: Cluster) -> None:
        """Replaces the keyspace's backend. Its watches resume if the new copy has the same lineage."""
        name = keyspace.name
        is_same_lineage = keyspace.route is not None and keyspace.route.lineage == route.lineage
        self._disconnect(keyspace, ROUTE_CHANGED, may_resume=is_same_lineage)
        if keyspace.route is not None:
            self._counts["kvorum_grpc_proxy_keyspace_route_changes_total"] += 1
            self._logger.info(
                "the route of a keyspace changed", keyspace=name, cluster=route.cluster, epoch=route.epoch
            )
            if not is_same_lineage:
                self._drop_cache(keyspace)
        if keyspace.transport is None or keyspace.cache is None:
            try:
                keyspace.cache = self._new_cache(f"seen-{route.lineage:x}", KEYSPACE_SLOTS, is_named_keyspace=True)
                keyspace.transport = KeyspaceTransport(keyspace.held)
            except OSError as error:
                self._logger.warn("cannot route a keyspace", keyspace=name, error=str(error))
                self._loop.call_later(FIRST_POLL_S, self.update, [name])
                return
        keyspace.route = route
        keyspace.cache.clear()
        transport = keyspace.transport
        transport.connect(cluster, route)
        self._open_backend(
            keyspace,
            cluster,
            transport,
            is_named_keyspace=True,
            open_elsewhere=transport.open_elsewhere,
            non_holding=NonHoldingTransport(transport),
        )

    def _open_backend(self, keyspace: Keyspace, cluster: Cluster, transport: Transport, **options: Any) -> Backend:
        assert keyspace.cache is not None
        callers = self._callers.for_keyspace(keyspace.name)
        ordered = self._config.serializable_ordering
        share = TimeShare(cluster.time_slices)
        backend = Backend(
            transport, callers, keyspace.cache, cluster.budget, self._pools, share, ordered=ordered, **options
        )
        if self._member_list is not None:
            backend.unary[MEMBER_LIST] = self._member_list.handler(transport, callers)
        keyspace.cluster = cluster
        keyspace.backend = backend
        return backend

    def _disconnect(self, keyspace: Keyspace, error: Status, *, may_resume: bool = False) -> None:
        backend = keyspace.backend
        keyspace.backend = keyspace.cluster = None
        keyspace.error = error
        if backend is not None and keyspace.transport is not None:
            backend.lists.stop()
            backend.hub.stop(ROUTE_CHANGED, has_moved=may_resume)
            backend.keep_alives.stop(ROUTE_CHANGED)
            keyspace.transport.disconnect()
            self._retain_counters(backend.hub.metrics())
            self._dropped_backends += 1
            if self._dropped_backends == SWEEP_BACKENDS:
                self._loop.call_soon(self._remove_cache_files)

    def _remove_cache_files(self) -> None:
        self._dropped_backends = 0
        if self._run_dir is not None:
            try:
                remove_unmapped(Path(self._run_dir).glob("seen-*"))
            except OSError as error:
                self._logger.warn("cannot remove an unused cache file", error=str(error))

    def _new_cache(self, file_name: str, slots: int, *, is_named_keyspace: bool = False) -> RangeCache:
        shared = None
        if self._run_dir is not None and self._config.workers > 1:
            shared = open_shared(Path(self._run_dir) / file_name, self._worker_index, self._config.workers, slots)
        return RangeCache(shared=shared, pool=self._pool, is_named_keyspace=is_named_keyspace)

    def _drop_cache(self, keyspace: Keyspace) -> None:
        cache, keyspace.cache = keyspace.cache, None
        if cache is not None:
            cache.clear()
            self._retain_counters(cache.metrics())

    def _retain_counters(self, metrics: dict[str, int]) -> None:
        self._counts.update({name: metrics[name] for name in _COUNTERS if name in metrics})

    def move_watches(self, cluster: str) -> None:
        """Reopens the upstream watches of a cluster whose endpoint has changed."""
        for keyspace in list(self.keyspaces.values()):
            if keyspace.backend is not None and keyspace.cluster is not None and keyspace.cluster.entry.name == cluster:
                keyspace.backend.hub.reconnect()

    def stop(self) -> None:
        """Fails the held calls and closes long-lived streams at shutdown."""
        for keyspace in list(self.keyspaces.values()):
            keyspace.held.release(errors.STOPPED)
            if keyspace.backend is not None:
                keyspace.backend.stop(errors.STOPPED)

    def metrics(self) -> MetricValues:
        """The metrics of the caches and watches of all keyspaces, and the number of route changes."""
        caches = [item.cache.metrics() for item in self.keyspaces.values() if item.cache is not None]
        watches = [item.backend.hub.metrics() for item in self.keyspaces.values() if item.backend is not None]
        return sum_metrics([dict(self._counts), *caches, *watches])
