"""The facts about one member from which a summary is made, and the metrics that supply them."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from kvorum.base.protocol import admission, v2_exposure
from kvorum.errors import MEMBER_WAITING, NO_LEADER
from kvorum.pb.clients_pb2 import ServerProcess

REPORT: Final = "/kvorum.Console/Report"
"""The RPC for a member's report to the console. The request is the time of the last known sample, as JSON."""

FSYNC: Final = "etcd_disk_wal_fsync_duration_seconds"
CERTIFICATE_EXPIRY: Final = "kvorum_certificate_expiry_timestamp_seconds"

REPORTED_SERIES: Final = (
    *(FSYNC, CERTIFICATE_EXPIRY, "etcd_network_active_peers", "kvorum_memory_pressure"),
    *("kvorum_repair_needed", "kvorum_repairs_in_progress", "kvorum_join_missing_members"),
    *("kvorum_force_new_cluster", "kvorum_cluster_secret_usable", "etcd_network_known_peers"),
    *("kvorum_keyspaces", "kvorum_keyspaces_in_condition", "kvorum_keyspaces_caught_up_timestamp_seconds"),
    "kvorum_backup_silence_seconds",
    admission.METRIC,
    *("kvorum_member_setting", "kvorum_cluster_setting", "kvorum_disk_full", v2_exposure.METRIC),
)
"""The metrics that a member adds to its report for the console, whose other fields supply the remaining facts."""

_NUMBERS: Final = {
    "etcd_server_has_leader": ("has_leader", bool),
    "etcd_server_is_leader": ("is_leader", bool),
    "etcd_server_is_learner": ("is_learner", bool),
    "etcd_server_proposals_committed_total": ("committed", int),
    "etcd_server_proposals_applied_total": ("applied", int),
    "etcd_mvcc_db_total_size_in_use_in_bytes": ("used_bytes", int),
    "etcd_mvcc_db_total_size_in_bytes": ("file_bytes", int),
    "etcd_server_quota_backend_bytes": ("quota_bytes", int),
    f"{FSYNC}_sum": ("fsync_total_s", float),
    f"{FSYNC}_count": ("fsyncs", int),
    "kvorum_disk_full": ("is_disk_full", bool),
    "kvorum_store_failing": ("is_store_failing", bool),
    "kvorum_repair_needed": ("needs_repair", bool),
    "kvorum_replica_caught_up_timestamp_seconds": ("caught_up_at", float),
    "kvorum_replica_failed": ("has_replica_failed", bool),
    "kvorum_force_new_cluster": ("is_forced", bool),
    "kvorum_keyspaces_caught_up_timestamp_seconds": ("keyspaces_caught_up_at", float),
}
"""The field of `Facts`, and its type, for each metric without labels."""

_ALARM: Final = re.compile(r"(?:memberID:(\d+) +)?alarm:(\w+)")
"""An alarm among the errors of Status (MA3). etcd omits a member ID of 0."""


class Alarm(NamedTuple):
    member_id: str
    type: str


class Setting(NamedTuple):
    value: str
    source: str


