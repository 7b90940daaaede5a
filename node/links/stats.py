"""The table of a member's Prometheus metrics (type, help, labels, buckets), and a fast histogram.

Names, types and labels match etcd's, so that its dashboards and alerts work.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Final

from kvorum.base.runtime.collector import COLLECTED
from kvorum.base.telemetry.long_steps import LONGEST_STEP
from kvorum.base.telemetry.series import MetricValues as MetricValues
from kvorum.base.telemetry.series import Series, SeriesType, counter, gauge
from kvorum.base.wire.admission.pool import MEMORY_SERIES


class Histogram:
    """A histogram with fixed, inclusive upper bounds.

    `observe` takes 0.15 us: bisect runs in C, and the count is derived from the buckets.
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float, count: int = 1) -> None:
        self.counts[bisect_left(self.bounds, value)] += count
        self.sum += value * count

    def snapshot(self) -> dict[str, Any]:
        """{"buckets": [observations in each bucket, the last without bound], "sum": …, "count": …}."""
        return {"buckets": list(self.counts), "sum": self.sum, "count": sum(self.counts)}


def _doubling_bounds(start: float, count: int) -> tuple[float, ...]:
    return tuple([start * 2**i for i in range(count)])


FSYNC_BOUNDS_S: Final = _doubling_bounds(0.001, 14)
DEFRAG_BOUNDS_S: Final = _doubling_bounds(0.1, 13)
SNAPSHOT_BOUNDS_S: Final = _doubling_bounds(0.01, 17)
HASH_BOUNDS_S: Final = _doubling_bounds(0.01, 15)
APPLY_BOUNDS_S: Final = _doubling_bounds(0.0001, 20)
REQUEST_BOUNDS_S: Final = _doubling_bounds(0.001, 14)
CALL_BOUNDS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
LEASE_TTL_BOUNDS_S: Final = _doubling_bounds(1, 24)
COMPACTION_PAUSE_BOUNDS_MS: Final = _doubling_bounds(1, 13)
COMPACTION_TOTAL_BOUNDS_MS: Final = _doubling_bounds(100, 14)
INDEX_PAUSE_BOUNDS_MS: Final = _doubling_bounds(0.5, 14)
TRANSFER_BOUNDS_S: Final = _doubling_bounds(0.1, 10)
ROUND_TRIP_BOUNDS_S: Final = _doubling_bounds(0.0001, 16)


def _histogram(name: str, bounds: tuple[float, ...], text: str, *labels: str) -> Series:
    return Series(name, SeriesType.HISTOGRAM, text, labels, bounds)


