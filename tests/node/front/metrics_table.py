"""The etcd series that dashboards and alerts read (name, type, labels), and helpers to parse a metrics page."""

from typing import Any, Final

from prometheus_client.parser import text_string_to_metric_families

TABLE: Final = """
etcd_cluster_version gauge cluster_version
etcd_debugging_auth_revision gauge
etcd_debugging_disk_backend_commit_rebalance_duration_seconds histogram
etcd_debugging_disk_backend_commit_spill_duration_seconds histogram
etcd_debugging_disk_backend_commit_write_duration_seconds histogram
etcd_debugging_lease_granted_total counter
etcd_debugging_lease_renewed_total counter
etcd_debugging_lease_revoked_total counter
etcd_debugging_lease_ttl_total histogram
etcd_debugging_mvcc_compact_revision gauge
etcd_debugging_mvcc_current_revision gauge
etcd_debugging_mvcc_db_compaction_keys_total counter
etcd_debugging_mvcc_db_compaction_last gauge
etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds histogram
etcd_debugging_mvcc_db_compaction_total_duration_milliseconds histogram
etcd_debugging_mvcc_events_total counter
etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds histogram
etcd_debugging_mvcc_keys_total gauge
etcd_debugging_mvcc_pending_events_total gauge
etcd_debugging_mvcc_range_total counter
etcd_debugging_mvcc_slow_watcher_total gauge
etcd_debugging_mvcc_total_put_size_in_bytes gauge
etcd_debugging_mvcc_watch_stream_total gauge
etcd_debugging_mvcc_watcher_total gauge
etcd_debugging_server_alarms gauge
etcd_debugging_server_lease_expired_total counter
etcd_debugging_server_watch_send_loop_control_stream_duration_seconds histogram
etcd_debugging_server_watch_send_loop_progress_duration_seconds histogram
etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds histogram
etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds histogram
etcd_debugging_snap_save_marshalling_duration_seconds histogram
etcd_debugging_snap_save_total_duration_seconds histogram
etcd_debugging_store_expires_total counter
etcd_debugging_store_reads_failed_total counter
etcd_debugging_store_reads_total counter action
etcd_debugging_store_watch_requests_total counter
etcd_debugging_store_watchers gauge
etcd_debugging_store_writes_failed_total counter
etcd_debugging_store_writes_total counter action
etcd_disk_backend_commit_duration_seconds histogram
etcd_disk_backend_defrag_duration_seconds histogram
etcd_disk_backend_snapshot_duration_seconds histogram
etcd_disk_defrag_inflight gauge
etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_write_bytes_total gauge
etcd_disk_wal_write_duration_seconds histogram
etcd_grpc_proxy_cache_hits_total gauge
etcd_grpc_proxy_cache_keys_total gauge
etcd_grpc_proxy_cache_misses_total gauge
etcd_grpc_proxy_events_coalescing_total counter
etcd_grpc_proxy_watchers_coalescing_total gauge
etcd_mvcc_db_open_read_transactions gauge
etcd_mvcc_db_total_size_in_bytes gauge
etcd_mvcc_db_total_size_in_use_in_bytes gauge
etcd_mvcc_delete_total counter
etcd_mvcc_hash_duration_seconds histogram
etcd_mvcc_hash_rev_duration_seconds histogram
etcd_mvcc_put_total counter
etcd_mvcc_range_total counter
etcd_mvcc_txn_total counter
etcd_network_active_peers gauge
etcd_network_client_grpc_received_bytes_total counter
etcd_network_client_grpc_sent_bytes_total counter
etcd_network_disconnected_peers_total counter
etcd_network_known_peers gauge
etcd_network_peer_received_bytes_total counter
etcd_network_peer_received_failures_total counter
etcd_network_peer_round_trip_time_seconds histogram
etcd_network_peer_sent_bytes_total counter
etcd_network_peer_sent_failures_total counter
etcd_network_server_stream_failures_total counter
etcd_network_snapshot_receive_failures counter
etcd_network_snapshot_receive_inflights_total gauge
etcd_network_snapshot_receive_success counter
etcd_network_snapshot_receive_total_duration_seconds histogram
etcd_network_snapshot_send_failures counter
etcd_network_snapshot_send_inflights_total gauge
etcd_network_snapshot_send_success counter
etcd_network_snapshot_send_total_duration_seconds histogram
etcd_server_apply_duration_seconds histogram op success version
etcd_server_client_requests_total counter client_api_version type
etcd_server_feature_enabled gauge
etcd_server_go_version gauge server_go_version
etcd_server_has_leader gauge
etcd_server_health_failures counter
etcd_server_health_success counter
etcd_server_healthcheck gauge
etcd_server_healthchecks_total counter
etcd_server_heartbeat_send_failures_total counter
etcd_server_id gauge server_id
etcd_server_is_leader gauge
etcd_server_is_learner gauge
etcd_server_leader_changes_seen_total counter
etcd_server_learner_promote_failures counter
etcd_server_learner_promote_successes counter
etcd_server_proposals_applied_total gauge
etcd_server_proposals_committed_total gauge
etcd_server_proposals_failed_total counter
etcd_server_proposals_pending gauge
etcd_server_quota_backend_bytes gauge
etcd_server_range_duration_seconds histogram
etcd_server_read_indexes_failed_total counter
etcd_server_request_duration_seconds histogram
etcd_server_slow_apply_total counter
etcd_server_slow_read_indexes_total counter
etcd_server_snapshot_apply_in_progress_total gauge
etcd_server_version gauge server_version
etcd_snap_db_fsync_duration_seconds histogram
etcd_snap_db_save_total_duration_seconds histogram
etcd_snap_fsync_duration_seconds histogram
grpc_server_handled_total counter grpc_code grpc_method grpc_service grpc_type
grpc_server_msg_received_total counter grpc_method grpc_service grpc_type
grpc_server_msg_sent_total counter grpc_method grpc_service grpc_type
grpc_server_started_total counter grpc_method grpc_service grpc_type
os_fd_limit gauge
os_fd_used gauge
"""

