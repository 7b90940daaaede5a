"""Maps the `--experimental-*` flags of etcd 3.5 and 3.6 to their current names (S47).

The command line, environment and configuration file accept the old names; `modernise` then replaces them.
"""

from collections.abc import Mapping
from typing import Final

from kvorum.node.flags.gates import GATES, parse_gates
from kvorum.node.flags.startup_log import Note
from kvorum.node.flags.table import SETTINGS, YES, Flag
from kvorum.node.flags.values import ValueKind
from kvorum.telemetry.log import Level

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

OLDER: Final = {
    **{PREFIX + name: SETTINGS[name]._replace(name=PREFIX + name) for name in RENAMED},
    **{PREFIX + name: Flag(PREFIX + name, ValueKind.BOOL, "false", YES, "") for name in BECAME_GATES},
}


def modernise(given: Mapping[str, object]) -> tuple[dict[str, object], list[Note]]:
    """Returns the settings under their current names, and warnings. If both names are set, the current one wins.

    A feature gate set to a non-default value also wins over its old flag.
    """
    today = {name: value for name, value in given.items() if name not in OLDER}
    notes: list[Note] = []
    gates: dict[str, bool] = {}
    for older in given:
        if older not in OLDER:
            continue
        name = older.removeprefix(PREFIX)
        gate = BECAME_GATES.get(name)
        if gate is None:
            today.setdefault(name, given[older])
        else:
            gates[gate] = bool(given[older])
        fields = {"flag": f"--{older}", "instead": f"--{name}" if gate is None else f"--feature-gates={gate}=true"}
        notes.append(Note(Level.WARN, "flag has been renamed", fields))
    if gates:
        named = today.get("feature-gates") or parse_gates("")
        assert isinstance(named, dict)
        today["feature-gates"] = {
            gate: gates.get(gate, state) if state == GATES[gate].default else state for gate, state in named.items()
        }
    return today, notes
