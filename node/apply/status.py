"""The apply process's state report, used by the Status RPC, health endpoints and metrics."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from kvorum.base.protocol import v2_exposure
from kvorum.base.protocol.cluster_settings import format_settings
from kvorum.node.apply.builder import ApplyComponents
from kvorum.node.apply.machine import alarms
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.cluster_settings import effective_quota, member_settings
from kvorum.node.config import Config
from kvorum.node.links.stats import MetricValues
from kvorum.node.membership import Membership
from kvorum.pb.internal_pb2 import Cause
from kvorum.pb.operator_pb2 import CatalogEntry, Progress


def build_state_report(components: ApplyComponents, now: float) -> dict[str, Any]:
    child, machine, reads, health = components.child, components.machine, components.reads, components.health
    store, membership = machine.default.store, machine.cluster.membership
    size, in_use = store.sizes()
    settings = machine.cluster.settings
    quota_bytes = effective_quota(child.config, settings)  # -1 without one (MA15)
    active = machine.default.alarms.active()
    keyspace = keyspace_report(machine.default.replica.entry, store.revision)
    listed = child.config.join.peer_urls if child.config.join else ()
    return {
        "cluster_id": child.cluster_id,
        "member_id": child.member_id,
        "applied": machine.applied_index,
        "revision": store.revision,
        "db_size": size,
        "db_size_in_use": in_use,
        "quota": quota_bytes,
        "cluster_version": membership.cluster_version,
        "downgrade_target": membership.downgrade_target,
        "alarms": [alarms.format_alarm(alarm) for alarm in active],
        "alarm_types": [alarm.alarm for alarm in active],
        "storage_damage": health.corruption,
        "storage_error": health.error,
        "compaction_hashes": [tuple(stored_hash) for stored_hash in store.compaction.hashes],
        "keyspace": keyspace,
        "backup": reads.backup_age.report(),
        "metrics": {
            **keyspace_metrics(keyspace),
            **components.metrics.snapshot(store, machine, reads.read_index, quota_bytes),
            **components.timer.snapshot(),
            **components.stored_state.metrics(),
            **(v2_metrics(machine.cluster.v2.counts if machine.cluster.v2 else {}) if child.config.enable_v2 else {}),
            "etcd_mvcc_db_open_read_transactions": reads.backlog.running_reads,
            "kvorum_parked_requests": sum(len(queue.requests) for queue in machine.parking.queues.values()),
            "kvorum_store_failing": int(bool(health.corruption or health.error)),
            "etcd_debugging_server_alarms": alarms.alarms_metric(active),
            **components.keyspace_metrics.snapshot(now, machine.keyspaces.digest),
            "kvorum_revoked_names": len(machine.default.users.identities.revoked_names)
            + components.keyspace_metrics.revoked_names,
            "kvorum_member_setting": [[labels, 1] for labels in member_settings(child.config, settings)],
            "kvorum_cluster_setting": [[labels, 1] for labels in format_settings(settings).items()],
            v2_exposure.METRIC: v2_exposure_metric(child.config, machine),
            "kvorum_disk_full": int(components.space.is_disk_full),
            **reads.backup_age.metrics(is_expected=machine.cluster.backup.is_expected),
            "kvorum_force_new_cluster": int(child.config.started_with_force),
            "kvorum_join_missing_members": [[[url], 1] for url in missing_members(listed, membership)],
            **(components.audit_log.metrics() if components.audit_log else {}),
        },
    }


def missing_members(listed: Sequence[str], membership: Membership) -> list[str]:
    """The peer URLs of --join that have no member, except those that an operator has removed.

    The list may call a member by another name, so none counts as missing while there are enough members.
    """
    removed = (one for one in membership.join.departures if one.cause in (Cause.BARRED, Cause.RELEASED))
    expected, members = set(listed).difference(*(one.peer_urls for one in removed)), membership.members()
    return sorted(expected.difference(*(one.peerURLs for one in members))) if len(members) < len(expected) else []


def v2_exposure_metric(config: Config, machine: StateMachine) -> list[list[Any]]:
    """The sample also exists before v3 authentication is enabled, so that `kvorumctl auth enable` can ask first."""
    if not config.enable_v2 or config.allow_v2_without_auth:
        return []
    exposure = machine.cluster.load_v2().exposure()
    if exposure is v2_exposure.Exposure.NONE:
        return []
    return [[[exposure.value], int(machine.default.users.enabled)]]


def v2_metrics(counts: dict[str, int]) -> MetricValues:
    writes = {"set": "sets"} | {
        action: action for action in ("create", "update", "delete", "compareAndSwap", "compareAndDelete")
    }

    def by_action(names: dict[str, str], *suffixes: str) -> list[list[Any]]:
        return [[[action], sum(counts.get(name + suffix, 0) for suffix in suffixes)] for action, name in names.items()]

    return {
        "etcd_debugging_store_reads_total": by_action({"get": "gets"}, "Success", "Fail"),
        "etcd_debugging_store_reads_failed_total": by_action({"get": "gets"}, "Fail"),
        "etcd_debugging_store_writes_total": by_action(writes, "Success", "Fail"),
        "etcd_debugging_store_writes_failed_total": by_action(writes, "Fail"),
        "etcd_debugging_store_expires_total": counts.get("expireCount", 0),
    }


def keyspace_report(entry: CatalogEntry, revision: int) -> dict[str, Any]:
    """The keyspace's state and, for a replica, the replicator's last report. Times are Unix seconds, or 0."""
    progress = entry.progress if entry.state == CatalogEntry.REPLICA else Progress()
    return {
        "state": CatalogEntry.State.Name(entry.state).lower(),
        "epoch": entry.epoch,
        "lag_revisions": max(progress.source_revision - revision, 0),
        "caught_up_at": progress.caught_up_ms / 1000,
        "verified_at": progress.verified_ms / 1000,
        "error": progress.error,
    }


def keyspace_metrics(report: dict[str, Any]) -> MetricValues:
    states = ("active", "replica", "frozen", "retired")
    return {
        "kvorum_keyspace_state": [[[state], int(state == report["state"])] for state in states],
        "kvorum_keyspace_epoch": report["epoch"],
        "kvorum_replica_lag_revisions": report["lag_revisions"],
        "kvorum_replica_caught_up_timestamp_seconds": report["caught_up_at"],
        "kvorum_replica_verified_timestamp_seconds": report["verified_at"],
        "kvorum_replica_failed": int(bool(report["error"])),
    }
