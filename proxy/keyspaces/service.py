"""Dispatches each call to the backend of its keyspace, or holds it while that or its cluster's revocations are unknown.

A named keyspace's backend lasts as long as its route. The default keyspace's route is always --endpoints.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol.methods import AT_MOST_ONCE, AUTHENTICATE, CAMPAIGN, LOCK, MEMBER_LIST
from kvorum.base.protocol.releases import is_read_only_txn
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.held_stream import HeldStream
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import StreamHandler, StreamOpen, UnaryHandler
from kvorum.client.leasing.transport import LeasingTransport
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.rpc_pb2 import AuthenticateRequest
from kvorum.proxy.cache.range_cache import CachePool, RangeCache
from kvorum.proxy.cache.shared import KEYSPACE_SLOTS, SLOTS, open_shared, remove_unmapped
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.forward.calls import resume_call
from kvorum.proxy.forward.pools import Pools
from kvorum.proxy.keyspaces.backend import Backend
from kvorum.proxy.keyspaces.catalog import CatalogTenants
from kvorum.proxy.keyspaces.cluster import POLL_S, Cluster
from kvorum.proxy.keyspaces.held_calls import HeldCalls
from kvorum.proxy.keyspaces.survey import EndpointSurvey
from kvorum.proxy.keyspaces.transport import KeyspaceTransport, NonHoldingTransport, hold_timeout_s
from kvorum.proxy.namespaces.response_filter import AdmissionPending
from kvorum.proxy.operator.login import Operator, default_operator, endpoints_operator
from kvorum.proxy.operator.member_list import MemberList
from kvorum.proxy.operator.own_calls import Spawn
from kvorum.proxy.operator.reports import Reporter
from kvorum.proxy.operator.siblings import routing_digest
from kvorum.proxy.settings.config import ProxyConfig, UpstreamTls
from kvorum.proxy.settings.dialing import dial_options
from kvorum.proxy.settings.namespaces_file import ClusterEntry, NamespacesFile
from kvorum.proxy.tenants.routing import Route, choose_route
from kvorum.proxy.tenants.tenants import NOT_LOADED, REASSIGNED, Tenants
from kvorum.proxy.watch.hub import WatchHub

FIRST_POLL_S: Final = 1.0
"""How long the first routes wait for all catalogs, any of which may have a later epoch."""

CONFIRM_S: Final = 0.5
"""A call for a missing keyspace waits this long, and for new polls: the keyspace may just have been created."""

SWEEP_BACKENDS: Final = 256
"""Unused cache files are removed after this many backends have been dropped."""

ROUTE_CHANGED: Final = Status(Code.UNAVAILABLE, "kvorum: the route to the keyspace has changed")

REVOCATIONS_UNKNOWN: Final = Status(Code.UNAVAILABLE, "kvorum: the proxy cannot read the cluster's revocations")

_COUNTERS: Final = tuple(
    f"etcd_grpc_proxy_{name}_total" for name in ("cache_hits", "cache_misses", "events_coalescing")
)


@dataclass
class _Keyspace:
    """A keyspace that has been called. Its transport and cache survive a move, since calls in flight use them."""

    name: str
    held: HeldCalls
    route: Route | None = None
    """The last one chosen."""
    cluster: Cluster | None = None
    """Set while it has a backend."""
    transport: KeyspaceTransport | None = None
    cache: RangeCache | None = None
    backend: Backend | None = None
    error: Status = ROUTE_CHANGED
    """Why it has no backend."""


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
        self._member_list = member_list
        self._config, self._worker_index, self._run_dir = config, worker_index, run_dir
        self._callers = callers
        has_tenants = bool(config.namespaces_file) or config.serve_keyspaces
        self._pool = CachePool() if has_tenants else None
        self._pools = pools
        self._spawn = spawn
        self._logger = logger
        self._loop = asyncio.get_running_loop()
        self._entries: dict[str, ClusterEntry] = {}
        self._surveys: dict[
            tuple[tuple[Endpoint, ...], UpstreamTls | None], tuple[EndpointSurvey, asyncio.Task[None]]
        ] = {}
        self._missing_check: asyncio.TimerHandle | None = None
        self._clusters: dict[str, Cluster] = {}
        self._pollers: dict[str, asyncio.Task[None]] = {}
        self._home_poller: asyncio.Task[None] | None = None
        self._owners: dict[str, str] = {}
        self._keyspaces: dict[str, _Keyspace] = {}
        self._tenants = tenants
        self._unidentified = self._new_keyspace("", lambda: None, NOT_LOADED)
        """Holds the calls of unknown clients until all catalogs have been read."""
        self._logged_unread: list[str] = []
        self.has_started = not has_tenants
        """Whether the first polls have given the tenants a cluster that serves them."""
        self._first_poll_until = 0.0
        self._dropped_backends = 0
        self._counts = Counter[str]()
        """Includes the counters of dropped backends and caches."""
        self.is_used = False
        self._routing, self._lists_clusters = b"", False
        self.new_reporter: Callable[[Upstream], Reporter] | None = None
        """Set before the first `apply` if the worker reports to the clusters."""
        self._reporters: dict[Cluster, Reporter] = {}
        self.catalog = CatalogTenants(
            tenants, self._clusters, logger, is_first_worker=worker_index == 0, on_removed=self._on_deleted
        )
        home = self._home = self._new_cluster(ClusterEntry("--endpoints", tuple(config.endpoints)), operator)
        default = self._keyspaces[""] = self._new_keyspace("", partial(home.refresh, ""), ROUTE_CHANGED)
        default.cache = self._new_cache("seen", SLOTS)
        # It needs no path prefix, operator or window, and its upstream finds the active cluster itself.
        read_owned = None if leasing is None else leasing.read
        self.default = self._open_backend(
            default, home, leasing or home.upstream, open_elsewhere=home.upstream.open_elsewhere, read_owned=read_owned
        )

    @property
    def is_serving(self) -> bool:
        return any(cluster.error == "" and cluster.prober.is_ready for cluster in self._all_clusters)

    @property
    def probers(self) -> list[HealthProber]:
        """The first is that of the default keyspace."""
        return [cluster.prober for cluster in self._all_clusters]

    @property
    def upstreams(self) -> list[Upstream]:
        return [cluster.upstream for cluster in self._all_clusters]

    @property
    def unread_clusters(self) -> list[str]:
        """Those whose catalog may claim a new connection, which therefore waits."""
        unread = (name for name, item in self._clusters.items() if not (item.has_been_read or item.has_no_catalog))
        return [] if self._tenants.is_loaded else sorted(unread)

    @property
    def routing(self) -> bytes:
        """See `ServerProcess.routing`. Without listed clusters, it reports only to that of its default keyspace."""
        return self._routing + (self._home.id.to_bytes(8) if self._lists_clusters else b"")

    @property
    def _all_clusters(self) -> list[Cluster]:
        return [self._home, *self._clusters.values()]

    @property
    def hubs(self) -> list[tuple[str, WatchHub]]:
        return [(name, item.backend.hub) for name, item in self._keyspaces.items() if item.backend is not None]

    def _on_revoked(self) -> None:
        revoked = frozenset[bytes]().union(*(cluster.revoked for cluster in self._all_clusters))
        if revoked != self._callers.revoked or self._home.revoked_names != self._tenants.revoked_names:
            self._callers.revoked, self._tenants.revoked_names = revoked, self._home.revoked_names
            self._callers.invalidate()

    def apply(self, file: NamespacesFile) -> None:
        """Applies a new configuration. A cluster with unchanged endpoints and TLS settings keeps its connection."""
        config, home = self._config, self._home
        self._routing, self._lists_clusters = routing_digest(config, file), bool(file.clusters)
        previous_owners = self._owners
        self._owners = {item.keyspace: item.name for item in file.tenants if item.keyspace}
        for name in [name for name in self._keyspaces if self._owners.get(name) != previous_owners.get(name)]:
            self._drop(name)
        self.is_used = bool(self._owners) or config.serve_keyspaces
        home.entry = replace(home.entry, operator=endpoints_operator(config, file))
        serves_default = config.has_credentials or self._tenants.has_prefix_tenants
        home.holds_calls = self.is_used and serves_default and config.requires_client_cert
        if home.holds_calls and self._home_poller is None:
            self._home_poller = self._spawn(home.poll_forever())
        operator = default_operator(config, file)
        entries = file.clusters or (ClusterEntry("default", tuple(config.endpoints)),)
        self._entries = {
            item.name: replace(item, operator=item.operator or operator) for item in entries if self.is_used
        }
        survey_keys = {(item.endpoints, item.tls) for item in self._entries.values()}
        for key in self._surveys.keys() - survey_keys:
            self._surveys.pop(key)[1].cancel()
        for endpoints, tls in survey_keys - self._surveys.keys():
            survey = EndpointSurvey(endpoints, dial_options(config, self._logger, tls), self._connect)
            self._surveys[endpoints, tls] = survey, self._spawn(survey.run())
        self._connect()
        if self._missing_check is not None:
            self._missing_check.cancel()
        if self._owners and self._worker_index == 0:
            self._warn_missing_keyspaces(self._loop.time())

    def _drop(self, name: str) -> None:
        keyspace = self._keyspaces.pop(name)
        self._disconnect(keyspace, ROUTE_CHANGED)
        self._drop_cache(keyspace)
        keyspace.held.release(ROUTE_CHANGED)

    def _on_deleted(self, name: str) -> None:
        if name in self._keyspaces and name not in self._owners:
            self._drop(name)
        self._route_all([name])

    def _connect(self) -> None:
        """Connects to each entry's cluster, or to each of them if its endpoints belong to several."""
        desired: dict[str, ClusterEntry] = {}
        ids: dict[str, int] = {}
        for entry in self._entries.values():
            groups = self._surveys[entry.endpoints, entry.tls][0].groups
            if not groups:
                desired[entry.name] = entry
            for cluster_id, endpoints in groups.items():
                name = f"{entry.name}/{cluster_id:x}"
                desired[name], ids[name] = replace(entry, name=name, endpoints=endpoints), cluster_id
        previous = {name: cluster.revoked for name, cluster in self._clusters.items()}
        renamed = frozenset[bytes]().union(*(previous[name] for name in previous.keys() - desired.keys()))
        polled = [(name, copies) for item in self._clusters.values() for name, copies in item.copies.items()]
        for name, cluster in list(self._clusters.items()):
            new, old = desired.get(name), cluster.entry
            if new is not None and new.tls == old.tls and (new.endpoints == old.endpoints or name in ids):
                if new.endpoints != old.endpoints:
                    cluster.upstream.replace(new.endpoints)
                cluster.entry = new
            else:
                del self._clusters[name]
                # Calls in flight may finish.
                self._loop.call_later(hold_timeout_s(None), self._pollers.pop(name).cancel)
        if desired and not self._clusters:
            self._first_poll_until = self._loop.time() + FIRST_POLL_S
            self._loop.call_later(FIRST_POLL_S, self._end_first_poll)
        for name in desired.keys() - self._clusters.keys():
            cluster = self._clusters[name] = self._new_cluster(desired[name])
            cluster.revoked = previous.get(name, renamed)  # until its first poll; a new name may be any removed one
            for keyspace, copies in polled:  # or an older or unrelated copy would win until the first poll
                route = copies[0].route
                if route.cluster == name or route.cluster_id == ids.get(name):
                    cluster.copies[keyspace] = [
                        item._replace(route=item.route._replace(cluster=name)) for item in copies
                    ]
            self._pollers[name] = self._spawn(cluster.run())
        self._on_revoked()
        self.catalog.on_clusters_changed()
        self._on_polled(None)

    def _new_cluster(self, entry: ClusterEntry, operator: Operator | None = None) -> Cluster:
        output = self._pools.memory.output
        cluster = Cluster(entry, self._config, self._logger, output, self._on_polled, self._on_revoked, operator)
        cluster.upstream.add_change_listener(partial(self._move_watches, entry.name))
        return cluster

    def _update_reporters(self) -> None:
        """Reports once to each cluster. That of the default keyspace is usually among the others."""
        clusters, home = list(self._clusters.values()), self._home
        if home.id and all(item.id != home.id and item.entry.endpoints != home.entry.endpoints for item in clusters):
            clusters.append(home)
        for cluster in [cluster for cluster in self._reporters if cluster not in clusters]:
            self._reporters.pop(cluster).close()
        for cluster in clusters:
            if cluster not in self._reporters and self.new_reporter is not None:
                self._reporters[cluster] = self.new_reporter(cluster.upstream)
                self._reporters[cluster].ignores_catalog = cluster is home

    def _on_polled(self, names: Collection[str] | None) -> None:
        """Tenants change before routes, so that no client reaches a copy whose entry does not admit it."""
        self.catalog.update(names or ())
        is_settled = all(survey.is_settled for survey, _ in self._surveys.values())
        self.catalog.set_progress(knows_all_clusters=is_settled)
        self._logged_unread = [] if self._tenants.is_loaded else self._logged_unread
        if not self.has_started and is_settled and all(item.error is not None for item in self._clusters.values()):
            self.has_started = self._can_serve()
        self._route_all(names)
        self._unidentified.held.release()
        if names is None:
            self._update_reporters()

    def _can_serve(self) -> bool:
        """One cluster that is down must not keep the proxy from the others' tenants, but a standby serves none."""
        listings = self._tenants.directory.listings.values()
        if self._tenants.with_prefix or any(listing.is_serving for listing in listings):
            return True
        are_read = all(cluster.has_been_read or cluster.has_no_catalog for cluster in self._clusters.values())
        return self._knows_all_catalogs or (are_read and not listings)

    @property
    def _knows_all_catalogs(self) -> bool:
        polled = all(cluster.error == "" for cluster in self._clusters.values())
        return polled and all(survey.is_complete for survey, _ in self._surveys.values())

    def _warn_missing_keyspaces(self, since: float) -> None:
        """Logs the file's keyspaces that no cluster has, once all catalogs have been read after `since`."""
        clusters = self._clusters.values()
        missing = [name for name in self._owners if not any(name in cluster.copies for cluster in clusters)]
        if not missing:
            return
        if self._knows_all_catalogs and not any(cluster.is_outdated(missing[0], since) for cluster in clusters):
            for name in missing:
                self._logger.warn("a tenant's keyspace does not exist", tenant=self._owners[name], keyspace=name)
        else:
            self._missing_check = self._loop.call_later(POLL_S, self._warn_missing_keyspaces, since)

    def stop(self) -> None:
        """Closes long-lived streams at shutdown."""
        self.new_reporter = None
        for reporter in self._reporters.values():
            reporter.close()
        for keyspace in (*self._keyspaces.values(), self._unidentified):
            keyspace.held.release(errors.STOPPED)
            if keyspace.backend is not None:
                keyspace.backend.stop(errors.STOPPED)

    def metrics(self) -> MetricValues:
        caches = [item.cache.metrics() for item in self._keyspaces.values() if item.cache is not None]
        watches = [item.backend.hub.metrics() for item in self._keyspaces.values() if item.backend is not None]
        if not self.is_used:
            return sum_metrics([dict(self._counts), *caches, *watches])
        base: MetricValues = {
            "kvorum_grpc_proxy_keyspace_held_bytes": sum(
                item.held.size_bytes for item in (self._unidentified, *self._keyspaces.values())
            ),
            "kvorum_grpc_proxy_keyspace_route_changes_total": 0,
            "kvorum_grpc_proxy_keyspace_rejected_requests_total": [
                [[name], item.transport.rejected_calls]
                for name, item in self._keyspaces.items()
                if item.transport is not None and item.transport.rejected_calls
            ],
            "kvorum_grpc_proxy_cluster_up": [[[name], int(item.error == "")] for name, item in self._clusters.items()],
            "kvorum_grpc_proxy_operator_login_rejected": [
                [[name], int(item.operator.is_rejected)] for name, item in self._clusters.items()
            ],
        }
        return sum_metrics([base, dict(self._counts), self.catalog.metrics(), *caches, *watches])

    # Dispatch.

    def unary(self, path: str) -> UnaryHandler:
        is_write = path in AT_MOST_ONCE and path != AUTHENTICATE

        def handle(call: ServerCall, head: Head, message: bytes, held_since: float = 0) -> None:
            found = self._find(call.peer, head, is_write, message) if self.is_used else self.default
            if isinstance(found, Backend):
                found.unary[path](call, head, message)
            elif isinstance(found, Status):
                call.fail(*found)
            else:
                held_since = held_since or self._loop.time()
                resume = partial(resume_call, partial(handle, held_since=held_since), call, head, message)
                self._hold(found, resume, len(message), head, held_since)

        return handle

    def stream(self, path: str) -> StreamOpen:
        is_write = path in (LOCK, CAMPAIGN)

        def open_stream(stream: ServerStream, head: Head) -> StreamHandler | None:
            found = self._find(stream.peer, head, is_write) if self.is_used else self.default
            if isinstance(found, Backend):
                return found.streams[path](stream, head)
            if isinstance(found, Status):
                stream.end(*found)
                return None
            held = HeldStream(stream, head)
            retry(stream.peer, held, head, self._loop.time(), None)
            return held

        def retry(peer: Peer, held: HeldStream, head: Head, held_since: float, error: Status | None) -> None:
            found = error or self._find(peer, head, is_write)
            if isinstance(found, _Keyspace):
                self._hold(found, partial(retry, peer, held, head, held_since), 0, head, held_since)
            else:
                held.release(found if isinstance(found, Status) else found.streams[path])

        return open_stream

    def _find(self, peer: Peer, head: Head, is_write: bool, message: bytes = b"") -> Backend | Status | _Keyspace:
        """The backend that serves the call, its error, or the keyspace at which it waits."""
        is_loaded = self._tenants.is_loaded
        try:
            name = self._callers.resolve_or_wait(peer, head).keyspace
        except ApiError as error:
            return self._unidentified if not is_loaded and error.status in (NOT_LOADED, REASSIGNED) else error.status
        except AdmissionPending:
            if not (is_loaded or self.has_started):  # the default keyspace would reject a token of another one
                return self._unidentified
            name = ""  # its handler waits for the check
        if not (is_loaded or name) and head.path == AUTHENTICATE and self._is_unknown_login(peer, head, message):
            return self._unidentified
        keyspace = self._keyspaces.get(name)
        if keyspace is None:
            keyspace = self._keyspaces[name] = self._new_keyspace(name, partial(self._refresh, name), ROUTE_CHANGED)
            self._route(name, keyspace)
        cluster = keyspace.cluster
        may_send = cluster is not None and (
            cluster.read_after == cluster.upstream.interruptions  # the common case of `may_send`, without its call
            or peer.certificate is None
            or cluster.may_send(is_write=is_write and not is_read_only_txn(head.path, message))
        )
        if not may_send and cluster is not None and cluster.read_after is not None and cluster.prober.lacks_leader:
            return errors.NO_LEADER if "true" in head.metadata.get("hasleader", ()) else keyspace
        return (may_send and keyspace.backend) or keyspace

    def _is_unknown_login(self, peer: Peer, head: Head, message: bytes) -> bool:
        """Any client may log in to the default keyspace, but a failure there is final."""
        try:
            user = AuthenticateRequest.FromString(message).name
        except DecodeError:
            return False
        is_assigned = self._callers.is_assigned(peer, head)
        return not is_assigned and self._tenants.find(user, peer.common_name, head.authority) is None

    def _new_keyspace(self, name: str, refresh: Callable[[], None], error: Status) -> _Keyspace:
        return _Keyspace(name, HeldCalls(refresh, self._loop.time, self._loop.call_later), error=error)

    def _hold(self, keyspace: _Keyspace, retry: Resume, size_bytes: int, head: Head, held_since: float) -> None:
        wait_s, error = hold_timeout_s(head.timeout_s), REVOCATIONS_UNKNOWN if keyspace.backend else keyspace.error
        if keyspace is self._unidentified and (unread := self.unread_clusters) and unread != self._logged_unread:
            self._logged_unread = unread
            self._logger.warn("holding new connections until the catalogs have been read", clusters=unread)
        if error.code != Code.UNAVAILABLE:
            if any(cluster.is_outdated(keyspace.name, held_since) for cluster in self._clusters.values()):
                error = Status(Code.UNAVAILABLE, error.message)
            else:
                wait_s = min(wait_s, CONFIRM_S)
        keyspace.held.hold(retry, size_bytes, held_since + wait_s, error)

    # Routes.

    def _refresh(self, name: str) -> None:
        for cluster in self._clusters.values():
            cluster.refresh(name)

    def _end_first_poll(self) -> None:
        self._first_poll_until = 0.0
        self._route_all()

    def _route_all(self, names: Collection[str] | None = None) -> None:
        for name in list(self._keyspaces if names is None else self._keyspaces.keys() & names):
            if name:
                self._route(name, self._keyspaces[name])
            self._keyspaces[name].held.release()

    def _route(self, name: str, keyspace: _Keyspace) -> None:
        clusters = self._clusters.values()
        copies = [copy for cluster in clusters for copy in cluster.copies.get(name, ())]
        if self._loop.time() < self._first_poll_until and (
            any(cluster.error is None for cluster in clusters)
            or not all(survey.has_run for survey, _ in self._surveys.values())
        ):
            copies = []
        if not copies and keyspace.cluster in clusters and name in self._tenants.directory.listings:
            # It has moved or is deleted. Until that is known, a closed stream could resume in another keyspace.
            assert keyspace.cache is not None
            keyspace.cache.clear()
            return
        route = choose_route(name, copies, keyspace.route, all_responded=self._knows_all_catalogs)
        if isinstance(route, Status):
            if route != keyspace.error and route.code != Code.UNAVAILABLE:
                self._logger.warn("cannot route a keyspace", keyspace=name, error=route.message)
            self._disconnect(keyspace, route, may_resume=route.code == Code.UNAVAILABLE)
            return
        cluster = self._clusters[route.cluster]
        if route == keyspace.route and keyspace.cluster is cluster:
            return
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
                keyspace.cache = self._new_cache(f"seen-{route.lineage:x}", KEYSPACE_SLOTS)
                keyspace.transport = KeyspaceTransport(keyspace.held)
            except OSError as error:
                self._logger.warn("cannot route a keyspace", keyspace=name, error=str(error))
                self._loop.call_later(FIRST_POLL_S, self._route_all, [name])
                return
        keyspace.route = route
        keyspace.cache.clear()
        transport = keyspace.transport
        transport.connect(cluster, route)
        self._open_backend(
            keyspace,
            cluster,
            transport,
            open_elsewhere=transport.open_elsewhere,
            non_holding=NonHoldingTransport(transport),
        )

    def _open_backend(self, keyspace: _Keyspace, cluster: Cluster, transport: Transport, **options: Any) -> Backend:
        assert keyspace.cache is not None
        callers, ordered = self._callers.for_keyspace(keyspace.name), self._config.serializable_ordering
        backend = Backend(transport, callers, keyspace.cache, cluster.budget, self._pools, ordered=ordered, **options)
        if self._member_list is not None:
            backend.unary[MEMBER_LIST] = self._member_list.handler(transport, callers)
        keyspace.cluster, keyspace.backend = cluster, backend
        return backend

    def _disconnect(self, keyspace: _Keyspace, error: Status, *, may_resume: bool = False) -> None:
        backend, keyspace.backend, keyspace.cluster, keyspace.error = keyspace.backend, None, None, error
        if backend is not None and keyspace.transport is not None:
            backend.lists.stop()
            if may_resume:
                backend.hub.retire_all(ROUTE_CHANGED, has_moved=True)
            backend.hub.stop(ROUTE_CHANGED)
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

    def _new_cache(self, file_name: str, slots: int) -> RangeCache:
        shared = None
        if self._run_dir is not None and self._config.workers > 1:
            shared = open_shared(Path(self._run_dir) / file_name, self._worker_index, self._config.workers, slots)
        return RangeCache(shared=shared, pool=self._pool)

    def _drop_cache(self, keyspace: _Keyspace) -> None:
        cache, keyspace.cache = keyspace.cache, None
        if cache is not None:
            cache.clear()
            self._retain_counters(cache.metrics())

    def _retain_counters(self, metrics: dict[str, int]) -> None:
        self._counts.update({name: metrics[name] for name in _COUNTERS if name in metrics})

    def _move_watches(self, cluster: str) -> None:
        for keyspace in list(self._keyspaces.values()):
            if keyspace.backend is not None and keyspace.cluster is not None and keyspace.cluster.entry.name == cluster:
                keyspace.backend.hub.reconnect()
