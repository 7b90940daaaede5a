"""Defines the proxy's metrics, which `http/exporter.py` renders at /proxy/metrics.

Services report plain dicts: `name -> number`, or `name -> [[label values], number]` for a labelled series. The values
of all workers are summed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from kvorum.errors import CODE_NAMES
from kvorum.methods import HEALTH_WATCH, KEEP_ALIVE, OBSERVE, RANGE_STREAM, SNAPSHOT, WATCH
from kvorum.wire.routes import Route

MetricValues = dict[str, Any]

Measure = Callable[[], MetricValues]
"""Returns a service's current metrics."""


class Series(NamedTuple):
    """The type, help text and labels of a metric."""

    is_counter: bool
    help: str
    labels: tuple[str, ...] = ()


SERIES: Final[dict[str, Series]] = {
    "etcd_grpc_proxy_cache_hits_total": Series(False, "Total number of cache hits"),
    "etcd_grpc_proxy_cache_misses_total": Series(False, "Total number of cache misses"),
    "etcd_grpc_proxy_cache_keys_total": Series(False, "Total number of keys/ranges cached"),
    "etcd_grpc_proxy_events_coalescing_total": Series(True, "Total number of events coalescing"),
    "etcd_grpc_proxy_watchers_coalescing_total": Series(False, "Total number of current watchers coalescing"),
    "kvorum_grpc_proxy_cache_bytes": Series(False, "Size of the cached responses in bytes"),
    "kvorum_grpc_proxy_leasing_keys": Series(False, "Keys that the proxy owns through key leasing"),
    "kvorum_grpc_proxy_leasing_hits_total": Series(True, "Reads served locally through key leasing"),
    "kvorum_grpc_proxy_endpoint_changes_total": Series(True, "Switches to another upstream endpoint"),
    "kvorum_grpc_proxy_endpoint_serving": Series(False, "1 unless the active upstream endpoint is known to be down"),
    "kvorum_grpc_proxy_client_connections": Series(False, "Open client connections"),
    "kvorum_grpc_proxy_client_received_bytes_total": Series(True, "Bytes received from clients"),
    "kvorum_grpc_proxy_client_sent_bytes_total": Series(True, "Bytes sent to clients"),
    "kvorum_log_dropped_lines_total": Series(True, "Log lines dropped because the output was full or closed"),
    "kvorum_grpc_proxy_workers": Series(False, "Worker processes that reported metrics"),
    "kvorum_grpc_proxy_tenant_requests_total": Series(True, "Requests received from a tenant", ("tenant",)),
    "kvorum_grpc_proxy_tenant_refused_total": Series(True, "Tenant requests rejected by a limit", ("tenant", "limit")),
    "kvorum_grpc_proxy_tenant_watches": Series(False, "Open watches of a tenant", ("tenant",)),
    "kvorum_grpc_proxy_tenant_written_bytes_total": Series(True, "Bytes of a tenant's admitted writes", ("tenant",)),
    "kvorum_grpc_proxy_tenant_read_bytes_total": Series(
        True, "Bytes of key-value responses sent to a tenant, excluding watch events", ("tenant",)
    ),
    "kvorum_grpc_proxy_tenant_leases": Series(
        False, "Live leases granted through this proxy to a tenant with a lease limit", ("tenant",)
    ),
    "kvorum_grpc_proxy_tenant_keys": Series(False, "Keys stored by a tenant with a key or byte limit", ("tenant",)),
    "kvorum_grpc_proxy_tenant_bytes": Series(
        False, "Bytes of keys (without namespace) and values of a tenant with a key or byte limit", ("tenant",)
    ),
    "kvorum_grpc_proxy_cluster_up": Series(
        False, "Workers whose last poll of a cluster's catalog succeeded", ("cluster",)
    ),
    "kvorum_grpc_proxy_keyspace_held_bytes": Series(
        False, "Bytes of calls that wait for the active copy of a keyspace"
    ),
    "kvorum_grpc_proxy_keyspace_route_changes_total": Series(
        True, "Changes of the route to a keyspace, in each worker"
    ),
    "grpc_server_started_total": Series(
        True, "Total number of RPCs started on the server.", ("grpc_type", "grpc_service", "grpc_method")
    ),
    "grpc_server_handled_total": Series(
        True,
        "Total number of RPCs completed on the server, regardless of success or failure.",
        ("grpc_type", "grpc_service", "grpc_method", "grpc_code"),
    ),
    "grpc_server_msg_received_total": Series(
        True,
        "Total number of RPC stream messages received on the server.",
        ("grpc_type", "grpc_service", "grpc_method"),
    ),
    "grpc_server_msg_sent_total": Series(
        True,
        "Total number of gRPC stream messages sent by the server.",
        ("grpc_type", "grpc_service", "grpc_method"),
    ),
}
"""All exported metrics. The first five keep etcd's types, which dashboards rely on."""

BIDIRECTIONAL: Final = frozenset({WATCH, KEEP_ALIVE})
SERVER_STREAMS: Final = frozenset({RANGE_STREAM, SNAPSHOT, OBSERVE, HEALTH_WATCH})


def add(first: Any, second: Any) -> Any:
    """The sum of two values of the same series."""
    if not isinstance(first, list):
        return first + second
    sums = {tuple(values): number for values, number in first}
    for values, number in second:
        sums[tuple(values)] = sums.get(tuple(values), 0) + number
    return [[list(values), number] for values, number in sums.items()]


def total(parts: Iterable[MetricValues]) -> MetricValues:
    """The sum of each series over all parts."""
    sums: MetricValues = {}
    for part in parts:
        for name, value in part.items():
            sums[name] = add(sums[name], value) if name in sums else value
    return sums


def grpc_metrics(routes: Mapping[str, Route]) -> MetricValues:
    """The transport's per-method counters."""
    started, handled, received, sent = [], [], [], []
    for path, route in routes.items():
        labels = [_grpc_type(path), route.service, route.method]
        started.append([labels, route.started])
        received.append([labels, route.received])
        sent.append([labels, route.sent_messages])
        for code, count in {0: route.ok, **route.failed}.items():
            if count:
                handled.append([[*labels, CODE_NAMES.get(code, f"Code({code})")], count])
    return {
        "grpc_server_started_total": started,
        "grpc_server_handled_total": handled,
        "grpc_server_msg_received_total": received,
        "grpc_server_msg_sent_total": sent,
    }


def _grpc_type(path: str) -> str:
    if path in SERVER_STREAMS:
        return "server_stream"
    return "bidi_stream" if path in BIDIRECTIONAL else "unary"
