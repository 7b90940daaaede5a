"""The apply process's state report, used by the Status RPC, health endpoints and metrics."""

from __future__ import annotations

from typing import Any

from kvorum.node.apply.machine import alarms
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.store_health import StoreHealth
from kvorum.node.apply.metrics import ApplyMetrics
from kvorum.node.apply.reads.dispatch import ReadDispatcher
from kvorum.node.apply.timing import ApplyTimer
from kvorum.node.processes.child import ChildContext


def state_of(
    child: ChildContext,
    machine: StateMachine,
    reads: ReadDispatcher,
    figures: ApplyMetrics,
    times: ApplyTimer,
    health: StoreHealth,
) -> dict[str, Any]:
    """The response to a STATE_ASK."""
    store, membership = machine.store, machine.membership
    size, in_use = store.sizes()
    quota_bytes = child.config.quota_backend_bytes
    if quota_bytes is None:  # report the flag's value (MA15)
        quota_bytes = -1
    active = machine.alarms.active()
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
        "alarms": [alarms.describe(alarm) for alarm in active],
        "alarm_types": [alarm.alarm for alarm in active],
        "storage_damage": health.damage,
        "storage_error": health.error,
        "compaction_hashes": [tuple(found) for found in store.compaction.hashes],
        "metrics": {
            **figures.snapshot(store, machine, reads.read_index, quota_bytes),
            **times.snapshot(),
            "etcd_mvcc_db_open_read_transactions": reads.open_reads,
            "kvorum_store_failing": int(bool(health.damage or health.error)),
            "etcd_debugging_server_alarms": alarms.figure(active),
        },
    }
