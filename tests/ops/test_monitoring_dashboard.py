"""The dashboard, and those made for etcd, against a real cluster with a proxy and a gateway that Prometheus scrapes."""

import contextlib
import json
import math
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, LeaseGrantRequest, PutRequest, RangeRequest
from loadtest.harness.cluster import Cluster, running_cluster
from loadtest.harness.launcher import Kind, Port, wait_until
from loadtest.harness.proxies import running_gateway, running_proxy
from tests.calls import Api
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

FOLDER = Path(__file__).parents[2] / "ops" / "monitoring"
PROMETHEUS = shutil.which("prometheus")

TENANTS: Final = """
tenants:
  - {name: alpha, namespace: alpha/, default: true, limits: {keys: 1}}
"""

RPC_ERRORS: Final = ("Unknown", "FailedPrecondition", "ResourceExhausted", "Internal", "Unavailable", "DataLoss")

ETCD_MONITORING_SERIES: Final = {
    # The alerts of etcd's mixin, which kube-prometheus-stack has too.
    "etcdMembersDown": [("etcd_network_peer_sent_failures_total", {"To": None})],
    "etcdNoLeader": [("etcd_server_has_leader", {})],
    "etcdHighNumberOfLeaderChanges": [("etcd_server_leader_changes_seen_total", {})],
    "etcdHighNumberOfFailedGRPCRequests": [
        ("grpc_server_handled_total", {"grpc_service": None, "grpc_method": None, "grpc_type": None, "grpc_code": code})
        for code in (*RPC_ERRORS, "DeadlineExceeded")
    ],
    "etcdGRPCRequestsSlow": [  # with --metrics=extensive, as at etcd
        ("grpc_server_handling_seconds_bucket", {"grpc_service": None, "grpc_method": None, "grpc_type": "unary"})
    ],
    "etcdMemberCommunicationSlow": [("etcd_network_peer_round_trip_time_seconds_bucket", {"To": None})],
    "etcdHighNumberOfFailedProposals": [("etcd_server_proposals_failed_total", {})],
    "etcdHighFsyncDurations": [("etcd_disk_wal_fsync_duration_seconds_bucket", {})],
    "etcdHighCommitDurations": [("etcd_disk_backend_commit_duration_seconds_bucket", {})],
    "etcdDatabaseQuotaLowSpace, etcdExcessiveDatabaseGrowth, etcdDatabaseHighFragmentationRatio": [
        ("etcd_mvcc_db_total_size_in_bytes", {}),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", {}),
        ("etcd_server_quota_backend_bytes", {}),
    ],
    # The panels of the mixin's dashboard, and of the one in etcd's manual. The latter's `DB Size` queries
    # etcd_debugging_mvcc_db_total_size_in_bytes, which etcd itself has no more since 3.5.
    "Up": [("etcd_server_has_leader", {})],
    "RPC Rate": [
        ("grpc_server_started_total", {"grpc_type": "unary"}),
        ("grpc_server_handled_total", {"grpc_type": "unary", "grpc_code": "OK"}),
    ],
    "Active Streams": [
        (name, {"grpc_service": f"etcdserverpb.{service}", "grpc_type": "bidi_stream"})
        for name in ("grpc_server_started_total", "grpc_server_handled_total")
        for service in ("Watch", "Lease")
    ],
    "DB Size": [("etcd_mvcc_db_total_size_in_bytes", {})],
    "Memory": [("process_resident_memory_bytes", {})],
    "Client Traffic": [
        ("etcd_network_client_grpc_received_bytes_total", {}),
        ("etcd_network_client_grpc_sent_bytes_total", {}),
    ],
    "Peer Traffic": [
        ("etcd_network_peer_received_bytes_total", {"From": None}),
        ("etcd_network_peer_sent_bytes_total", {"To": None}),
    ],
    "Raft Proposals": [
        (f"etcd_server_proposals_{suffix}", {})
        for suffix in ("failed_total", "pending", "committed_total", "applied_total")
    ],
    "Snapshot Duration": [("etcd_debugging_snap_save_total_duration_seconds_bucket", {})],
}
"""The series that each alert or panel queries, with their labels: a value, or None for any."""


class MonitoredCluster:
    """Two members, a proxy with a tenant, a gateway, and Prometheus with the settings of `ops/monitoring`."""

    def __init__(self, cluster: Cluster, proxy: str, gateway: str, prometheus: str) -> None:
        self.cluster = cluster
        self._member = Api(cluster.addresses[0])
        self._proxy = Api(proxy)
        self._gateway = gateway
        self._prometheus = prometheus

    def close(self) -> None:
        self._member.close()
        self._proxy.close()

    def generate_traffic(self) -> None:
        self._member(PutRequest(key=b"a", value=b"1"))
        self._member(RangeRequest(key=b"a"))
        self._member(LeaseGrantRequest(TTL=60))
        self._member.outcome(PutRequest())
        self._proxy(PutRequest(key=b"a", value=b"1"))
        self._proxy.outcome(PutRequest(key=b"b", value=b"more than one key"))
        self._proxy(RangeRequest(key=b"a", serializable=True))
        self._proxy(RangeRequest(key=b"a", serializable=True))

    def query_api(self, path: str, **parameters: str) -> Any:
        url = f"http://{self._prometheus}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
            return json.load(response)["data"]

    def has_data(self, expression: str) -> bool:
        return any(
            not math.isnan(float(series["value"][1])) for series in self.query_api("query", query=expression)["result"]
        )


