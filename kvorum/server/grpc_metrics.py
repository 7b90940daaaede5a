"""The per-method gRPC counters of members and proxies."""

from collections.abc import Mapping
from typing import Final

from kvorum.base.protocol.methods import HEALTH_WATCH, OPERATOR_SNAPSHOT, OPERATOR_WATCH
from kvorum.base.telemetry.series import MetricValues
from kvorum.base.wire.routes import Route
from kvorum.errors import CODE_NAMES
from kvorum.server.json_api.routes import METHODS

GRPC_TYPES: Final = {(False, False): "unary", (False, True): "server_stream", (True, True): "bidi_stream"}
"""The label grpc_type, by which side streams: (client, server)."""


def grpc_metrics(routes: Mapping[str, Route], invalid_code: str = "Unknown") -> MetricValues:
    """The grpc_server_* metrics. Only status codes that occurred are included: a member's exporter adds the thousand
    zeros, which more frequent consumers do not need."""
    started, handled, received, sent = [], [], [], []
    for path, route in routes.items():
        labels = method_labels(path)
        started.append([labels, route.started])
        received.append([labels, route.received])
        sent.append([labels, route.sent_messages])
        counts = {"OK": route.ok} if route.ok else {}
        for code, count in route.failed.items():
            name = CODE_NAMES.get(code) or invalid_code.format(code)
            counts[name] = counts.get(name, 0) + count
        handled += [[[name, *labels], count] for name, count in counts.items()]
    return {
        "grpc_server_started_total": started,
        "grpc_server_handled_total": handled,
        "grpc_server_msg_received_total": received,
        "grpc_server_msg_sent_total": sent,
    }


def method_labels(path: str) -> list[str]:
    service, _, method = path[1:].partition("/")
    return [method, service, grpc_type(path)]


def grpc_type(path: str) -> str:
    route = METHODS.get(path)
    if route is not None:
        return GRPC_TYPES[route.client_streaming, route.server_streaming]
    if path == OPERATOR_WATCH:
        return GRPC_TYPES[True, True]
    return "server_stream" if path in (HEALTH_WATCH, OPERATOR_SNAPSHOT) else "unary"
