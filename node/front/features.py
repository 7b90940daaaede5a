"""Adds the features that flags enable to a front. One method registers each feature's handlers, metrics and shutdown.

Several are imported only when they are enabled, because they slow the start or need optional packages.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import orjson

from kvorum.base.protocol.methods import CLIENTS_LIST, CLIENTS_REPORT, HEALTH_CHECK, WATCH
from kvorum.base.wire.exchange import Request
from kvorum.base.wire.limits import GRPC_OVERHEAD_BYTES
from kvorum.node.config import MetricsDetail
from kvorum.node.front.clients import ClientsService
from kvorum.node.front.console.clients import ClientsPage
from kvorum.node.front.console.keyspace_api import KeyspaceApi
from kvorum.node.front.console.routes import Console
from kvorum.node.front.console.service import ConsoleService
from kvorum.node.front.core import Front
from kvorum.node.front.epoch import with_epoch
from kvorum.node.front.grpc_latency import GrpcLatency
from kvorum.node.front.handlers import ByPath, Handlers
from kvorum.node.front.http.health_checks import HealthChecks
from kvorum.node.front.http.member_probes import LocalMemberView
from kvorum.node.front.http.metrics import traffic_metrics
from kvorum.node.front.http.routes import ClientHttp, HttpRoutes, MetricsHttp
from kvorum.node.front.keyspaces.operators import may_list_keyspaces
from kvorum.node.processes.child import Listener, ListenerKind
from kvorum.server.console.queries import Queries
from kvorum.server.grpc_metrics import grpc_metrics
from kvorum.server.http_access import HttpAccess, one_of
from kvorum.server.json_api.gateway import JsonGateway

if TYPE_CHECKING:
    from kvorum.server.audit.calls import Auditor
    from kvorum.server.audit.log import AuditLog

HttpHandler = Callable[[Request], None]


class Features:
    """At shutdown, the shell runs `before_drain`, waits for the calls in flight, and runs `after_drain`."""

    def __init__(self, front: Front) -> None:
        self._front = front
        self._config = front.child.config
        self._runtime = front.runtime
        self.before_drain: list[Callable[[], None]] = []
        self.after_drain: list[Callable[[], Awaitable[None] | None]] = []
        self.auditor: Auditor | None = None
        self.view = LocalMemberView(front.child, front.member, front.shared.states)
        self._routes = self._add_health_and_metrics()
        self.clients = self._add_client_list()
        # The order matters: a feature that serves calls itself uses the handlers as the earlier ones have wrapped them.
        unaudited = front.handlers.unary
        self.v2 = self._add_v2(unaudited, self._add_audit())
        audited = front.handlers
        self._add_latency_histograms()
        self._add_tracing()
        self._gateway = self._add_json_gateway()
        self._console = self._add_console(audited)
        self._profiles = self._add_profiling()

    def http_for(self, listener: Listener) -> MetricsHttp | ClientHttp | None:
        """The HTTP endpoints of a listener, or None if it serves only gRPC."""
        if listener.serves is ListenerKind.METRICS:
            return MetricsHttp(self._routes)
        if listener.serves is ListenerKind.GRPC:
            return None
        config = self._config
        access = HttpAccess(
            cors=config.cors, hosts=config.host_whitelist, tls=listener.is_secure, is_own_host=one_of(config.own_hosts)
        )
        return ClientHttp(access, self._routes, self._gateway, self._console, self.v2, self._profiles)

    def _add_health_and_metrics(self) -> HttpRoutes:
        checks = HealthChecks(self.view, self._runtime.call_later, self._config.request_timeout_s)
        is_operator = partial(may_list_keyspaces, self._front.member)
        routes = HttpRoutes(self.view, checks, self._runtime.run_in_thread, is_operator, self.view.tls_files())
        self._front.metric_sources.append(routes.metrics)
        unary = self._front.handlers.unary
        unary[HEALTH_CHECK] = with_epoch(self._front.member, unary[HEALTH_CHECK])
        return routes

    def _add_client_list(self) -> ClientsService:
        clients = ClientsService(self._front)
        self._front.handlers.unary[CLIENTS_LIST] = clients.list_handler()
        self._front.handlers.streams[CLIENTS_REPORT] = clients.proxies.open
        self.after_drain.append(clients.close)
        return clients

    def _add_audit(self) -> AuditLog | None:
        if self._config.audit is None:
            return None
        from kvorum.node.front.audit import MemberAuditor
        from kvorum.server.audit.log import open_audit_log

        front = self._front
        log = open_audit_log(self._config.audit, "member", self._config.name, self._runtime.logger)
        auditor = self.auditor = MemberAuditor(log, front.member, front.operators)
        auditor.name_of = front.scopes.name_of
        front.handlers = front.handlers.wrapped(auditor.wrap_unary, auditor.wrap_streams)
        front.scopes.wrappers.append(auditor.wrap_scoped)
        front.metric_sources.append(log.metrics)
        self.after_drain.append(log.close)
        return log

    def _add_v2(self, handlers: ByPath, audit_log: AuditLog | None) -> HttpHandler | None:
        if not self._config.enable_v2:
            return None
        from kvorum.node.front.v2.routes import V2Routes

        v2 = V2Routes(self._front, handlers)
        self._front.calls.notices.on_v2_event = v2.watches.on_event
        self._front.membership_hooks.append(v2.members.on_members)
        self._front.rejection_hooks.append(v2.watches.resume_all)
        self._front.auth_enabled_hooks.append(v2.watches.resume_all)
        self._front.metric_sources.append(v2.metrics)
        if audit_log is None:
            return v2.serve
        from kvorum.node.front.v2.audit import with_audit

        return with_audit(audit_log, v2.calls, v2.serve)

    def _add_latency_histograms(self) -> None:
        if self._config.metrics is MetricsDetail.EXTENSIVE:
            latency = GrpcLatency(self._runtime.now)
            self._front.handlers = self._front.handlers.wrapped(latency.timed)
            self._front.metric_sources.append(latency.metrics)

    def _add_tracing(self) -> None:
        if (settings := self._config.tracing) is not None:
            from kvorum.node.front.tracing.traces import Traces, new_exporter

            traces = Traces(settings, new_exporter(settings, self._runtime.logger))
            self._front.handlers = self._front.handlers.wrapped(traces.wrap_unary, traces.wrap_streams)
            self.after_drain.append(traces.close)

    def _add_json_gateway(self) -> JsonGateway | None:
        if not self._config.enable_grpc_gateway:
            return None
        gateway = self._new_gateway(self._front.handlers.unary, self._front.handlers.streams)
        traffic = gateway.traffic
        self._front.metric_sources.append(
            lambda: grpc_metrics(gateway.routes) | traffic_metrics(traffic.received_bytes, traffic.sent_bytes)
        )
        return gateway

    def _new_gateway(self, unary: ByPath, streams: ByPath) -> JsonGateway:
        member = self._front.member
        return JsonGateway(
            unary=unary,
            streams=streams,
            call_later=self._runtime.call_later,
            run_in_thread=self._runtime.run_in_thread,
            message_bytes=self._config.max_request_bytes + GRPC_OVERHEAD_BYTES,
            uses_cert_auth=lambda: member.client_cert_auth and member.calls.auth_enabled,
            pool=self._front.pool,
            json=orjson,
        )

    def _add_console(self, handlers: Handlers) -> Console | None:
        if not self._config.enable_console or self._gateway is None:
            return None
        console = ConsoleService(self._config, self._front.member, self.view, self._runtime.call_later, self.clients)
        self._front.handlers.unary.update(console.unary)
        pages = console.pages
        pages.serve_clients = ClientsPage(self._front.member, self.clients, console).serve
        pages.json_api = self._gateway.dispatch
        queries = Queries()
        pages.serve_query = partial(queries.serve, gateway=self._gateway)
        open_watch = handlers.named_streams[WATCH]
        pages.keyspace_api = KeyspaceApi(self._new_gateway, handlers.named_unary, open_watch, queries).serve
        return pages

    def _add_profiling(self) -> HttpHandler | None:
        if not self._config.enable_pprof:
            return None
        from kvorum.node.front.http.profiles import profile_routes, require_root

        profiles = profile_routes(self._front.child, self._runtime.logger)
        self.before_drain.append(profiles.finish_early)
        self.after_drain.append(profiles.close)
        return partial(profiles.serve, authorize=partial(require_root, self._front.member))
