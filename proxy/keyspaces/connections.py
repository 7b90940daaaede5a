"""A worker's connections to clusters: that of --endpoints, and those that may hold its tenants' keyspaces."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.admission.output import Output
from kvorum.proxy.keyspaces.cluster import Cluster, PollState
from kvorum.proxy.keyspaces.survey import EndpointSurvey
from kvorum.proxy.keyspaces.transport import hold_timeout_s
from kvorum.proxy.operator.login import Operator, default_operator, endpoints_operator
from kvorum.proxy.operator.own_calls import Spawn
from kvorum.proxy.operator.reports import Reporter
from kvorum.proxy.settings.config import ProxyConfig, UpstreamTls
from kvorum.proxy.settings.dialing import dial_options
from kvorum.proxy.settings.namespaces_file import ClusterEntry, NamespacesFile
from kvorum.proxy.tenants.routing import Copy

FIRST_POLL_S: Final = 1.0
"""How long the first routes wait for all catalogs, any of which may have a later epoch."""

_SurveyKey = tuple[tuple[Endpoint, ...], UpstreamTls | None]


class Connections:
    """Connects to the configured clusters, polls their catalogs and reports to them.

    `on_connected` follows each update of `clusters`, and `on_first_poll_end` the time limit of their first polls.
    `on_polled` and `on_revoked` are the callbacks of `Cluster`. `on_endpoint_change` gets the name of a cluster.
    """

    def __init__(
        self,
        config: ProxyConfig,
        operator: Operator,
        output: Output,
        spawn: Spawn,
        logger: Logger,
        *,
        on_connected: Callable[[], None],
        on_polled: Callable[[Collection[str] | None], None],
        on_revoked: Callable[[], None],
        on_first_poll_end: Callable[[], None],
        on_endpoint_change: Callable[[str], None],
    ) -> None:
        self._config = config
        self._output = output
        self._spawn = spawn
        self._logger = logger
        self._on_connected = on_connected
        self._on_polled = on_polled
        self._on_revoked = on_revoked
        self._on_first_poll_end = on_first_poll_end
        self._on_endpoint_change = on_endpoint_change
        self._loop = asyncio.get_running_loop()
        self._entries: dict[str, ClusterEntry] = {}
        self._surveys: dict[_SurveyKey, tuple[EndpointSurvey, asyncio.Task[None]]] = {}
        self._pollers: dict[str, asyncio.Task[None]] = {}
        self._home_poller: asyncio.Task[None] | None = None
        self._first_poll_until = 0.0
        self._reporters: dict[Cluster, Reporter] = {}
        self.new_reporter: Callable[[Upstream], Reporter] | None = None
        """Set before the first `apply` if the worker reports to the clusters."""
        self.clusters: dict[str, Cluster] = {}
        """The clusters whose catalogs are read, by name."""
        self.home = self._new_cluster(ClusterEntry("--endpoints", tuple(config.endpoints)), operator)
        """The cluster of the default keyspace."""

    @property
    def all(self) -> list[Cluster]:
        """The clusters, beginning with that of the default keyspace."""
        return [self.home, *self.clusters.values()]

    @property
    def knows_all_clusters(self) -> bool:
        """Whether it is settled to which clusters the configured endpoints belong."""
        return all(survey.is_settled for survey, _ in self._surveys.values())

    @property
    def knows_all_catalogs(self) -> bool:
        """Whether every configured endpoint's cluster has responded to its last poll."""
        is_polled = all(cluster.poll_state is PollState.SUCCEEDED for cluster in self.clusters.values())
        return is_polled and all(survey.is_complete for survey, _ in self._surveys.values())

    @property
    def has_polled_all(self) -> bool:
        """Whether a poll of each cluster has succeeded or failed."""
        return all(cluster.poll_state is not PollState.PENDING for cluster in self.clusters.values())

    @property
    def awaits_first_polls(self) -> bool:
        """Whether no route may be chosen yet, because a cluster that has not responded may have a later epoch."""
        if self._loop.time() >= self._first_poll_until:
            return False
        return not (self.has_polled_all and all(survey.has_run for survey, _ in self._surveys.values()))

    def is_outdated(self, name: str, since: float) -> bool:
        """Whether some responsive cluster has not been polled for this keyspace after `since`."""
        return any(cluster.is_outdated(name, since) for cluster in self.clusters.values())

    def refresh(self, name: str) -> None:
        """Polls this keyspace's entries in all clusters, without waiting for the interval."""
        for cluster in self.clusters.values():
            cluster.refresh(name)

    def apply(self, file: NamespacesFile, *, reads_catalogs: bool, reads_home_revocations: bool) -> None:
        """Applies a new configuration. A cluster with unchanged endpoints and TLS settings keeps its connection."""
        config = self._config
        self.home.entry = replace(self.home.entry, operator=endpoints_operator(config, file))
        self.home.holds_calls = reads_home_revocations
        if reads_home_revocations and self._home_poller is None:
            self._home_poller = self._spawn(self.home.poll_forever())
        operator = default_operator(config, file)
        entries = file.clusters or (ClusterEntry("default", tuple(config.endpoints)),)
        self._entries = {
            item.name: replace(item, operator=item.operator or operator) for item in entries if reads_catalogs
        }
        self._update_surveys()
        self._connect()

    def _update_surveys(self) -> None:
        survey_keys = {(item.endpoints, item.tls) for item in self._entries.values()}
        for key in self._surveys.keys() - survey_keys:
            self._surveys.pop(key)[1].cancel()
        for endpoints, tls in survey_keys - self._surveys.keys():
            survey = EndpointSurvey(endpoints, dial_options(self._config, self._logger, tls), self._connect)
            self._surveys[endpoints, tls] = survey, self._spawn(survey.run())

    def _connect(self) -> None:
        """Connects to each entry's cluster, or to each of them if its endpoints belong to several."""
        desired, ids = self._desired_clusters()
        previous = {name: cluster.revoked for name, cluster in self.clusters.items()}
        renamed = frozenset[bytes]().union(*(previous[name] for name in previous.keys() - desired.keys()))
        polled = [item for cluster in self.clusters.values() for item in cluster.copies.items()]
        self._update_existing(desired, ids)
        if desired and not self.clusters:
            self._first_poll_until = self._loop.time() + FIRST_POLL_S
            self._loop.call_later(FIRST_POLL_S, self._end_first_poll)
        for name in desired.keys() - self.clusters.keys():
            cluster = self.clusters[name] = self._new_cluster(desired[name])
            cluster.revoked = previous.get(name, renamed)  # until its first poll; a new name may be any removed one
            cluster.copies.update(_inherited_copies(polled, name, ids.get(name)))
            self._pollers[name] = self._spawn(cluster.run())
        self._on_connected()

    def _desired_clusters(self) -> tuple[dict[str, ClusterEntry], dict[str, int]]:
        """Returns the clusters by name, and the IDs of those that a survey has told apart."""
        desired: dict[str, ClusterEntry] = {}
        ids: dict[str, int] = {}
        for entry in self._entries.values():
            groups = self._surveys[entry.endpoints, entry.tls][0].groups
            if not groups:
                desired[entry.name] = entry
            for cluster_id, endpoints in groups.items():
                name = f"{entry.name}/{cluster_id:x}"
                desired[name] = replace(entry, name=name, endpoints=endpoints)
                ids[name] = cluster_id
        return desired, ids

    def _update_existing(self, desired: dict[str, ClusterEntry], ids: dict[str, int]) -> None:
        """Updates the clusters that keep their connection, and removes the others."""
        for name, cluster in list(self.clusters.items()):
            new = desired.get(name)
            old = cluster.entry
            if new is not None and new.tls == old.tls and (new.endpoints == old.endpoints or name in ids):
                if new.endpoints != old.endpoints:
                    cluster.upstream.replace(new.endpoints)
                cluster.entry = new
            else:
                del self.clusters[name]
                # Calls in flight may finish.
                self._loop.call_later(hold_timeout_s(None), self._pollers.pop(name).cancel)

    def _new_cluster(self, entry: ClusterEntry, operator: Operator | None = None) -> Cluster:
        cluster = Cluster(entry, self._config, self._logger, self._output, self._on_polled, self._on_revoked, operator)
        cluster.upstream.add_change_listener(partial(self._on_endpoint_change, entry.name))
        return cluster

    def _end_first_poll(self) -> None:
        self._first_poll_until = 0.0
        self._on_first_poll_end()

    def update_reporters(self) -> None:
        """Reports once to each cluster. That of the default keyspace is usually among the others."""
        clusters = list(self.clusters.values())
        home = self.home
        if home.id and all(item.id != home.id and item.entry.endpoints != home.entry.endpoints for item in clusters):
            clusters.append(home)
        for cluster in [cluster for cluster in self._reporters if cluster not in clusters]:
            self._reporters.pop(cluster).close()
        for cluster in clusters:
            if cluster not in self._reporters and self.new_reporter is not None:
                self._reporters[cluster] = self.new_reporter(cluster.upstream)
                self._reporters[cluster].ignores_catalog = cluster is home

    def stop_reports(self) -> None:
        self.new_reporter = None
        for reporter in self._reporters.values():
            reporter.close()

    def metrics(self) -> MetricValues:
        clusters = self.clusters.items()
        return {
            "kvorum_grpc_proxy_cluster_up": [
                [[name], int(item.poll_state is PollState.SUCCEEDED)] for name, item in clusters
            ],
            "kvorum_grpc_proxy_operator_login_rejected": [
                [[name], int(item.operator.is_rejected)] for name, item in clusters
            ],
        }


def _inherited_copies(polled: list[tuple[str, list[Copy]]], name: str, cluster_id: int | None) -> dict[str, list[Copy]]:
    """Returns the copies that were polled from this cluster through its previous connection.

    Without them, an older or unrelated copy would win until the first poll.
    """
    return {
        keyspace: [item._replace(route=item.route._replace(cluster=name)) for item in copies]
        for keyspace, copies in polled
        if copies[0].route.cluster == name or copies[0].route.cluster_id == cluster_id
    }