_BBOLT = "a phase of bbolt's commit; the store has no such phases"
_PROXY = "counted by the proxy, not by a member"
_NO_CLOCK = "would cost two readings of the clock per event"

ABSENT: Final = {
    "etcd_debugging_disk_backend_commit_rebalance_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_spill_duration_seconds": _BBOLT,
    "etcd_debugging_disk_backend_commit_write_duration_seconds": _BBOLT,
    "etcd_debugging_server_watch_send_loop_control_stream_duration_seconds": _NO_CLOCK,
    "etcd_debugging_server_watch_send_loop_progress_duration_seconds": _NO_CLOCK,
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds": _NO_CLOCK,
    "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds": _NO_CLOCK,
    "etcd_grpc_proxy_cache_hits_total": _PROXY,
    "etcd_grpc_proxy_cache_keys_total": _PROXY,
    "etcd_grpc_proxy_cache_misses_total": _PROXY,
    "etcd_grpc_proxy_events_coalescing_total": _PROXY,
    "etcd_grpc_proxy_watchers_coalescing_total": _PROXY,
    "etcd_server_feature_enabled": "the log says at the start which gates are on",
    "etcd_server_go_version": "there is no Go runtime",
}
"""Series that a member does not publish, and why."""

LABELS_ADDED: Final = {
    "etcd_debugging_store_reads_failed_total": ("action",),
    "etcd_debugging_store_writes_failed_total": ("action",),
    "etcd_debugging_server_alarms": ("alarm_type", "server_id"),
    "etcd_network_active_peers": ("Local", "Remote"),
    "etcd_network_disconnected_peers_total": ("Local", "Remote"),
    "etcd_network_known_peers": ("Local", "Remote"),
    "etcd_network_peer_received_bytes_total": ("From",),
    "etcd_network_peer_received_failures_total": ("From",),
    "etcd_network_peer_round_trip_time_seconds": ("To",),
    "etcd_network_peer_sent_bytes_total": ("To",),
    "etcd_network_peer_sent_failures_total": ("To",),
    "etcd_network_server_stream_failures_total": ("API", "Type"),
    "etcd_network_snapshot_receive_failures": ("From",),
    "etcd_network_snapshot_receive_inflights_total": ("From",),
    "etcd_network_snapshot_receive_success": ("From",),
    "etcd_network_snapshot_receive_total_duration_seconds": ("From",),
    "etcd_network_snapshot_send_failures": ("To",),
    "etcd_network_snapshot_send_inflights_total": ("To",),
    "etcd_network_snapshot_send_success": ("To",),
    "etcd_network_snapshot_send_total_duration_seconds": ("To",),
    "etcd_server_healthcheck": ("name", "type"),
    "etcd_server_healthchecks_total": ("name", "status", "type"),
    "etcd_server_learner_promote_failures": ("Reason",),
    "etcd_server_range_duration_seconds": ("success",),
    "etcd_server_request_duration_seconds": ("success", "type"),
}
"""Series that need labels to mean anything, which the table does not give."""

