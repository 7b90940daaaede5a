"""The proxy's HTTP routes: its own two pages, and forwarding for all other paths."""

from typing import Final

import orjson

from kvorum.base.wire.exchange import JSON, Exchange, Request
from kvorum.node.v2proxy.endpoints import Endpoints
from kvorum.node.v2proxy.forward import Forwarder
from kvorum.node.v2proxy.metrics import Metrics
from kvorum.server.http_access import HttpAccess

CONFIG_PATH: Final = "/v2/config/local/proxy"
METRICS_TYPE: Final = (b"Content-Type", b"text/plain; version=0.0.4; charset=utf-8")


class Routes:
    def __init__(self, endpoints: Endpoints, forwarder: Forwarder, metrics: Metrics, *, read_only: bool) -> None:
        self._endpoints = endpoints
        self._forwarder = forwarder
        self._metrics = metrics
        self._read_only = read_only

    def serve_client(self, access: HttpAccess, exchange: Exchange) -> None:
        request = access.admit(exchange)
        if request is None:
            return
        if request.method == "CONNECT" or (self._read_only and request.method != "GET"):
            request.respond(501, (), b"")
        elif request.path == "/metrics":
            self._serve_metrics(request)
        elif request.path != CONFIG_PATH:
            self._forwarder.forward(request)
        elif request.require_method("GET"):
            page = {"endpoints": [str(url) for url in self._endpoints.urls]}
            request.respond(200, (JSON,), orjson.dumps(page, option=orjson.OPT_APPEND_NEWLINE))

    def serve_monitor(self, exchange: Exchange) -> None:
        """A listener of --listen-metrics-urls: the proxy's metrics, and a member's health."""
        request = Request(exchange)
        if request.path == "/metrics":
            self._serve_metrics(request)
        elif request.raw_path not in ("/health", "/livez", "/readyz"):
            request.not_found()
        elif request.require_method("GET"):
            self._forwarder.forward(request)

    def _serve_metrics(self, request: Request) -> None:
        if request.require_method("GET"):
            request.respond(200, (METRICS_TYPE,), self._metrics.render())
