"""Serves the web console and the JSON API on the proxy's client port.

A browser is identified like any other client: a tenant sees only its own keys and metrics.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from functools import partial
from typing import Any, Final

import orjson

from kvorum import errors
from kvorum.base.net.http_paths import redirect
from kvorum.base.protocol.methods import RANGE
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.call import CallbackCall
from kvorum.base.wire.exchange import JSON, Exchange, Request
from kvorum.base.wire.peer import Peer
from kvorum.base.wire.routes import UnaryHandler
from kvorum.errors import ApiError, Status
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.proxy.callers.resolver import Callers
from kvorum.proxy.http.routes import HttpRoutes
from kvorum.proxy.tenants.tenant import Tenant
from kvorum.server.console import queries
from kvorum.server.console.files import NO_STORE, ROOT, SECURITY_HEADERS, ServerKind, redirect_browser, send_file
from kvorum.server.http_access import HttpAccess
from kvorum.server.json_api.call import head_of, respond_with_error
from kvorum.server.json_api.gateway import BETA_PREFIX, PREFIX, JsonGateway

USAGE_PATH: Final = f"{ROOT}/api/use"

SUBTREES: Final = (PREFIX.rstrip("/"), ROOT)

COUNT_ALL: Final = RangeRequest(key=b"\0", range_end=b"\0", count_only=True).SerializeToString()


class ConsoleHttp:
    """The HTTP router of the client port: console, JSON gateway, and `pages` for all other paths."""

    def __init__(
        self, access: HttpAccess, pages: HttpRoutes, gateway: JsonGateway, usage: UsageEndpoint, *, has_tenants: bool
    ) -> None:
        self._access = access
        self._pages = pages
        self._gateway = gateway
        self._usage = usage
        self._queries = queries.Queries(usage.find_tenant)
        self._server_kind = ServerKind.TENANT_PROXY if has_tenants else ServerKind.PROXY

    def handle(self, exchange: Exchange) -> None:
        request = self._access.admit(exchange)
        if request is None:
            return
        redirection = redirect(exchange.method, exchange.target, SUBTREES)
        if redirection is not None:
            exchange.respond(*redirection)
        elif request.path.startswith((PREFIX, BETA_PREFIX)):
            self._gateway.handle(request)
        elif not request.path.startswith(f"{ROOT}/"):
            if not redirect_browser(request):
                self._pages.handle(exchange)
        elif not request.require_method("GET"):
            pass
        elif request.path == USAGE_PATH:
            self._usage.serve(request)
        elif request.path.startswith(queries.PATH):
            self._queries.serve(request, self._gateway)
        else:
            send_file(request, self._server_kind)


class UsageEndpoint:
    """The console's usage endpoint. A caller is authorized by a read through `range_`, the proxy's own handler.

    `metrics` returns the metrics of all workers, `spawn` runs a coroutine, and `now` is the loop's clock.
    """

    def __init__(
        self,
        callers: Callers,
        range_: UnaryHandler,
        metrics: Callable[[], Awaitable[MetricValues]],
        spawn: Callable[[Awaitable[None]], object],
        now: Callable[[], float],
    ) -> None:
        self._callers = callers
        self._range = range_
        self._metrics = metrics
        self._spawn = spawn
        self._now = now

    def find_tenant(self, peer: Peer, head: Any) -> Tenant | None:
        """None also for a caller whose call would fail, or whose token is not checked yet."""
        found = self._callers.tenant_at(peer, head)
        return found if isinstance(found, Tenant) else None

    def serve(self, request: Request) -> None:
        head: Any = head_of(request, RANGE, None)
        if head is not None:
            on_counted = partial(self._on_counted, request, head)
            self._range(CallbackCall(on_counted, peer=request.exchange.peer), head, COUNT_ALL)

    def _on_counted(self, request: Request, head: Any, result: bytes | Status) -> None:
        if isinstance(result, Status) and result != errors.PERMISSION_DENIED:  # that error follows the authentication
            respond_with_error(request, *result)
            return
        keys = None if isinstance(result, Status) else RangeResponse.FromString(result).count
        try:
            caller = self._callers.resolve(request.exchange.peer, head)
        except ApiError as error:
            respond_with_error(request, *error.status)
        else:
            self._spawn(self._send_usage(request, caller.tenant, keys))

    async def _send_usage(self, request: Request, tenant: Tenant | None, keys: int | None) -> None:
        metrics = await self._metrics()
        usage = proxy_usage(metrics) if tenant is None else tenant_usage(tenant, metrics)
        if keys is not None:
            usage["keys"] = keys
        request.respond(200, (JSON, NO_STORE, *SECURITY_HEADERS), orjson.dumps({"at": self._now(), **usage}))


def tenant_usage(tenant: Tenant, metrics: MetricValues) -> dict[str, Any]:
    """One tenant's limits, and its usage across all workers."""

    def tenant_value(name: str) -> int | None:
        return next((number for labels, number in metrics.get(name, ()) if labels == [tenant.name]), None)

    return {
        "tenant": tenant.name,
        **({"keyspace": tenant.keyspace} if tenant.keyspace else {}),
        "requests": tenant_value("kvorum_grpc_proxy_tenant_requests_total"),
        "watches": tenant_value("kvorum_grpc_proxy_tenant_watches"),
        "keys": tenant_value("kvorum_grpc_proxy_tenant_keys"),
        "bytes": tenant_value("kvorum_grpc_proxy_tenant_bytes"),
        "leases": tenant_value("kvorum_grpc_proxy_tenant_leases"),
        "written_bytes": tenant_value("kvorum_grpc_proxy_tenant_written_bytes_total"),
        "read_bytes": tenant_value("kvorum_grpc_proxy_tenant_read_bytes_total"),
        "limits": asdict(tenant.limits),
        "refused": {
            limit: count
            for (name, limit), count in metrics.get("kvorum_grpc_proxy_tenant_refused_total", ())
            if name == tenant.name
        },
    }


def proxy_usage(metrics: MetricValues) -> dict[str, Any]:
    return {
        "tenant": None,
        "requests": sum(number for _, number in metrics["grpc_server_started_total"]),
        "clients": metrics["kvorum_grpc_proxy_client_connections"],
        "shared_watches": metrics["etcd_grpc_proxy_watchers_coalescing_total"],
        "cache_hits": metrics["etcd_grpc_proxy_cache_hits_total"],
        "cache_misses": metrics["etcd_grpc_proxy_cache_misses_total"],
        "workers": metrics["kvorum_grpc_proxy_workers"],
    }