_RAFT: Final = (
    _histogram("etcd_disk_wal_fsync_duration_seconds", FSYNC_BOUNDS_S, "Latency of write-ahead log (WAL) fsyncs."),
    _histogram(
        "etcd_debugging_snap_save_marshalling_duration_seconds",
        FSYNC_BOUNDS_S,
        "Time to encode a Raft snapshot record for the WAL.",
    ),
    _histogram(
        "etcd_debugging_snap_save_total_duration_seconds",
        FSYNC_BOUNDS_S,
        "Time to save a Raft snapshot record in the WAL.",
    ),
    _histogram("etcd_snap_fsync_duration_seconds", FSYNC_BOUNDS_S, "Time to fsync a Raft snapshot record in the WAL."),
    _histogram("etcd_snap_db_fsync_duration_seconds", FSYNC_BOUNDS_S, "Time to fsync a snapshot from the leader."),
    _histogram("etcd_snap_db_save_total_duration_seconds", TRANSFER_BOUNDS_S, "Time to receive and save a snapshot."),
    _histogram("etcd_disk_wal_write_duration_seconds", FSYNC_BOUNDS_S, "Latency of write-ahead log (WAL) writes."),
    gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log (WAL)."),
    gauge("etcd_server_has_leader", "1 if this member has a leader; 0 during an election or after quorum loss."),
    gauge("etcd_server_is_leader", "1 if this member is the leader."),
    gauge("etcd_server_is_learner", "1 if this member is a learner (non-voting)."),
    counter("etcd_server_leader_changes_seen_total", "Leader changes observed by this member."),
    counter("etcd_server_heartbeat_send_failures_total", "Raft heartbeats that this member sent late as leader."),
    gauge("etcd_server_proposals_committed_total", "Raft commit index. One entry can hold many requests."),
    counter(
        "etcd_server_read_indexes_failed_total",
        "ReadIndex requests (linearizable reads) interrupted by a leader change.",
    ),
    counter("etcd_server_slow_read_indexes_total", "ReadIndex requests (linearizable reads) that had to be retried."),
    counter("etcd_server_learner_promote_successes", "Learners promoted by this member as leader."),
    counter("etcd_server_learner_promote_failures", "Learner promotions this member rejected as leader.", "Reason"),
    counter(
        "kvorum_join_changes_total",
        "Membership changes for --join by this member as leader: added, promoted, replaced, permitted, damaged or "
        "abandoned.",
        "step",
    ),
    gauge(
        "kvorum_join_admission",
        "1 for how this member admits others as leader: automatic, no_join, or only with root's permission because of "
        "shared_ca, allowed_names or unverified peers.",
        "rule",
    ),
    gauge(
        "kvorum_repairs_in_progress",
        "With --join, 1 for each address whose member was removed for damage (discarding) or catches up (joining).",
        *("peer_url", "step"),
    ),
    gauge("kvorum_repair_needed", "With --join, 1 while this member knows that its data is damaged, otherwise 0."),
    gauge("etcd_network_known_peers", "1 for each cluster member, 0 for each removed member.", "Local", "Remote"),
    gauge("etcd_network_active_peers", "1 for each connected peer that accepts messages.", "Local", "Remote"),
    counter("etcd_network_disconnected_peers_total", "Peer connections lost.", "Local", "Remote"),
    counter("etcd_network_peer_sent_bytes_total", "Message bytes sent to each peer.", "To"),
    counter("etcd_network_peer_sent_failures_total", "Messages dropped instead of being sent to a peer.", "To"),
    counter("etcd_network_peer_received_bytes_total", "Message bytes received from each peer.", "From"),
    counter("etcd_network_peer_received_failures_total", "Malformed message batches received from each peer.", "From"),
    gauge("etcd_network_snapshot_send_inflights_total", "Snapshot transfers in flight to each peer.", "To"),
    counter("etcd_network_snapshot_send_success", "Completed snapshot transfers to each peer.", "To"),
    counter("etcd_network_snapshot_send_failures", "Failed snapshot transfers to each peer.", "To"),
    _histogram(
        "etcd_network_snapshot_send_total_duration_seconds", TRANSFER_BOUNDS_S, "Time to send a peer a snapshot.", "To"
    ),
    gauge("etcd_network_snapshot_receive_inflights_total", "Snapshot transfers in flight from each peer.", "From"),
    counter("etcd_network_snapshot_receive_success", "Completed snapshot transfers from each peer.", "From"),
    counter("etcd_network_snapshot_receive_failures", "Failed snapshot transfers from each peer.", "From"),
    _histogram(
        "etcd_network_snapshot_receive_total_duration_seconds",
        TRANSFER_BOUNDS_S,
        "Time to receive a snapshot from a peer.",
        "From",
    ),
    _histogram(
        "etcd_network_peer_round_trip_time_seconds", ROUND_TRIP_BOUNDS_S, "Network latency (RTT) to each peer.", "To"
    ),
)

