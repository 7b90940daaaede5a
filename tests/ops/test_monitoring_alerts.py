"""Tests the alerts with promtool: each has series that fire it, and a minute at which it must not fire yet."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

FOLDER = Path(__file__).parents[2] / "ops" / "monitoring"
(GROUP,) = yaml.safe_load((FOLDER / "alerts.yml").read_text())["groups"]
RULES = {rule["alert"]: rule for rule in GROUP["rules"]}
PROMTOOL = shutil.which("promtool")

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.skipif(PROMTOOL is None, reason="needs promtool on PATH (Debian's package: prometheus)"),
]

ROUND_TRIP = 'etcd_network_peer_round_trip_time_seconds_bucket{job="etcd",cluster="c",instance="a"'
REJECTED = 'kvorum_grpc_proxy_tenant_refused_total{job="kvorum-proxy",cluster="c",tenant="t",limit="keys"'
BACKUP = '{job="kvorum-backup",cluster="c",instance="a"}'
RESTORABLE = "kvorum_backup_restorable_timestamp_seconds"
MEMBER = 'job="etcd",cluster="c",instance="a"'
EXPIRY = "kvorum_certificate_expiry_timestamp_seconds"
ISSUED = "/data/fixtures/secret"
CRON_JOB = '{cronjob="kvorum-snapshot",namespace="n"}'
CALLS = 'grpc_server_handled_total{job="etcd",cluster="c",instance="a",grpc_type="unary",grpc_method="Put"'


class Case(NamedTuple):
    """Series in promtool's notation, one value per minute. The alert is inactive at `inactive_minute`, and fires at
    `firing_minute` with these labels and this summary."""

    alert: str
    series: dict[str, str]
    inactive_minute: int
    firing_minute: int
    labels: dict[str, str]
    summary: str


CASES = (
    Case(
        "KvorumDown",
        {'up{job="kvorum-gateway",cluster="c",instance="a"}': "1 0x9", 'up{job="other",instance="b"}': "0x9"},
        *(3, 4),
        {"job": "kvorum-gateway", "cluster": "c", "instance": "a"},
        "c: kvorum-gateway a is not responding",
    ),
    Case(
        "KvorumNoMajority",  # one of three is missing at first, then two
        {
            'up{job="etcd",cluster="c",instance="a"}': "1x9",
            'up{job="etcd",cluster="c",instance="b"}': "1x4 0x4",
            'up{job="etcd",cluster="c",instance="d"}': "0x9",
            'up{job="etcd",cluster="alone",instance="e"}': "1x9",
        },
        *(5, 6),
        {"cluster": "c"},
        "c: too few members are up for a quorum",
    ),
    Case(
        "KvorumNoMajority",  # all respond, but first one and then two of them wait
        {
            **{f'up{{job="etcd",cluster="c",instance="{name}"}}': "1x9" for name in "abd"},
            'kvorum_member_waiting{job="etcd",cluster="c",instance="a"}': "1x9",
            'kvorum_member_waiting{job="etcd",cluster="c",instance="b"}': "_x5 1x4",
        },
        *(5, 6),
        {"cluster": "c"},
        "c: too few members are up for a quorum",
    ),
    Case(
        "KvorumNoLeader",
        {'etcd_server_has_leader{job="etcd",cluster="c",instance="a"}': "1x4 0x4"},
        *(5, 6),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a has no leader",
    ),
    Case(
        "KvorumLeaderChanges",
        {'etcd_server_leader_changes_seen_total{job="etcd",cluster="c",instance="a"}': "1x10 2x10 3 4 5 6 7x9"},
        *(20, 26),
        {"cluster": "c"},
        "c: 5 leader changes in 15 minutes",
    ),
    Case(
        "KvorumAlarm",
        {
            'etcd_debugging_server_alarms{job="etcd",cluster="c",instance="a",alarm_type="NOSPACE",server_id="8e9e"}': (
                "_x3 1x9"
            )
        },
        *(2, 4),
        {"cluster": "c", "alarm_type": "NOSPACE", "server_id": "8e9e"},
        "c: alarm NOSPACE of member 8e9e",
    ),
    Case(
        "KvorumStoreFailing",
        {'kvorum_store_failing{job="etcd",cluster="c",instance="a"}': "0x4 1x4"},
        *(4, 5),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: the store of a is corrupt or has I/O errors",
    ),
    Case(
        "KvorumMemberWaiting",
        {f"kvorum_member_waiting{{{MEMBER}}}": "_x2 1x9"},
        *(6, 7),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a waits to enter a cluster",
    ),
    Case(
        "KvorumRepairBlocked",
        {f"kvorum_repair_needed{{{MEMBER}}}": "0x4 1x9"},
        *(9, 10),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a has damaged data, and its repair does not start",
    ),
    *(
        Case(
            "KvorumMemberRepaired",  # a member that merely joins is no repair
            {
                f'kvorum_join_changes_total{{{MEMBER},step="added"}}': "0 1x9",
                f'kvorum_join_changes_total{{{MEMBER},step="{step}"}}': "0x4 1x4",
            },
            *(4, 5),
            {"cluster": "c", "step": step},
            f"c: a member was removed to be repaired in the last hour ({step})",
        )
        for step in ("damaged", "replaced")
    ),
    Case(
        "KvorumRepairStuck",  # the time counts across both steps
        {
            f'kvorum_repairs_in_progress{{{MEMBER},peer_url="u",step="discarding"}}': "1x9 stale",
            f'kvorum_repairs_in_progress{{{MEMBER},peer_url="u",step="joining"}}': "_x10 1x30",
        },
        *(29, 30),
        {"cluster": "c", "peer_url": "u"},
        "c: the member at u has not become a voter in 30 minutes",
    ),
    Case(
        "KvorumSpaceLow",  # b has no quota
        {
            'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",cluster="c",instance="a"}': "800x4 900x9",
            'etcd_server_quota_backend_bytes{job="etcd",cluster="c",instance="a"}': "1000x20",
            'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",cluster="c",instance="b"}': "900x20",
            'etcd_server_quota_backend_bytes{job="etcd",cluster="c",instance="b"}': "0x20",
        },
        *(9, 10),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a has used 90% of its quota",
    ),
    Case(
        "KvorumSpaceEndsSoon",  # a grows by 1440 a day, b by 144
        {
            'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",cluster="c",instance="a"}': "100+1x600",
            'etcd_server_quota_backend_bytes{job="etcd",cluster="c",instance="a"}': "1500x600",
            'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",cluster="c",instance="b"}': "100+0.1x600",
            'etcd_server_quota_backend_bytes{job="etcd",cluster="c",instance="b"}': "1500x600",
        },
        *(30, 200),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a will reach its quota within a day",
    ),
    Case(
        "KvorumSlowDisk",
        {
            'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",cluster="c",instance="a",le="0.064"}': "0x30",
            'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",cluster="c",instance="a",le="0.256"}': "0+100x30",
            'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",cluster="c",instance="a",le="+Inf"}': "0+100x30",
            'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",cluster="c",instance="b",le="0.064"}': "0+100x30",
            'etcd_disk_wal_fsync_duration_seconds_bucket{job="etcd",cluster="c",instance="b",le="+Inf"}': "0+100x30",
        },
        *(10, 11),
        {"cluster": "c", "instance": "a"},
        "c: p99 WAL fsync latency of a is 254.1ms",
    ),
    Case(
        "KvorumSlowNetwork",
        {
            ROUND_TRIP + ',To="8e9e",le="0.1"}': "0x30",
            ROUND_TRIP + ',To="8e9e",le="0.2"}': "0+10x30",
            ROUND_TRIP + ',To="8e9e",le="+Inf"}': "0+10x30",
            ROUND_TRIP + ',To="91bc",le="0.1"}': "0+10x30",
            ROUND_TRIP + ',To="91bc",le="+Inf"}': "0+10x30",
        },
        *(10, 11),
        {"cluster": "c", "instance": "a", "To": "8e9e"},
        "c: p99 round-trip time from a to 8e9e is 199ms",
    ),
    Case(
        "KvorumCallsFail",  # a client's mistakes do not count
        {
            CALLS + ',grpc_service="etcdserverpb.KV",grpc_code="OK"}': "0+90x30",
            CALLS + ',grpc_service="etcdserverpb.KV",grpc_code="InvalidArgument"}': "0+90x30",
            CALLS + ',grpc_service="etcdserverpb.KV",grpc_code="Unavailable"}': "0x10 20+20x20",
            CALLS.replace('"c"', '"standby"') + ',grpc_service="etcdserverpb.KV",grpc_code="Unavailable"}': "0+30x30",
            'kvorum_keyspace_state{job="etcd",cluster="standby",instance="a",state="active"}': "0x30",
            'kvorum_keyspace_state{job="etcd",cluster="c",instance="a",state="active"}': "1x30",
        },
        *(14, 20),
        {"cluster": "c", "instance": "a", "grpc_service": "etcdserverpb.KV", "grpc_method": "Put"},
        "c: 10% of Put requests fail on a",
    ),
    Case(
        "KvorumProcessSilent",
        {'kvorum_process_up{job="etcd",cluster="c",instance="a",process="watch"}': "1 0x9"},
        *(5, 6),
        {"job": "etcd", "cluster": "c", "instance": "a", "process": "watch"},
        "c: process watch of a is not responding",
    ),
    *(
        Case(
            "KvorumAuditLogFailing",
            {
                f'kvorum_audit_log_{name}_total{{job="{job}",cluster="c",instance="a"}}': values
                for name, values in (("write_errors", write_errors), ("dropped_records", dropped))
            },
            *(4, 5),
            {"job": job, "cluster": "c", "instance": "a"},
            "c: a cannot write its audit log, or drops records",
        )
        for job, write_errors, dropped in (("etcd", "0x4 1x4", "0x9"), ("kvorum-proxy", "0x9", "0x4 1x4"))
    ),
    Case(
        "KvorumMemoryPressure",
        {'kvorum_memory_pressure{job="kvorum-proxy",cluster="c",instance="a",purpose="responses"}': "1x9"},
        *(4, 5),
        {"job": "kvorum-proxy", "cluster": "c", "instance": "a", "purpose": "responses"},
        "c: a is short of memory for responses",
    ),
    Case(
        "KvorumDescriptors",
        {
            'process_open_fds{job="etcd",cluster="c",instance="a"}': "850x9",
            'process_max_fds{job="etcd",cluster="c",instance="a"}': "1000x9",
        },
        *(4, 5),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: a uses 85% of its file descriptors",
    ),
    Case(
        "KvorumReplicaLag",  # the replicator dies after five minutes
        {
            'kvorum_replica_caught_up_timestamp_seconds{job="etcd",cluster="c",instance="a"}': "0+60x5 300x9",
            'kvorum_keyspace_state{job="etcd",cluster="c",instance="a",state="replica"}': "1x15",
            'kvorum_replica_caught_up_timestamp_seconds{job="etcd",cluster="source",instance="b"}': "0x15",
            'kvorum_keyspace_state{job="etcd",cluster="source",instance="b",state="replica"}': "0x15",
        },
        *(10, 11),
        {"cluster": "c"},
        "c: the replica is more than 2 minutes behind its source",
    ),
    Case(
        "KvorumReplicaFailed",
        {'kvorum_replica_failed{job="etcd",cluster="c",instance="a"}': "0x4 1x4"},
        *(4, 5),
        {"cluster": "c"},
        "c: replication has stopped",
    ),
    Case(
        "KvorumFrozen",
        {'kvorum_keyspace_state{job="etcd",cluster="c",instance="a",state="frozen"}': "0x4 1x4"},
        *(5, 6),
        {"cluster": "c"},
        "c: frozen by an unfinished cutover",
    ),
    Case(
        "KvorumKeyspaceFull",
        {'kvorum_keyspace_no_space{job="etcd",cluster="c",instance="a",keyspace="k",state="active"}': "0x4 1x4"},
        *(4, 5),
        {"cluster": "c", "keyspace": "k"},
        "c: keyspace k has exceeded its quota",
    ),
    Case(
        "KvorumKeyspaceFrozen",
        {'kvorum_keyspaces{job="etcd",cluster="c",instance="a",state="frozen"}': "0x4 1x4"},
        *(6, 7),
        {"cluster": "c"},
        "c: a keyspace is frozen by an unfinished move",
    ),
    Case(
        "KvorumKeyspaceReplicaLag",
        {
            'kvorum_keyspaces{job="etcd",cluster="c",instance="a",state="replica"}': "1x9",
            'kvorum_keyspaces_caught_up_timestamp_seconds{job="etcd",cluster="c",instance="a"}': "0x9",
        },
        *(5, 7),
        {"cluster": "c"},
        "c: the replica of a keyspace is more than 2 minutes behind its source",
    ),
    Case(
        "KvorumKeyspacesUnmonitored",
        {
            'kvorum_keyspaces{job="etcd",cluster="c",instance="a",state="active"}': "1x20",
            'kvorum_keyspaces{job="etcd",cluster="seen",instance="b",state="active"}': "1x20",
            'kvorum_keyspace_used_bytes{job="etcd",cluster="seen",instance="b",keyspace="k"}': "1x20",
        },
        *(9, 10),
        {"cluster": "c"},
        "c: the scraper does not get the metrics of keyspaces",
    ),
    *(
        Case(
            "KvorumBackupStale",
            {
                "up" + BACKUP: up,
                RESTORABLE + BACKUP: restorable,
                "up" + BACKUP.replace('"c"', '"healthy"'): "1x20",
                RESTORABLE + BACKUP.replace('"c"', '"healthy"'): "1+60x20",
                'up{job="etcd",cluster="without a backup",instance="b"}': "1x20",
            },
            *(firing_minute - 1, firing_minute),
            {"cluster": "c"},
            "c: the backup has no restorable moment in the last 2 minutes",
        )
        for up, restorable, firing_minute in (
            ("1x20", "1+60x4 241x15", 12),  # it falls behind
            ("1x20", "0x20", 5),  # it has no base snapshot
            ("0x20", "_x20", 5),  # it has never started
            ("1x4 0x15", "1+60x4 stale", 10),  # it exits
            ("1x4 stale", "1+60x4 stale", 10),  # its pod is deleted
            ("1x20", "1+60x4 2592000+60x15", 10),  # its clock is 30 days ahead
        )
    ),
    Case(
        "KvorumBackupMissing",  # a backup reports to only one member
        {
            f'kvorum_backup_silence_seconds{{{MEMBER},since="report"}}': "1x4 61+60x20",
            'kvorum_backup_silence_seconds{job="etcd",cluster="c",instance="b",since="start"}': "900+60x25",
        },
        *(10, 11),
        {"cluster": "c"},
        "c: the cluster expects a continuous backup, but none reports",
    ),
    *(
        Case(
            "KvorumBackupGap",
            {"kvorum_backup_gaps_total" + BACKUP: gaps, "kvorum_backup_uploaded_bytes_total" + BACKUP: uploaded},
            *(inactive_minute, firing_minute),
            {"cluster": "c"},
            "c: the backup has a new gap",
        )
        for gaps, uploaded, inactive_minute, firing_minute in (
            ("0x4 1x70", "1+1x75", 66, 5),
            ("1x69 2x4", "1+1x75", 69, 70),  # a second one
            ("0x4 _x70 1x70", "1+1x4 _x70 1+1x70", 136, 75),  # it starts after a long outage
            ("1x69 _x10 1x4", "1+1x69 _x10 1+1x4", 69, 80),  # the previous process had one too
        )
    ),
    Case(
        "KvorumBackupUnconfirmedSource",
        {"kvorum_backup_unconfirmed_source" + BACKUP: "0x4 1x4"},
        *(4, 5),
        {"cluster": "c"},
        "c: the backup cannot prove that its source is the same cluster, and prunes nothing",
    ),
    Case(
        "KvorumBackupDamaged",
        {"kvorum_backup_damaged" + BACKUP: "0x4 1x4"},
        *(4, 5),
        {"cluster": "c"},
        "c: the verification of the backup has found damage",
    ),
    Case(
        "KvorumBackupVerificationOverdue",
        {"kvorum_backup_verification_overdue" + BACKUP: "0x4 1x9"},
        *(9, 10),
        {"cluster": "c"},
        "c: the verification of the backup is overdue",
    ),
    Case(
        "KvorumBackupStoreFull",
        {"kvorum_backup_store_full" + BACKUP: "0x4 1x9"},
        *(9, 10),
        {"cluster": "c"},
        "c: the store of the backup is full",
    ),
    Case(
        "KvorumBackupTakeoverBlocked",
        {'kvorum_backup_takeover_blocked{job="kvorum-backup",cluster="c",instance="a"}': "0x4 1x20"},
        *(19, 20),
        {"job": "kvorum-backup", "cluster": "c", "instance": "a"},
        "c: the waiting backup a could not take over",
    ),
    Case(
        "KvorumBackupLoginRejected",
        {"kvorum_backup_rejected_logins_total" + BACKUP: "0x4 1+9x4"},
        *(4, 5),
        {"cluster": "c"},
        "c: the cluster rejects the login of its backup",
    ),
    Case(
        "KvorumIdentityConflict",
        {'kvorum_grpc_proxy_identity_conflicts{job="kvorum-proxy",cluster="c",instance="a",keyspace="k"}': "_x4 1x4"},
        *(3, 5),
        {"keyspace": "k"},
        "keyspace k has an identity that another cluster also claims",
    ),
    Case(
        "KvorumProxyCutOff",
        {'kvorum_grpc_proxy_endpoint_serving{job="kvorum-proxy",cluster="c",instance="a"}': "2 1 0x9"},
        *(2, 3),
        {"job": "kvorum-proxy", "cluster": "c", "instance": "a"},
        "c: proxy a cannot reach any member",
    ),
    Case(
        "KvorumTenantLimited",
        {REJECTED + ',instance="a"}': "0+40x30", REJECTED + ',instance="b"}': "0+40x30"},
        *(13, 15),
        {"cluster": "c", "tenant": "t", "limit": "keys"},
        "c: tenant t is over its limit of keys",
    ),
    Case(
        "KvorumProxyOperatorLoginRejected",
        {'kvorum_grpc_proxy_operator_login_rejected{job="kvorum-proxy",cluster="c",instance="a"}': "0x4 2x4"},
        *(5, 6),
        {"job": "kvorum-proxy", "cluster": "c", "instance": "a"},
        "a cluster rejects the operator login of proxy a",
    ),
    Case(
        "KvorumCertificateExpiring",  # it has 14 days left after 5 minutes
        {'kvorum_certificate_expiry_timestamp_seconds{job="etcd",cluster="c",instance="a",file="f"}': "1209900x20"},
        *(15, 16),
        {"job": "etcd", "cluster": "c", "instance": "a", "file": "f"},
        "c: f of a expires within 14 days, or is unusable",
    ),
    Case(
        "KvorumCertificateExpiring",  # of the files from a cluster secret, only the CAs have this threshold
        {f'{EXPIRY}{{{MEMBER},file="{ISSUED}/{name}.pem"}}': "1209900x20" for name in ("client", "peer", "peer-ca")},
        *(15, 16),
        {"job": "etcd", "cluster": "c", "instance": "a", "file": f"{ISSUED}/peer-ca.pem"},
        f"c: {ISSUED}/peer-ca.pem of a expires within 14 days, or is unusable",
    ),
    Case(
        "KvorumClientCertificateExpiring",  # the expiry does not restart the delay
        {
            f'kvorum_client_certificate_expiry_connections{{{MEMBER},state="{state}"}}': values
            for state, values in (
                ("expiring", "0x4 1x4 0x10"),
                ("expired", "0x9 1x10"),
                ("expired_short_lived", "9x20"),
            )
        },
        *(14, 15),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: clients of a have certificates that expire soon, or have expired",
    ),
    Case(
        "KvorumClientUntrusted",
        {f"kvorum_client_untrusted_connections{{{MEMBER}}}": "0x4 2x20"},
        *(9, 10),
        {"job": "etcd", "cluster": "c", "instance": "a"},
        "c: clients of a have certificates from a CA that it no longer trusts",
    ),
    Case(
        "KvorumCertificateNotRenewed",  # it has 4 days left after 5 minutes
        {f'{EXPIRY}{{{MEMBER},file="{ISSUED}/{name}.pem"}}': "345900x20" for name in ("peer", "peer-ca")},
        *(15, 16),
        {"job": "etcd", "cluster": "c", "instance": "a", "file": f"{ISSUED}/peer.pem"},
        f"c: a fails to renew {ISSUED}/peer.pem, which expires within 4 days",
    ),
    Case(
        "KvorumSnapshotFailed",
        {'kvorum_snapshot_failed{instance="a"}': "0x4 1x40"},
        *(34, 35),
        {"instance": "a"},
        "the last scheduled snapshot of a has failed",
    ),
    *(
        Case(
            "KvorumSnapshotFailed",  # the run of minute 5 fails, with or without an earlier success
            {f"kube_cronjob_status_last_schedule_time{CRON_JOB}": schedule, **success},
            *(34, 35),
            {"cronjob": "kvorum-snapshot", "namespace": "n"},
            "the last scheduled snapshot of n has failed",
        )
        for schedule, success in (
            ("0x4 300x40", {f"kube_cronjob_status_last_successful_time{CRON_JOB}": "10x45"}),
            ("_x5 300x40", {}),
        )
    ),
    Case(
        "KvorumSnapshotStale",
        {'kvorum_snapshot_saved_timestamp_seconds{instance="a"}': "60x200"},
        *(186, 187),
        {"instance": "a"},
        "a has saved no snapshot for 3 hours",
    ),
    Case(
        "KvorumSnapshotStale",
        {f"kube_cronjob_status_last_successful_time{CRON_JOB}": "60x200"},
        *(186, 187),
        {"cronjob": "kvorum-snapshot", "namespace": "n"},
        "n has saved no snapshot for 3 hours",
    ),
)


def expected_alert(case: Case) -> dict[str, Any]:
    rule = RULES[case.alert]
    return {
        "exp_labels": case.labels | rule["labels"],
        "exp_annotations": {"summary": case.summary, "description": rule["annotations"]["description"]},
    }


def promtool(*arguments: str) -> str:
    """Returns its output on failure, and an empty string on success."""
    result = subprocess.run([str(PROMTOOL), *arguments], capture_output=True, text=True, timeout=120, check=False)
    return "" if result.returncode == 0 else result.stdout + result.stderr


def test_prometheus_config_and_rules_are_valid() -> None:
    assert promtool("check", "config", str(FOLDER / "prometheus.yml")) == ""


def test_every_alert_has_a_test_case() -> None:
    assert list(dict.fromkeys(case.alert for case in CASES)) == list(RULES)


def rule_test(case: Case) -> dict[str, Any]:
    return {
        "name": case.alert,
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in case.series.items()],
        "alert_rule_test": [
            {"eval_time": f"{case.inactive_minute}m", "alertname": case.alert, "exp_alerts": []},
            {"eval_time": f"{case.firing_minute}m", "alertname": case.alert, "exp_alerts": [expected_alert(case)]},
        ],
    }


def test_each_alert_fires_at_expected_minute_and_not_earlier(tmp_path: Path) -> None:
    """promtool evaluates each case on its own series, and names those that fail."""
    """Each alert has its own files, because promtool evaluates all the rules that it has at every minute of a case."""
    for alert, rule in RULES.items():
        rules = tmp_path / f"{alert}.rules"
        rules.write_text(json.dumps({"groups": [GROUP | {"rules": [rule]}]}))
        tests = [rule_test(case) for case in CASES if case.alert == alert]
        suite = {"rule_files": [str(rules)], "evaluation_interval": "1m", "tests": tests}
        rules.with_suffix(".test").write_text(json.dumps(suite))
    assert promtool("test", "rules", *(f"{tmp_path}/{alert}.test" for alert in RULES)) == ""
