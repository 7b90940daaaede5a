"""Prometheus metrics of the apply process."""

from __future__ import annotations

import time

from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.read_index import ReadIndex
from kvorum.node.links.stats import Histogram, MetricValues, histogram


class ApplyMetrics:
    """Counters and histograms since the process started, in the units of their series."""

    def __init__(self) -> None:
        self.ranges = 0
        self.read_txns = 0
        self.slow_applies = 0
        self.expired_leases = 0
        self.renewed_leases = 0
        self.defrag_inflight = 0
        self.compacted_at = 0.0
        self.commit_s: Histogram = histogram("etcd_disk_backend_commit_duration_seconds")
        self.defrag_s: Histogram = histogram("etcd_disk_backend_defrag_duration_seconds")
        self.compaction_slice_ms: Histogram = histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds")
        self.compaction_ms: Histogram = histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds")
        self.snapshot_s: Histogram = histogram("etcd_disk_backend_snapshot_duration_seconds")
        self.hash_s: Histogram = histogram("etcd_mvcc_hash_duration_seconds")
        self.hash_rev_s: Histogram = histogram("etcd_mvcc_hash_rev_duration_seconds")

    def on_compacted(self, took_s: float) -> None:
        self.compacted_at = time.time()
        self.compaction_ms.observe(took_s * 1000)

    def snapshot(self, store: Store, machine: StateMachine, read_index: ReadIndex, quota: int | None) -> MetricValues:
        size, in_use = store.sizes()
        return {
            "etcd_server_proposals_applied_total": machine.applied_index,
            "etcd_server_slow_apply_total": self.slow_applies,
            "etcd_server_read_indexes_failed_total": read_index.failed,
            "etcd_server_slow_read_indexes_total": read_index.slow,
            "etcd_server_quota_backend_bytes": quota or 0,
            "etcd_mvcc_db_total_size_in_bytes": size,
            "etcd_mvcc_db_total_size_in_use_in_bytes": in_use,
            "etcd_mvcc_put_total": store.mvcc.counts.puts,
            "etcd_mvcc_delete_total": store.mvcc.counts.deletes,
            "etcd_mvcc_range_total": self.ranges,
            "etcd_debugging_mvcc_range_total": self.ranges,
            "etcd_mvcc_txn_total": machine.context.txns + self.read_txns,
            "etcd_mvcc_hash_duration_seconds": self.hash_s.snapshot(),
            "etcd_mvcc_hash_rev_duration_seconds": self.hash_rev_s.snapshot(),
            "etcd_disk_backend_commit_duration_seconds": self.commit_s.snapshot(),
            "etcd_disk_backend_defrag_duration_seconds": self.defrag_s.snapshot(),
            "etcd_disk_backend_snapshot_duration_seconds": self.snapshot_s.snapshot(),
            "etcd_disk_defrag_inflight": self.defrag_inflight,
            "etcd_debugging_auth_revision": machine.default.users.revision,
            "etcd_debugging_mvcc_db_compaction_keys_total": store.compaction.deleted_versions,
            "etcd_debugging_mvcc_keys_total": len(store.mvcc.current.index),
            "etcd_debugging_mvcc_total_put_size_in_bytes": store.mvcc.counts.put_bytes,
            "etcd_debugging_mvcc_current_revision": store.revision,
            "etcd_debugging_mvcc_compact_revision": store.compacted_revision,
            "etcd_debugging_mvcc_db_compaction_last": self.compacted_at,
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds": self.compaction_slice_ms.snapshot(),
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds": self.compaction_ms.snapshot(),
            "etcd_debugging_lease_granted_total": machine.context.leases_granted,
            "etcd_debugging_lease_renewed_total": self.renewed_leases,
            "etcd_debugging_lease_ttl_total": machine.context.granted_ttl_s.snapshot(),
            "etcd_debugging_lease_revoked_total": machine.context.leases_revoked,
            "etcd_debugging_server_lease_expired_total": self.expired_leases,
        }