_APPLY: Final = (
    gauge("etcd_server_proposals_applied_total", "Index of the last applied Raft entry."),
    counter("etcd_server_slow_apply_total", "Requests that took longer to apply than --warning-apply-duration."),
    gauge("etcd_server_quota_backend_bytes", "The member's storage quota in bytes; -1 if unlimited."),
    gauge("kvorum_disk_full", "1 while the data directory's disk is so full that NOSPACE is due or would return."),
    gauge("kvorum_cluster_setting", "1 for each setting of `kvorumctl cluster update` that is set.", "name", "value"),
    gauge(
        "kvorum_member_setting",
        "1 for each effective setting on which members should agree. Its source is flag, cluster or default.",
        *("name", "value", "source"),
    ),
    gauge("etcd_server_snapshot_apply_in_progress_total", "1 while a snapshot from the leader is being installed."),
    gauge("etcd_mvcc_db_total_size_in_bytes", "Database size on disk."),
    gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Logical database size: each uncompacted key version, once."),
    _histogram(
        "etcd_server_apply_duration_seconds",
        APPLY_BOUNDS_S,
        "Time to apply a committed request. Puts report the mean of their batch.",
        *("version", "op", "success"),
    ),
    _histogram(
        "etcd_server_range_duration_seconds",
        APPLY_BOUNDS_S,
        "Time to execute a range request. Short ranges report the mean of their batch.",
        "success",
    ),
    gauge("etcd_mvcc_db_open_read_transactions", "Long (sliced) database reads in progress."),
    counter("etcd_mvcc_put_total", "Put operations executed by this member."),
    counter("etcd_mvcc_delete_total", "Delete operations executed by this member."),
    counter("etcd_mvcc_range_total", "Range (get) operations executed by this member."),
    counter("etcd_mvcc_txn_total", "Transactions executed by this member."),
    _histogram("etcd_mvcc_hash_duration_seconds", HASH_BOUNDS_S, "Time to hash the whole store (Hash)."),
    _histogram("etcd_mvcc_hash_rev_duration_seconds", HASH_BOUNDS_S, "Time to hash the store at a revision (HashKV)."),
    _histogram(
        "etcd_disk_backend_commit_duration_seconds", FSYNC_BOUNDS_S, "Latency of commits to the RocksDB backend."
    ),
    _histogram("etcd_disk_backend_defrag_duration_seconds", DEFRAG_BOUNDS_S, "Time to defragment the database."),
    _histogram("etcd_disk_backend_snapshot_duration_seconds", SNAPSHOT_BOUNDS_S, "Time to create a database snapshot."),
    gauge("etcd_disk_defrag_inflight", "1 while defragmentation is in progress."),
    gauge("etcd_debugging_mvcc_keys_total", "Number of keys at the current revision."),
    counter("etcd_debugging_mvcc_range_total", "Range (get) operations executed by this member."),
    gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Key and value bytes in the puts this member executed."),
    gauge("etcd_debugging_mvcc_current_revision", "Latest revision of the key-value store."),
    gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction."),
    counter("etcd_debugging_mvcc_db_compaction_keys_total", "Key versions removed by compaction."),
    gauge("etcd_debugging_mvcc_db_compaction_last", "Unix time of the last compaction; 0 before the first."),
    _histogram(
        "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        COMPACTION_PAUSE_BOUNDS_MS,
        "Duration of each compaction batch, during which requests wait.",
    ),
    _histogram(
        "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        COMPACTION_TOTAL_BOUNDS_MS,
        "Duration of each compaction, from start to finish.",
    ),
    _histogram(
        "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
        INDEX_PAUSE_BOUNDS_MS,
        "Not reported, since kvorum's key index needs no compaction.",
    ),
    counter("etcd_debugging_lease_granted_total", "Leases granted."),
    counter("etcd_debugging_lease_revoked_total", "Leases revoked."),
    counter("etcd_debugging_lease_renewed_total", "Lease renewals (keep-alives) served by this member as leader."),
    _histogram("etcd_debugging_lease_ttl_total", LEASE_TTL_BOUNDS_S, "TTLs of granted leases, in seconds."),
    counter("etcd_debugging_server_lease_expired_total", "Leases that expired while this member was the leader."),
    gauge("etcd_debugging_auth_revision", "Revision of the auth store (RBAC users, roles and permissions)."),
    gauge("etcd_debugging_server_alarms", "1 for each active alarm (NOSPACE, CORRUPT).", "server_id", "alarm_type"),
    gauge("kvorum_store_failing", "1 while the store is corrupt or rejects writes."),
    gauge("kvorum_keyspace_state", "1 for the default keyspace's state (active, replica, frozen, retired).", "state"),
    gauge("kvorum_keyspace_epoch", "Epoch of the default keyspace, which rises with each promotion."),
    gauge("kvorum_replica_lag_revisions", "Revisions by which a replica trails the source's last reported revision."),
    gauge("kvorum_replica_caught_up_timestamp_seconds", "Unix time up to which a replica has all writes; 0 if none."),
    gauge("kvorum_replica_verified_timestamp_seconds", "Unix time of a replica's last matching HashKV; 0 if none."),
    gauge("kvorum_replica_failed", "1 if replication has stopped and the replica must be seeded again."),
    gauge("kvorum_force_new_cluster", "1 if the member was started with --force-new-cluster, otherwise 0."),
    gauge("kvorum_join_missing_members", "1 for each address in --join whose member is missing.", "peer_url"),
    gauge(
        "kvorum_keyspaces_in_condition",
        "Keyspaces by condition: restored, retired, frozen, no_space, near_quota, no_retention, replica_stopped or "
        "incomplete.",
        "condition",
    ),
    gauge("kvorum_keyspace_condition", "1 for the first ten keyspaces in each condition.", "keyspace", "condition"),
    gauge("kvorum_keyspaces", "Named keyspaces in each state.", "state"),
    gauge("kvorum_keyspaces_caught_up_timestamp_seconds", "Unix time up to which all named replicas have all writes."),
    gauge("kvorum_keyspace_used_bytes", "Size of a named keyspace, to which its quota applies.", "keyspace", "state"),
    gauge("kvorum_keyspace_quota_bytes", "Quota of a named keyspace; 0 if it has none.", "keyspace", "state"),
    gauge("kvorum_keyspace_keys", "Live keys in a named keyspace.", "keyspace", "state"),
    gauge("kvorum_keyspace_no_space", "1 while a named keyspace has a NOSPACE alarm.", "keyspace", "state"),
    counter("kvorum_keyspace_writes_total", "Writes applied in a named keyspace.", "keyspace", "state"),
    counter("kvorum_keyspace_busy_seconds_total", "Time of the apply process used by a keyspace.", "keyspace", "state"),
    counter("kvorum_keyspace_parked_requests_total", "Writes of a keyspace that had to queue.", "keyspace", "state"),
    gauge("kvorum_parked_requests", "Committed writes that wait in the queues of all keyspaces."),
    counter("kvorum_keyspace_reads_total", "Reads of a named keyspace served by this member.", "keyspace", "state"),
)

