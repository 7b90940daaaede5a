"""Defines the proxy's metrics, which `http/exporter.py` renders at /proxy/metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.base.runtime.collector import COLLECTED
from kvorum.base.telemetry.long_steps import LONGEST_STEP
from kvorum.base.telemetry.series import MetricValues, counter, gauge
from kvorum.base.wire.admission.pool import MEMORY_SERIES

Measure = Callable[[], MetricValues]


_METHOD_LABELS: Final = ("grpc_method", "grpc_service", "grpc_type")

_TABLE: Final = (
    gauge("etcd_grpc_proxy_cache_hits_total", "Total number of cache hits"),
    gauge("etcd_grpc_proxy_cache_misses_total", "Total number of cache misses"),
    gauge("etcd_grpc_proxy_cache_keys_total", "Total number of keys/ranges cached"),
    counter("etcd_grpc_proxy_events_coalescing_total", "Total number of events coalescing"),
    gauge("etcd_grpc_proxy_watchers_coalescing_total", "Total number of current watchers coalescing"),
    gauge("kvorum_grpc_proxy_cache_bytes", "Size of the cached responses in bytes"),
    gauge("kvorum_grpc_proxy_upstream_watches", "Watches that the proxy has open on members"),
    counter("kvorum_grpc_proxy_upstream_events_total", "Watch events received from members"),
    gauge("kvorum_grpc_proxy_event_buffer_bytes", "Size of the recent events that serve new and slow watches"),
    counter("kvorum_grpc_proxy_upstream_lists_total", "Lists sent to a member that identical ones could share"),
    counter("kvorum_grpc_proxy_shared_lists_total", "Lists served from the response to an identical one"),
    gauge("kvorum_grpc_proxy_shared_list_bytes", "Size of the list responses that are retained for reuse"),
    counter("kvorum_grpc_proxy_permission_checks_total", "Checks sent to members for watches and shared lists"),
    counter("kvorum_grpc_proxy_upstream_renewals_total", "Lease renewals sent to members"),
    counter("kvorum_grpc_proxy_hedged_renewals_total", "Overdue lease renewals that were also sent to a second member"),
    counter("kvorum_grpc_proxy_renewal_batches_total", "Batches in which lease renewals were sent to members"),
    gauge("kvorum_grpc_proxy_leasing_keys", "Keys that the proxy owns through key leasing"),
    counter("kvorum_grpc_proxy_leasing_hits_total", "Reads served locally through key leasing"),
    counter("kvorum_grpc_proxy_endpoint_changes_total", "Switches to another upstream endpoint"),
    gauge("kvorum_grpc_proxy_endpoint_serving", "1 unless the active upstream endpoint is known to be down"),
    gauge("kvorum_grpc_proxy_client_connections", "Open client connections"),
    counter("kvorum_grpc_proxy_client_received_bytes_total", "Bytes received from clients"),
    counter("kvorum_grpc_proxy_client_sent_bytes_total", "Bytes sent to clients"),
    COLLECTED,
    LONGEST_STEP,
    *MEMORY_SERIES,
    counter("kvorum_log_dropped_lines_total", "Log lines dropped because the output was full or closed"),
    counter("kvorum_audit_log_dropped_records_total", "Audit records lost because the file was unwritable or slow"),
    counter("kvorum_audit_log_write_errors_total", "Failed attempts to write the audit log"),
    gauge(
        "kvorum_certificate_expiry_timestamp_seconds",
        "Earliest expiry of the certificates in a TLS file; 0 if the file cannot be used",
        "file",
    ),
    gauge("kvorum_client_certificate_expiry_connections", "Clients with an expiring or expired certificate", "state"),
    gauge("kvorum_client_untrusted_connections", "Clients with a certificate from a CA that is no longer trusted"),
    gauge("kvorum_grpc_proxy_ready_workers", "Workers that have finished starting, and know their tenants"),
    gauge("kvorum_grpc_proxy_workers", "Worker processes that reported metrics"),
    counter("kvorum_grpc_proxy_tenant_requests_total", "Requests received from a tenant", "tenant"),
    counter("kvorum_grpc_proxy_tenant_refused_total", "Tenant requests rejected by a limit", "tenant", "limit"),
    gauge("kvorum_grpc_proxy_tenant_watches", "Open watches of a tenant", "tenant"),
    counter("kvorum_grpc_proxy_tenant_written_bytes_total", "Bytes of a tenant's admitted writes", "tenant"),
    counter(
        "kvorum_grpc_proxy_tenant_read_bytes_total",
        "Bytes of key-value responses sent to a tenant, excluding watch events",
        "tenant",
    ),
    gauge(
        "kvorum_grpc_proxy_tenant_leases",
        "Live leases granted through this proxy to a tenant with a lease limit",
        "tenant",
    ),
    gauge("kvorum_grpc_proxy_tenant_keys", "Keys stored by a tenant with a key or byte limit", "tenant"),
    gauge(
        "kvorum_grpc_proxy_tenant_bytes",
        "Bytes of keys (without namespace) and values of a tenant with a key or byte limit",
        "tenant",
    ),
    gauge("kvorum_grpc_proxy_cluster_up", "Workers whose last poll of a cluster's catalog succeeded", "cluster"),
    gauge("kvorum_grpc_proxy_operator_login_rejected", "Workers whose operator login a cluster rejects", "cluster"),
    gauge(
        "kvorum_grpc_proxy_identity_conflicts",
        "Identities of a keyspace that are not served because several clusters claim them",
        "keyspace",
    ),
    gauge("kvorum_grpc_proxy_keyspace_held_bytes", "Bytes of calls that wait for the active copy of a keyspace"),
    counter("kvorum_grpc_proxy_keyspace_rejected_requests_total", "Calls rejected at a keyspace's queue", "keyspace"),
    counter("kvorum_grpc_proxy_keyspace_route_changes_total", "Changes of the route to a keyspace, in each worker"),
    counter("grpc_server_started_total", "Total number of RPCs started on the server.", *_METHOD_LABELS),
    counter(
        "grpc_server_handled_total",
        "Total number of RPCs completed on the server, regardless of success or failure.",
        "grpc_code",
        *_METHOD_LABELS,
    ),
    counter(
        "grpc_server_msg_received_total", "Total number of RPC stream messages received on the server.", *_METHOD_LABELS
    ),
    counter("grpc_server_msg_sent_total", "Total number of gRPC stream messages sent by the server.", *_METHOD_LABELS),
)

SERIES: Final = {series.name: series for series in _TABLE}
"""All exported metrics. The first five keep etcd's types, which dashboards rely on."""
