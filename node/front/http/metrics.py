"""The front's contribution to /metrics: gRPC counters, client counters and member-wide series."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from kvorum import __version__
from kvorum.base.protocol.methods import HEALTH_WATCH, OPERATOR_SNAPSHOT, OPERATOR_WATCH
from kvorum.base.wire.routes import Route
from kvorum.errors import CODE_NAMES
from kvorum.node.links.frames import Process
from kvorum.node.links.stats import MetricValues
from kvorum.server.json_api.routes import METHODS

GRPC_TYPES: Final = {(False, False): "unary", (False, True): "server_stream", (True, True): "bidi_stream"}
"""The label grpc_type, by which side streams: (client, server)."""


def grpc_metrics(routes: Mapping[str, Route]) -> MetricValues:
    """A front's grpc_server_* metrics. Only status codes that occurred are included: the exporter adds the thousand
    zeros, which more frequent consumers do not need."""
    started, handled, received, sent = [], [], [], []
    for path, route in routes.items():
        labels = method_labels(path)
        started.append([labels, route.started])
        received.append([labels, route.received])
        sent.append([labels, route.sent_messages])
        counts = {"OK": route.ok} if route.ok else {}
        for code, count in route.failed.items():
            name = CODE_NAMES.get(code, "Unknown")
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


def labelled(counts: Mapping[Any, int]) -> list[Any]:
    """The value of a metric, from its counts by tuples of label values."""
    return [[list(labels), count] for labels, count in counts.items()]


def traffic_metrics(received_bytes: int, sent_bytes: int) -> MetricValues:
    return {
        "etcd_network_client_grpc_received_bytes_total": received_bytes,
        "etcd_network_client_grpc_sent_bytes_total": sent_bytes,
    }


def member_metrics(*, member_id: int, api_version: str, cluster_version: str | None) -> MetricValues:
    """The member-wide metrics. `cluster_version` is MAJOR.MINOR, or None if not yet known."""
    return {
        "etcd_server_id": [[[f"{member_id:x}"], 1]],
        "kvorum_version": [[[__version__], 1]],
        "etcd_server_version": [[[api_version], 1]],
        "etcd_cluster_version": [[[cluster_version], 1]] if cluster_version else [],
    }


def process_name(process: int) -> str:
    return f"front{process - Process.FRONT}" if process >= Process.FRONT else Process(process).name.lower()
