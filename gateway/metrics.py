"""Serves the gateway's /health and /metrics at --metrics-addr, from a thread that only reads snapshots."""

import asyncio
import socket
import threading
from collections.abc import Iterator
from typing import Final

import orjson
import uvloop

from kvorum.base.runtime.collector import COLLECTED, collector_metrics
from kvorum.base.telemetry.log import Logger
from kvorum.base.telemetry.prometheus import TolerantProcessCollector, render_series
from kvorum.base.telemetry.series import MetricValues, counter, gauge, sum_metrics
from kvorum.base.wire.exchange import JSON, Exchange, Request
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.server import Server
from kvorum.gateway.health import Rank
from kvorum.gateway.pool import EndpointPool

MAX_CONNECTIONS: Final = 32
RESERVED_FDS: Final = MAX_CONNECTIONS + 8

_ENDPOINT: Final = "kvorum_gateway_endpoint_"

SERIES: Final = {
    series.name: series
    for series in (
        COLLECTED,
        gauge("kvorum_gateway_connections", "Client connections, including those that wait for an endpoint."),
        gauge("kvorum_gateway_connections_max", "The connections that the file descriptor limit allows."),
        counter("kvorum_gateway_rejected_connections_total", "Client connections that reached no endpoint."),
        gauge(f"{_ENDPOINT}up", "1 if the endpoint is active and does not report that it has no leader.", "endpoint"),
        gauge(f"{_ENDPOINT}open_connections", "Client connections that are relayed to the endpoint.", "endpoint"),
        counter(f"{_ENDPOINT}connections_total", "Client connections that the endpoint has accepted.", "endpoint"),
        counter(f"{_ENDPOINT}dial_failures_total", "Failed attempts to connect a client.", "endpoint"),
        counter(f"{_ENDPOINT}deactivations_total", "Times that the endpoint was deactivated.", "endpoint"),
        counter(f"{_ENDPOINT}evicted_connections_total", "Connections closed because it failed.", "endpoint"),
        counter(f"{_ENDPOINT}received_bytes_total", "Bytes relayed from the endpoint.", "endpoint"),
        counter(f"{_ENDPOINT}sent_bytes_total", "Bytes relayed to the endpoint.", "endpoint"),
    )
}


class MetricsServer:
    """Serves until the process exits. The gateway's event loop calls `publish` at each tick."""

    def __init__(self, listener: socket.socket, pool: EndpointPool, log: Logger) -> None:
        self._pool = pool
        self._process = TolerantProcessCollector(registry=None)
        self._snapshot: tuple[MetricValues, bool] = {}, False
        # Each of asyncio's own transports is a reference cycle.
        threading.Thread(target=uvloop.run, args=(self._serve(listener, log),), daemon=True).start()

    def publish(self, connections: int, connections_max: int, rejected: int) -> None:
        values = sum_metrics(self._endpoint_metrics())  # an endpoint may be listed twice
        values["kvorum_gateway_connections"] = connections
        values["kvorum_gateway_connections_max"] = connections_max
        values["kvorum_gateway_rejected_connections_total"] = rejected
        self._snapshot = values, any(target.rank < Rank.NOT_READY for target in self._pool.monitor.candidates())

    def handle(self, exchange: Exchange) -> None:
        request = Request(exchange)
        values, is_healthy = self._snapshot
        if request.path not in ("/health", "/metrics"):
            request.text(404, "404 page not found\n")
        elif exchange.method not in ("GET", "HEAD"):
            request.respond(405, ((b"Allow", b"GET"),), b"Method Not Allowed\n")
        elif request.path == "/metrics":
            content_type = (b"Content-Type", b"text/plain; version=0.0.4")
            request.respond(200, (content_type,), render_series(SERIES, values | collector_metrics(), self._process))
        else:
            body = {
                "health": "true" if is_healthy else "false",
                "reason": "" if is_healthy else "no endpoint is ready",
                "endpoints": {name: bool(is_up) for (name,), is_up in values.get(f"{_ENDPOINT}up", ())},
            }
            request.respond(200 if is_healthy else 503, (JSON,), orjson.dumps(body))

    def _endpoint_metrics(self) -> Iterator[MetricValues]:
        for index, state in enumerate(self._pool.states):
            targets = [target for target in self._pool.monitor.targets if target.index == index]
            values = {
                "up": int(any(target.is_listed and target.rank < Rank.NOT_READY for target in targets)),
                "open_connections": sum(target.traffic.connections for target in targets),
                "connections_total": state.connections,
                "dial_failures_total": state.dial_failures,
                "deactivations_total": state.deactivations,
                "evicted_connections_total": state.evicted_connections,
                "received_bytes_total": state.received_bytes + sum(target.traffic.received_bytes for target in targets),
                "sent_bytes_total": state.sent_bytes + sum(target.traffic.sent_bytes for target in targets),
            }
            yield {_ENDPOINT + name: [[[str(state.endpoint)], value]] for name, value in values.items()}

    async def _serve(self, listener: socket.socket, log: Logger) -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(
            lambda _, context: log.warn("cannot serve metrics", error=str(context.get("exception", context["message"])))
        )
        server = Server(unary={}, streams={}, limits=ServerLimits(connections=MAX_CONNECTIONS), http1=self)
        # The backlog also bounds the sockets that are accepted before the limit applies.
        await (await loop.create_server(server.protocol_factory, sock=listener, backlog=8)).serve_forever()