KVORUM_SERIES: Final = {
    "grpc_server_handling_seconds",
    "kvorum_audit_log_dropped_records_total",
    "kvorum_audit_log_write_errors_total",
    *(f"kvorum_memory_{name}" for name in ("used_bytes", "share_bytes", "pressure", "rejections_total")),
    "kvorum_rejections_total",
    "kvorum_referenced_values_total",
    "kvorum_certificate_expiry_timestamp_seconds",
    *("kvorum_join_changes_total", "kvorum_member_waiting", "kvorum_repair_needed", "kvorum_repairs_in_progress"),
    *("kvorum_cluster_secret_usable", "kvorum_force_new_cluster", "kvorum_join_missing_members"),
    "kvorum_join_admission",
    *("kvorum_keyspace_condition", "kvorum_keyspaces_in_condition"),
    *("kvorum_client_certificate_expiry_connections", "kvorum_client_untrusted_connections", "kvorum_revoked_names"),
    *("kvorum_backup_silence_seconds", "kvorum_v2_without_auth"),
    *("kvorum_cluster_setting", "kvorum_member_setting", "kvorum_disk_full"),
    "kvorum_gc_collected_objects_total",
    "kvorum_log_dropped_lines_total",
    "kvorum_longest_step_seconds",
    "kvorum_process_up",
    "kvorum_store_failing",
    "kvorum_keyspace_state",
    "kvorum_keyspace_epoch",
    "kvorum_replica_lag_revisions",
    "kvorum_replica_caught_up_timestamp_seconds",
    "kvorum_replica_verified_timestamp_seconds",
    "kvorum_replica_failed",
    *("kvorum_keyspaces", "kvorum_keyspaces_caught_up_timestamp_seconds", "kvorum_keyspace_no_space"),
    *(f"kvorum_keyspace_{name}" for name in ("used_bytes", "quota_bytes", "keys", "writes_total", "reads_total")),
    *(f"kvorum_keyspace_{name}_total" for name in ("rejected_requests", "parked_requests", "busy_seconds")),
    "kvorum_parked_requests",
    "kvorum_version",
    "process_cpu_seconds_total",
    "process_max_fds",
    "process_open_fds",
    "process_resident_memory_bytes",
    "process_start_time_seconds",
    "process_virtual_memory_bytes",
    "python_info",
}
"""Series that are not in the table."""

ETCD_SERIES: Final = {row.split()[0]: (row.split()[1], tuple(row.split()[2:])) for row in TABLE.strip().splitlines()}

PUBLISHED: Final = {
    name: (type_, LABELS_ADDED.get(name, labels)) for name, (type_, labels) in ETCD_SERIES.items() if name not in ABSENT
}
"""Type and labels of each series of the table that a member publishes."""


def families(page: str) -> dict[str, Any]:
    """A page as the Prometheus client library reads it, by the name of the TYPE line."""
    names = [line.split()[2] for line in page.splitlines() if line.startswith("# TYPE")]
    parsed = list(text_string_to_metric_families(page))
    assert len(names) == len(set(names)) == len(parsed)
    return dict(zip(names, parsed, strict=True))


def labels_of(family: Any) -> tuple[str, ...]:
    """The labels of a family that has samples, without a histogram's own."""
    return tuple(sorted({label for sample in family.samples for label in sample.labels} - {"le"}))