_WATCH: Final = (
    counter("etcd_debugging_mvcc_events_total", "Events sent to watchers by this member."),
    gauge("etcd_debugging_mvcc_pending_events_total", "Watch events waiting to be sent."),
    gauge("etcd_debugging_mvcc_slow_watcher_total", "Slow (unsynced) watchers that are catching up."),
    gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."),
    gauge("etcd_debugging_mvcc_watcher_total", "Active watchers."),
)

_V2: Final = (
    counter(
        "etcd_debugging_store_reads_total", "v2 reads at this member, including failed ones (--enable-v2).", "action"
    ),
    counter("etcd_debugging_store_reads_failed_total", "Failed v2 reads at this member (--enable-v2).", "action"),
    counter(
        "etcd_debugging_store_writes_total", "v2 writes in the cluster, including failed ones (--enable-v2).", "action"
    ),
    counter("etcd_debugging_store_writes_failed_total", "Failed v2 writes in the cluster (--enable-v2).", "action"),
    counter("etcd_debugging_store_expires_total", "Expired v2 keys and directories (--enable-v2)."),
    counter("etcd_debugging_store_watch_requests_total", "v2 watch requests at this member (--enable-v2)."),
    gauge(
        "kvorum_v2_without_auth",
        "1 if only v3 has authentication, 0 if neither has: v2 is in_use, unused and so denied, or open to its guest.",
        "exposure",
    ),
    gauge("etcd_debugging_store_watchers", "Active v2 watches at this member (--enable-v2)."),
)

_METHOD_LABELS: Final = ("grpc_method", "grpc_service", "grpc_type")

_FRONT: Final = (
    _histogram(
        "etcd_server_request_duration_seconds",
        REQUEST_BOUNDS_S,
        "Client request latency, from arrival to response.",
        *("type", "success"),
    ),
    gauge("etcd_server_proposals_pending", "Proposals (writes) in flight."),
    counter("etcd_server_proposals_failed_total", "Proposals (writes) that were rejected or timed out."),
    counter(
        "kvorum_keyspace_rejected_requests_total",
        "Requests rejected at a keyspace's admission queue. The default keyspace has an empty name.",
        "keyspace",
    ),
    counter(
        "kvorum_referenced_values_total",
        "Large values that fronts sent by reference, by where they read them: the page cache, the disk, or apply.",
        "source",
    ),
    counter("etcd_server_client_requests_total", "Client requests by API version.", "client_api_version", "type"),
    counter("etcd_server_health_success", "Successful /health checks."),
    counter("etcd_server_health_failures", "Failed /health checks."),
    counter(
        "etcd_server_healthchecks_total",
        "Liveness (/livez) and readiness (/readyz) checks by result.",
        "name",
        "status",
        "type",
    ),
    counter("etcd_network_server_stream_failures_total", "Client gRPC streams that failed.", "API", "Type"),
    counter("etcd_network_client_grpc_received_bytes_total", "Bytes received from clients."),
    counter("etcd_network_client_grpc_sent_bytes_total", "Bytes sent to clients."),
    counter("grpc_server_started_total", "gRPC calls started.", *_METHOD_LABELS),
    counter("grpc_server_handled_total", "gRPC calls completed, by status code.", "grpc_code", *_METHOD_LABELS),
    counter("grpc_server_msg_received_total", "gRPC messages received from clients.", *_METHOD_LABELS),
    counter("grpc_server_msg_sent_total", "gRPC messages sent to clients.", *_METHOD_LABELS),
    _histogram(
        "grpc_server_handling_seconds", CALL_BOUNDS_S, "Unary gRPC latency (--metrics=extensive).", *_METHOD_LABELS
    ),
)

