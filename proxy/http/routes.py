"""The proxy's version, health and metrics endpoints, for itself and for the cluster (PX23, PX24)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import orjson

from kvorum import API_VERSION
from kvorum.base.net.http_paths import redirect
from kvorum.base.runtime.lazy_imports import LOAD_ERRORS
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.upstream.upstream import Upstream
from kvorum.base.wire.exchange import JSON, NO_SNIFF, TEXT, Exchange, Request
from kvorum.base.wire.tls import HTTP1_ALPN
from kvorum.proxy.http import health
from kvorum.proxy.http.fetch import FetchFailed, fetch
from kvorum.proxy.keyspaces.service import KeyspaceService
from kvorum.proxy.metrics.workers import WorkerMetrics
from kvorum.proxy.operator.own_calls import OwnCore
from kvorum.proxy.settings.config import ProxyConfig
from kvorum.proxy.settings.tls import certificate_files, reloading_upstream_context

if TYPE_CHECKING:
    from kvorum.server.profiling.routes import ProfileRoutes

METRICS_CONTENT_TYPE: Final = (b"Content-Type", b"text/plain; version=0.0.4")
HEALTHY: Final = b'{"health":"true","reason":""}'

_MINOR_VERSION: Final = API_VERSION.rpartition(".")[0] + ".0"
VERSIONS: Final = orjson.dumps({"etcdserver": API_VERSION, "etcdcluster": _MINOR_VERSION, "storage": _MINOR_VERSION})
"""Clients choose the JSON API's path by these. The proxy serves that API itself, for any number of clusters."""


class HttpRoutes:
    """The router for health and metrics, on the client port and at --metrics-addr. `spawn` runs a coroutine."""

    def __init__(
        self,
        config: ProxyConfig,
        upstream: Upstream,
        keyspaces: KeyspaceService,
        workers: WorkerMetrics,
        profiles: ProfileRoutes | None,
        spawn: Callable[[Awaitable[None]], object],
        logger: Logger,
    ) -> None:
        self._config = config
        self._upstream = upstream
        self._keyspaces = keyspaces
        self._workers = workers
        self._profiles = profiles
        self._spawn = spawn
        self._member_tls = reloading_upstream_context(config.upstream_tls, logger, HTTP1_ALPN)
        self._rendering = asyncio.Lock()
        self.is_draining = False

    def handle(self, exchange: Exchange, *, is_client_port: bool = True) -> None:
        redirection = redirect(exchange.method, exchange.target)
        if redirection is not None:
            exchange.respond(*redirection)
            return
        request = Request(exchange)
        path = request.raw_path
        if self._profiles is not None and f"{path}/".startswith("/debug/pprof/"):
            self._profiles.serve(request, partial(self._authorize_profile, is_client_port))
        elif path not in ("/metrics", "/health", "/proxy/metrics", "/proxy/health", "/version"):
            request.not_found()
        elif exchange.method not in ("GET", "HEAD"):
            request.text(405, "Method Not Allowed\n", (b"Allow", b"GET"))
        elif path == "/version":
            exchange.respond(200, (JSON,), VERSIONS)
        elif path.endswith("/health"):
            self._serve_health(exchange, path, is_client_port)
        elif denial := self._metrics_denial(exchange, is_client_port):
            request.text(403, denial)
        elif path == "/proxy/metrics":
            self._spawn(self._send_own_metrics(exchange))
        else:
            self._spawn(self._send_member_metrics(exchange))

    def _serve_health(self, exchange: Exchange, path: str, is_client_port: bool) -> None:
        if self.is_draining:
            _send_health(exchange, "the proxy is draining")
        elif not self._workers.all_ready:
            self._spawn(self._check_once_ready(exchange, is_client_port))
        elif self._keyspaces.is_used and self._keyspaces.is_serving:
            _send_health(exchange, None)  # a load balancer must not drop every proxy because one cluster is down
        else:
            self._spawn(self._check_health(exchange, with_watch=path == "/proxy/health"))

    def _metrics_denial(self, exchange: Exchange, is_client_port: bool) -> str:
        """Returns the reason why this client may not read the metrics, or an empty string."""
        keyspaces = self._keyspaces
        if not (keyspaces.is_used or self._config.namespaces_file):
            return ""
        if is_client_port:
            return "with tenants, metrics are served only at --metrics-addr\n"
        if keyspaces.catalog.is_tenant(exchange):
            return "metrics are not served to a tenant's certificate\n"
        if keyspaces.catalog.is_revoked_or_agent(exchange):
            return "metrics are not served to a revoked name or a certificate from --agent-ca-file\n"
        return ""

    async def _check_health(self, exchange: Exchange, *, with_watch: bool) -> None:
        _send_health(exchange, await health.check(OwnCore(self._upstream, None), with_watch=with_watch))

    async def _check_once_ready(self, exchange: Exchange, is_client_port: bool) -> None:
        if await self._workers.wait_until_ready():
            self.handle(exchange, is_client_port=is_client_port)
        else:
            _send_health(exchange, "a worker is starting, or has not read the catalog of an active cluster")

    def _authorize_profile(self, is_client_port: bool, request: Request, on_done: Callable[..., None]) -> None:
        """The proxy has no users of its own, so the listener distinguishes the operator from clients."""
        if is_client_port:
            on_done((403, "profiles are served only at --metrics-addr"))
        elif self._keyspaces.catalog.is_tenant(request.exchange):
            on_done((403, "profiles are not served to a tenant's certificate"))
        elif self._keyspaces.catalog.is_revoked_or_agent(request.exchange):
            on_done((403, "profiles are not served to a revoked name or a certificate from --agent-ca-file"))
        else:
            on_done(None)

    async def _send_own_metrics(self, exchange: Exchange) -> None:
        values = await self._workers.metrics()
        try:
            async with self._rendering:
                page = await asyncio.get_running_loop().run_in_executor(None, _render, values, self._config)
        except LOAD_ERRORS as error:
            exchange.respond(503, (TEXT, NO_SNIFF), f"cannot render the metrics: {error}\n".encode())
        else:
            exchange.respond(200, (METRICS_CONTENT_TYPE,), page)

    async def _send_member_metrics(self, exchange: Exchange) -> None:
        """Serve the metrics of the first member that responds, trying them in random order."""
        endpoints = self._upstream.endpoints.all
        random.shuffle(endpoints)
        for endpoint in endpoints:
            uses_tls = self._config.upstream_tls.is_enabled if endpoint.secure is None else endpoint.secure
            try:
                page = await fetch(endpoint, "/metrics", self._member_tls if uses_tls else None)
            except FetchFailed:
                continue
            exchange.respond(200, (METRICS_CONTENT_TYPE,), page)
            return
        exchange.respond(500, (TEXT, NO_SNIFF), b"Internal server error\n")


class OperatorRoutes(NamedTuple):
    """The router of --metrics-addr."""

    routes: HttpRoutes

    def handle(self, exchange: Exchange) -> None:
        self.routes.handle(exchange, is_client_port=False)


def _render(values: MetricValues, config: ProxyConfig) -> bytes:
    from kvorum.base.wire.tls.expiry import certificate_metrics
    from kvorum.proxy.http.exporter import render  # imports a large library

    return render({**values, **certificate_metrics(certificate_files(config))})


def _send_health(exchange: Exchange, reason: str | None) -> None:
    if reason is None:
        exchange.respond(200, (JSON,), HEALTHY)
    else:
        exchange.respond(503, (JSON,), orjson.dumps({"health": "false", "reason": reason}))
