"""Maps the `--experimental-*` flags of etcd 3.5 and 3.6 to their current names (S47).

The command line, environment and configuration file accept the old names; `rename_legacy_flags` then replaces them.
"""

from collections.abc import Mapping
from typing import Final

from kvorum.node.flags.gates import GATES, parse_gates
from kvorum.node.flags.startup_log import DeferredLog, warning
from kvorum.node.flags.table import SETTINGS, Flag
from kvorum.node.flags.values import ValueKind

PREFIX: Final = "experimental-"

RENAMED: Final = (
    "bootstrap-defrag-threshold-megabytes",
    "compact-hash-check-time",
    "compaction-batch-limit",
    "compaction-sleep-interval",
    "corrupt-check-time",
    "distributed-tracing-address",
    "distributed-tracing-instance-id",
    "distributed-tracing-sampling-rate",
    "distributed-tracing-service-name",
    "downgrade-check-time",
    "enable-distributed-tracing",
    "max-learners",
    "memory-mlock",
    "peer-skip-client-san-verification",
    "snapshot-catchup-entries",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "watch-progress-notify-interval",
)
"""Flags that have dropped the prefix."""

BECAME_GATES: Final = {
    "compact-hash-check-enabled": "CompactHashCheck",
    "enable-lease-checkpoint": "LeaseCheckpoint",
    "enable-lease-checkpoint-persist": "LeaseCheckpointPersist",
    "initial-corrupt-check": "InitialCorruptCheck",
    "set-member-localaddr": "SetMemberLocalAddr",
    "stop-grpc-service-on-defrag": "StopGRPCServiceOnDefrag",
    "txn-mode-write-with-shared-buffer": "TxnModeWriteWithSharedBuffer",
}
"""Boolean flags that have become feature gates."""

LEGACY_FLAGS: Final = {
    **{PREFIX + name: SETTINGS[name]._replace(name=PREFIX + name) for name in RENAMED},
    **{PREFIX + name: Flag(PREFIX + name, ValueKind.BOOL, "false", "") for name in BECAME_GATES},
}


def rename_legacy_flags(flags: Mapping[str, object]) -> tuple[dict[str, object], list[DeferredLog]]:
    """Returns the settings under their current names, and warnings. If both names are set, the current one wins.

    A feature gate set to a non-default value also wins over its old flag.
    """
    current = {name: value for name, value in flags.items() if name not in LEGACY_FLAGS}
    log_records: list[DeferredLog] = []
    gates: dict[str, bool] = {}
    for legacy_name in flags:
        if legacy_name not in LEGACY_FLAGS:
            continue
        name = legacy_name.removeprefix(PREFIX)
        gate = BECAME_GATES.get(name)
        if gate is None:
            current.setdefault(name, flags[legacy_name])
        else:
            gates[gate] = bool(flags[legacy_name])
        fields = {
            "flag": f"--{legacy_name}",
            "instead": f"--{name}" if gate is None else f"--feature-gates={gate}=true",
        }
        log_records.append(warning("flag has been renamed", **fields))
    if gates:
        gate_states = current.get("feature-gates") or parse_gates("")
        assert isinstance(gate_states, dict)
        current["feature-gates"] = {
            gate: gates.get(gate, state) if state == GATES[gate].default else state
            for gate, state in gate_states.items()
        }
    return current, log_records