_MEMBER: Final = (
    COLLECTED,
    LONGEST_STEP,
    *MEMORY_SERIES,
    counter("kvorum_log_dropped_lines_total", "Log lines dropped because an output was full, closed or not read."),
    counter("kvorum_audit_log_dropped_records_total", "Audit records lost because the file was unwritable or slow."),
    counter("kvorum_audit_log_write_errors_total", "Failed attempts to write the audit log."),
    gauge("kvorum_cluster_secret_usable", "1 if the member could start with its cluster secret, otherwise 0.", "file"),
    gauge(
        "kvorum_certificate_expiry_timestamp_seconds",
        "Earliest expiry of the certificates in a TLS file; 0 if the file cannot be used.",
        "file",
    ),
    gauge("kvorum_client_certificate_expiry_connections", "Clients with an expiring or expired certificate.", "state"),
    gauge("kvorum_client_untrusted_connections", "Clients with a certificate from a CA that is no longer trusted."),
    gauge(
        "kvorum_backup_silence_seconds",
        "Time since this member's last report from the continuous backup, or its start; only if a backup is expected.",
        "since",
    ),
    gauge("kvorum_revoked_names", "Revoked common names in all keyspaces."),
    gauge("etcd_cluster_version", "Cluster version, as a label.", "cluster_version"),
    gauge("etcd_server_version", "etcd API version that this member implements, as a label.", "server_version"),
    gauge("etcd_server_id", "Member ID in hexadecimal, as a label.", "server_id"),
    gauge("etcd_server_healthcheck", "1 if the named /livez or /readyz check passed when it last ran.", "name", "type"),
    gauge("kvorum_member_waiting", "1 while a member with --join waits to enter a cluster; absent once it runs."),
    gauge("kvorum_version", "kvorum release of this member, as a label.", "version"),
    gauge("kvorum_process_up", "1 for each member process that responded to this scrape, otherwise 0.", "process"),
    gauge("os_fd_limit", "File descriptor limit of the member process closest to its limit."),
    gauge("os_fd_used", "Open file descriptors of the member process closest to its limit."),
    counter("process_cpu_seconds_total", "CPU time of all member processes."),
    gauge(
        "process_resident_memory_bytes",
        "Resident memory (RSS) of all member processes; shared pages count once per process.",
    ),
    gauge("process_virtual_memory_bytes", "Virtual memory of all member processes."),
    gauge("process_start_time_seconds", "Start time of the oldest member process, in Unix time."),
    gauge("process_open_fds", "Open file descriptors of the member process closest to its limit."),
    gauge("process_max_fds", "File descriptor limit of the member process closest to its limit."),
)

SERIES: Final[dict[str, Series]] = {
    series.name: series
    for series in sorted((*_RAFT, *_APPLY, *_WATCH, *_V2, *_FRONT, *_MEMBER), key=lambda series: series.name)
}


def histogram(name: str) -> Histogram:
    bounds = SERIES[name].bounds
    assert bounds, f"{name} is not a histogram"
    return Histogram(bounds)


class Histograms:
    def __init__(self, name: str) -> None:
        self._name = name
        self._by_values: dict[tuple[str, ...], Histogram] = {}

    def labels(self, *values: str) -> Histogram:
        """The histogram for these label values. Hot paths should cache it."""
        series_histogram = self._by_values.get(values)
        if series_histogram is None:
            series_histogram = self._by_values[values] = histogram(self._name)
        return series_histogram

    def snapshot(self) -> list[list[Any]]:
        """[[label values], snapshot] of each that has observations."""
        return [
            [list(values), series_histogram.snapshot()]
            for values, series_histogram in self._by_values.items()
            if any(series_histogram.counts)
        ]