@pytest.fixture(scope="module")
def monitored(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MonitoredCluster]:
    if PROMETHEUS is None:
        pytest.skip("needs prometheus on PATH (Debian's package: prometheus)")
    folder = tmp_path_factory.mktemp("prometheus")
    tenants = folder / "tenants.yaml"
    tenants.write_text(TENANTS)
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster(Kind.KVORUM, 2, {"metrics": "extensive"}))
        proxy_metrics = f"127.0.0.1:{stack.enter_context(Port()).number}"
        proxy_flags = {"namespaces-file": str(tenants), "metrics-addr": f"http://{proxy_metrics}"}
        proxy = stack.enter_context(running_proxy(Kind.KVORUM, cluster.addresses, proxy_flags))
        gateway_metrics = f"127.0.0.1:{stack.enter_context(Port()).number}"
        gateway = stack.enter_context(
            running_gateway(Kind.KVORUM, cluster.addresses, {"metrics-addr": gateway_metrics})
        )
        settings = yaml.safe_load((FOLDER / "prometheus.yml").read_text())
        settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        settings["rule_files"] = [str(FOLDER / "alerts.yml")]
        targets = {"etcd": cluster.addresses, "kvorum-proxy": [proxy_metrics], "kvorum-gateway": [gateway_metrics]}
        targets["kvorum-backup"] = []
        for job in settings["scrape_configs"]:
            job["static_configs"][0]["targets"] = targets.pop(job["job_name"])
        assert not targets
        (folder / "prometheus.yml").write_text(json.dumps(settings))
        port = Port()
        stack.callback(port.release)
        address = f"127.0.0.1:{port.number}"
        stack.enter_context(prometheus(folder, address))
        monitored = MonitoredCluster(cluster, proxy.address, gateway.address, address)
        stack.callback(monitored.close)
        yield monitored


@contextlib.contextmanager
def prometheus(folder: Path, address: str) -> Iterator[None]:
    command = [
        str(PROMETHEUS),
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address={address}",
    ]
    with (folder / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            wait_until(lambda: "ready to receive" in (folder / "log").read_text(), "Prometheus to be ready")
            yield
        finally:
            process.terminate()


@pytest.mark.rotating
def test_every_dashboard_panel_has_data(monitored: MonitoredCluster) -> None:
    dashboard = json.loads((FOLDER / "dashboard.json").read_text())
    without_data = {
        target["expr"].replace("$cluster", "main").replace("$__rate_interval", "1m").replace("[1h]", "[1m]")
        for panel in dashboard["panels"]
        for target in panel.get("targets", ())
    }
    assert len(without_data) > 40

    def all_have_data() -> bool:
        monitored.generate_traffic()
        without_data.difference_update([expression for expression in without_data if monitored.has_data(expression)])
        return not without_data

    with contextlib.suppress(TimeoutError):
        wait_until(all_have_data, "all panels", DEADLINE_S)
    assert without_data == set()


def test_alarm_alert_fires_and_all_rules_evaluate(monitored: MonitoredCluster) -> None:
    """No rule fails to evaluate."""
    alarm = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=AlarmType.NOSPACE)
    with Api(monitored.cluster.addresses[0]) as api:
        api(alarm)
        wait_until(lambda: monitored.has_data('ALERTS{alertname="KvorumAlarm",alertstate="firing"}'), "the alert")
        alarm.action = AlarmRequest.DEACTIVATE
        api(alarm)
    (group,) = monitored.query_api("rules")["groups"]
    assert {rule["name"]: rule.get("lastError") for rule in group["rules"] if rule["health"] != "ok"} == {}


@pytest.fixture(scope="module")
def member_samples(monitored: MonitoredCluster) -> list[Any]:
    monitored.generate_traffic()
    with urllib.request.urlopen(f"http://{monitored.cluster.addresses[0]}/metrics", timeout=DEADLINE_S) as response:
        text = response.read().decode()
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


@pytest.mark.parametrize("consumer", ETCD_MONITORING_SERIES)
def test_member_exports_series_used_by_etcd_dashboards_and_alerts(consumer: str, member_samples: list[Any]) -> None:
    for name, labels in ETCD_MONITORING_SERIES[consumer]:
        assert any(
            sample.name == name and all(value in (None, sample.labels[label]) for label, value in labels.items())
            for sample in member_samples
            if labels.keys() <= sample.labels.keys()
        ), (name, labels)