@dataclass
class Facts:
    """A fact that is not available keeps its default. IDs are hexadecimal."""

    id: str = ""
    """Empty for an endpoint that is not known to be a member."""
    name: str = ""
    endpoint: str = ""
    peer_urls: Sequence[str] = ()
    is_learner: bool = False
    error: str = ""
    """The reason why the member has supplied no facts."""
    read_error: str = ""
    """The reason why a linearizable read has failed at this member."""

    release: str = ""
    """Empty for etcd."""
    api_version: str = ""
    has_leader: bool = False
    is_leader: bool = False
    term: int = 0
    committed: int = 0
    applied: int = 0
    disconnected: set[str] = field(default_factory=set)
    """The IDs of the peers to which it has no connection."""

    fsyncs: int = 0
    fsync_total_s: float = 0.0
    used_bytes: int = 0
    file_bytes: int = 0
    quota_bytes: int = 0
    is_disk_full: bool = False
    settings: dict[str, Setting] = field(default_factory=dict)
    """Its effective settings, by the name of the flag."""
    cluster_settings: dict[str, str] = field(default_factory=dict)
    """Those that the cluster stores, as far as this member has applied the log."""
    alarms: set[Alarm] = field(default_factory=set)
    exhausted_shares: set[str] = field(default_factory=set)
    """The shares of its memory limit that are under sustained pressure."""
    is_store_failing: bool = False
    storage_error: str = ""
    needs_repair: bool = False
    repairs: dict[str, str] = field(default_factory=dict)
    """The step of each repair in the cluster, by peer URL."""
    certificates: dict[str, float] = field(default_factory=dict)
    """The Unix time at which each TLS file expires; 0 if the file is unusable."""

    state: str = "active"
    caught_up_at: float = 0.0
    has_replica_failed: bool = False
    backup: Mapping[str, Any] | None = None
    """The continuous backup's last report to this member: see `BackupAge.report`."""
    backup_silence_s: dict[str, float] = field(default_factory=dict)
    """If it expects a backup: the time since the last "report" to it, or else since its "start"."""

    is_forced: bool = False
    """Whether it was started with --force-new-cluster."""
    unusable_secret: str = ""
    v2_exposure: str = ""
    """An `Exposure` other than NONE, if it serves v2 without --allow-v2-without-auth."""
    has_only_v3_auth: bool = False
    has_removed_members: bool = False
    admission: str = ""
    """An `Admission`; empty if it reports none."""
    missing_members: set[str] = field(default_factory=set)
    """The peer URLs in its --join list that have no member."""
    keyspaces: dict[str, int] = field(default_factory=dict)
    """The number of named keyspaces in each state."""
    conditions: dict[str, int] = field(default_factory=dict)
    """The number of named keyspaces in each condition that needs attention."""
    condition_names: dict[str, list[str]] = field(default_factory=dict)
    """The names of the first few, if the caller may list keyspaces."""
    keyspaces_caught_up_at: float = 0.0
    processes: Sequence[ServerProcess] = ()
    """Its fronts, and the proxy workers that it knows."""

    @property
    def label(self) -> str:
        return self.name or self.id or self.endpoint

    @property
    def is_waiting(self) -> bool:
        return self.error.startswith(MEMBER_WAITING)

    def add_metrics(self, samples: Iterable[tuple[str, Mapping[str, str], float]]) -> None:
        """Metrics need neither a login nor a quorum, so they also supply most of the facts that Status has."""
        for name, labels, value in samples:
            if name in _NUMBERS:
                attribute, kind = _NUMBERS[name]
                setattr(self, attribute, kind(value))
            elif name == CERTIFICATE_EXPIRY:
                self.certificates[labels["file"]] = value
            elif name == v2_exposure.METRIC:
                self.v2_exposure, self.has_only_v3_auth = labels["exposure"], bool(value)
            elif name == "kvorum_backup_silence_seconds":
                self.backup_silence_s[labels["since"]] = value
            elif name == "etcd_network_active_peers" and not value:
                self.disconnected.add(labels["Remote"])
            elif name == "etcd_network_known_peers" and not value:
                self.has_removed_members = True
            elif name == "kvorum_cluster_secret_usable" and not value:
                self.unusable_secret = labels["file"]
            elif value:
                self._add_nonzero(name, labels, value)

    def _add_nonzero(self, name: str, labels: Mapping[str, str], value: float) -> None:
        if name == "etcd_server_id":
            self.id = labels["server_id"]
        elif name == "kvorum_version":
            self.release = labels["version"]
        elif name == "etcd_server_version":
            self.api_version = labels["server_version"]
        elif name == "etcd_debugging_server_alarms":
            self.alarms.add(Alarm(labels["server_id"], labels["alarm_type"]))
        elif name == "kvorum_repairs_in_progress":
            self.repairs[labels["peer_url"]] = labels["step"]
        elif name == "kvorum_memory_pressure":
            self.exhausted_shares.add(labels["purpose"])
        elif name == "kvorum_member_setting":
            self.settings[labels["name"]] = Setting(labels["value"], labels["source"])
        elif name == "kvorum_cluster_setting":
            self.cluster_settings[labels["name"]] = labels["value"]
        elif name == "kvorum_keyspace_state":
            self.state = labels["state"]
        elif name == admission.METRIC:
            self.admission = labels["rule"]
        elif name == "kvorum_join_missing_members":
            self.missing_members.add(labels["peer_url"])
        elif name == "kvorum_keyspaces":
            self.keyspaces[labels["state"]] = int(value)
        elif name == "kvorum_keyspaces_in_condition":
            self.conditions[labels["condition"]] = int(value)
        elif name == "kvorum_keyspace_condition":
            self.condition_names.setdefault(labels["condition"], []).append(labels["keyspace"])

    def add_errors(self, errors: Iterable[str]) -> None:
        """Sorts the errors of a Status response into alarms and storage errors."""
        for error in errors:
            if alarm := _ALARM.fullmatch(error.strip()):
                self.alarms.add(Alarm(f"{int(alarm[1] or 0):x}", alarm[2]))
            elif error != NO_LEADER.message:
                self.is_store_failing, self.storage_error = True, error
