"""A front's listening sockets, and the server behind each kind of them."""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from functools import partial

from kvorum.base.protocol.keyspaces import ROUTES
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.limits import GRPC_OVERHEAD_BYTES, ServerLimits
from kvorum.base.wire.server import CLOSED_FOR_VIOLATION, Server
from kvorum.base.wire.transport.acceptor import Acceptor, RejectionLog, Tls
from kvorum.node.front.core import Front
from kvorum.node.front.http.metrics import traffic_metrics
from kvorum.node.front.http.routes import ClientHttp, MetricsHttp
from kvorum.node.processes.child import ChildContext, Listener, ListenerKind
from kvorum.node.tls import reloading_server_context
from kvorum.server.grpc_metrics import grpc_metrics


class Listeners:
    """Listeners that serve the same protocols with the same security share one server.

    `http_for` returns the HTTP endpoints of a listener, or None if it serves only gRPC.
    """

    def __init__(self, front: Front, http_for: Callable[[Listener], MetricsHttp | ClientHttp | None]) -> None:
        self._child = child = front.child
        self._logger = logger = front.runtime.logger
        self._has_tenants = lambda: front.calls.windows.has_tenants
        self._pool = front.pool
        self._acceptors: list[Acceptor] = []
        self._rejection_log = RejectionLog(logger, "rejected connection on client endpoint", time.monotonic)
        settings = child.config.client_tls
        self._contexts = None if settings is None else reloading_server_context(settings, logger)
        self._servers: dict[tuple[ListenerKind, bool], Server] = {}
        violations = RejectionLog(logger, CLOSED_FOR_VIOLATION, time.monotonic)
        unary, streams = front.handlers.all_unary(), front.handlers.all_streams()
        for listener in child.listeners:
            serves, http = listener.serves, http_for(listener)
            has_grpc = serves in (ListenerKind.ALL, ListenerKind.GRPC)
            # On such a TLS listener etcd uses Go's HTTP server, which does not limit pings (G12).
            limits_pings = not listener.is_secure or serves is ListenerKind.GRPC
            self._servers[serves, listener.is_secure] = Server(
                unary=unary if has_grpc else {},
                streams=streams if has_grpc else {},
                limits=_server_limits(child, limits_pings),
                http1=http,
                http2=http if listener.is_secure else None,  # with TLS, HTTP clients may also negotiate HTTP/2 (HT21)
                request_context=front.calls.request_context,
                on_violation=violations.report,
                is_ready=lambda: bool(front.member.leader) and not front.member.is_joining,
                pool=front.pool,
            )
        for server in self.servers:
            front.metric_sources += (partial(_default_metrics, server), partial(_named_metrics, server))

    @property
    def servers(self) -> list[Server]:
        return list(self._servers.values())

    @property
    def client_servers(self) -> list[Server]:
        return [server for (serves, _), server in self._servers.items() if serves is not ListenerKind.METRICS]

    def tls_context(self) -> ssl.SSLContext | None:
        """The context of the next handshake; None without TLS, or while its files have never been usable."""
        return self._contexts.usable() if self._contexts else None

    def open(self, *, for_metrics: bool) -> None:
        listeners = [item for item in self._child.listeners if (item.serves is ListenerKind.METRICS) is for_metrics]
        for fd in dict.fromkeys(listener.fd for listener in listeners):
            self._acceptors.append(self._open(fd, [listener for listener in listeners if listener.fd == fd]))

    def _open(self, fd: int, listeners: Sequence[Listener]) -> Acceptor:
        """Serves one socket, which a TLS and a plaintext listener may share."""
        servers = {listener.is_secure: self._servers[listener.serves, listener.is_secure] for listener in listeners}
        plain, secure, tls = servers.get(False), servers.get(True), None
        if secure is not None:
            assert self._contexts is not None, "a secure listener without TLS settings"
            tls = Tls(self._contexts, secure.protocol_factory, self._rejection_log, secure.ping_protocol_factory)
        return Acceptor(
            socket.socket(fileno=fd),
            self._logger,
            plain=None if plain is None else plain.protocol_factory,
            tls=tls,
            is_for_monitoring=listeners[0].serves is ListenerKind.METRICS,
            has_tenants=self._has_tenants,
            pool=self._pool,
        )

    async def stop_accepting(self) -> None:
        """Accepts no further connections or calls."""
        for acceptor in self._acceptors:
            acceptor.close()
        await asyncio.gather(*(server.stop_accepting() for server in self.servers))


def _default_metrics(server: Server) -> MetricValues:
    routes = {path: route for path, route in server.routes.items() if not path.startswith(ROUTES)}
    return grpc_metrics(routes) | traffic_metrics(server.bytes_received, server.bytes_sent)


def _named_metrics(server: Server) -> MetricValues:
    """Calls of named keyspaces count under the same methods."""
    used = ((path, route) for path, route in server.routes.items() if route.started and path.startswith(ROUTES))
    return grpc_metrics({path.removeprefix(ROUTES): route for path, route in used})


def _server_limits(child: ChildContext, limits_pings: bool) -> ServerLimits:
    config = child.config
    return ServerLimits(
        message_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        max_stream_window_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        http1_body_bytes=config.max_request_bytes + GRPC_OVERHEAD_BYTES,
        max_concurrent_streams=config.max_concurrent_streams,
        keepalive_min_time_s=config.grpc_keepalive_min_time_s if limits_pings else None,
        keepalive_interval_s=config.grpc_keepalive_interval_s,
        keepalive_timeout_s=config.grpc_keepalive_timeout_s,
    )
