"""The page /metrics against the table of series that dashboards read."""

from __future__ import annotations

import gc
import os
import re
import resource
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvorum.base.telemetry.series import MetricValues, SeriesType
from kvorum.base.wire.grpc.server_connection import Route
from kvorum.errors import CODE_NAMES, Code
from kvorum.node.front.http.exporter import render
from kvorum.node.front.http.metrics import labelled, member_metrics
from kvorum.node.front.http.process_metrics import process_metrics_of
from kvorum.node.links.frames import Process
from kvorum.node.links.stats import SERIES, histogram
from kvorum.server.grpc_metrics import grpc_metrics, grpc_type
from kvorum.server.json_api.routes import METHODS
from tests.node.front.metrics_table import ABSENT, ETCD_SERIES, KVORUM_SERIES, PUBLISHED, families, labels_of
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live


def sample_metrics() -> MetricValues:
    """A value for each series that a process reports."""
    metrics: MetricValues = {}
    for series in SERIES.values():
        value: Any = histogram(series.name).snapshot() if series.type is SeriesType.HISTOGRAM else 1
        metrics[series.name] = [[["x"] * len(series.labels), value]] if series.labels else value
    del metrics["kvorum_process_up"]
    metrics["kvorum_longest_step_seconds"] = 1  # the exporter adds its label
    return metrics


def samples(page: bytes) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(page.decode())
        for sample in family.samples
    }


def test_metric_names_types_and_labels_match_etcd() -> None:
    page = families(render({1: sample_metrics()}, [1], {}).decode())
    published = {name: (family.type, labels_of(family)) for name, family in page.items()}
    assert {name: row for name, row in published.items() if name not in KVORUM_SERIES} == PUBLISHED
    assert published.keys() >= KVORUM_SERIES


def test_every_omitted_series_is_etcd_series_with_documented_reason() -> None:
    assert ABSENT.keys() <= ETCD_SERIES.keys()
    assert all(ABSENT.values())


def test_every_series_has_a_help_line() -> None:
    page = render({1: sample_metrics()}, [1], {}).decode()
    for name, series in SERIES.items():
        assert f"# HELP {name} {series.help}\n# TYPE {name} {series.type}\n{name}" in page


@pytest.mark.parametrize(
    ("name", "first", "last", "count"),
    [
        ("etcd_disk_wal_fsync_duration_seconds", "0.001", "8.192", 14),
        ("etcd_disk_wal_write_duration_seconds", "0.001", "8.192", 14),
        ("etcd_disk_backend_commit_duration_seconds", "0.001", "8.192", 14),
        ("etcd_disk_backend_defrag_duration_seconds", "0.1", "409.6", 13),
        ("etcd_disk_backend_snapshot_duration_seconds", "0.01", "655.36", 17),
        ("etcd_mvcc_hash_duration_seconds", "0.01", "163.84", 15),
        ("etcd_mvcc_hash_rev_duration_seconds", "0.01", "163.84", 15),
        ("etcd_debugging_lease_ttl_total", "1", "8.388608e+06", 24),
        ("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "1", "4096", 13),
        ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "100", "819200", 14),
        ("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "0.5", "4096", 14),
        ("etcd_network_peer_round_trip_time_seconds", "0.0001", "3.2768", 16),
        ("etcd_network_snapshot_send_total_duration_seconds", "0.1", "51.2", 10),
        ("etcd_network_snapshot_receive_total_duration_seconds", "0.1", "51.2", 10),
        ("etcd_snap_fsync_duration_seconds", "0.001", "8.192", 14),
        ("etcd_snap_db_fsync_duration_seconds", "0.001", "8.192", 14),
        ("etcd_snap_db_save_total_duration_seconds", "0.1", "51.2", 10),
        ("etcd_debugging_snap_save_marshalling_duration_seconds", "0.001", "8.192", 14),
        ("etcd_debugging_snap_save_total_duration_seconds", "0.001", "8.192", 14),
        ("etcd_server_apply_duration_seconds", "0.0001", "52.4288", 20),
        ("etcd_server_range_duration_seconds", "0.0001", "52.4288", 20),
        ("etcd_server_request_duration_seconds", "0.001", "8.192", 14),
        ("grpc_server_handling_seconds", "0.005", "10", 11),
    ],
)
def test_histogram_buckets_match_etcd(name: str, first: str, last: str, count: int) -> None:
    snapshot: Any = histogram(name).snapshot()
    labels = SERIES[name].labels
    page = render({1: {name: [[["x"] * len(labels), snapshot]] if labels else snapshot}}, [], {}).decode()
    bounds = [line.partition('le="')[2].partition('"')[0] for line in page.splitlines() if "_bucket{" in line]
    assert (bounds[0], bounds[-2], bounds[-1], len(bounds)) == (first, last, "+Inf", count + 1)


def test_histogram_is_cumulative_and_its_bounds_are_inclusive() -> None:
    durations = histogram("etcd_disk_wal_fsync_duration_seconds")
    for seconds in (0.0, 0.001, 0.0011, 8.192, 9.0, 100.0):
        durations.observe(seconds)
    page = samples(render({1: {"etcd_disk_wal_fsync_duration_seconds": durations.snapshot()}}, [], {}))
    name = "etcd_disk_wal_fsync_duration_seconds"
    buckets = {le: page[f"{name}_bucket", (("le", le),)] for le in ("0.001", "0.002", "4.096", "8.192", "+Inf")}
    assert buckets == {"0.001": 2, "0.002": 3, "4.096": 3, "8.192": 4, "+Inf": 6}
    assert page[f"{name}_count", ()] == 6
    assert page[f"{name}_sum", ()] == pytest.approx(117.1941)


def test_labelled_histogram_has_one_series_per_label_value() -> None:
    name = "etcd_network_peer_round_trip_time_seconds"
    near, far = histogram(name), histogram(name)
    near.observe(0.0001)
    far.observe(0.3)
    value = [[["a"], near.snapshot()], [["b"], far.snapshot()]]
    page = samples(render({1: {name: value}, 2: {name: [[["b"], far.snapshot()]]}}, [], {}))
    assert page[f"{name}_bucket", (("To", "a"), ("le", "0.0001"))] == 1
    assert page[f"{name}_count", (("To", "a"),)] == 1
    assert page[f"{name}_bucket", (("To", "b"), ("le", "0.2048"))] == 0
    assert page[f"{name}_count", (("To", "b"),)] == 2
    assert page[f"{name}_sum", (("To", "b"),)] == pytest.approx(0.6)


def test_metrics_of_several_processes_are_summed() -> None:
    durations = histogram("etcd_disk_wal_fsync_duration_seconds")
    durations.observe(0.5)
    first_values: MetricValues = {
        "etcd_server_health_success": 2,
        "etcd_disk_wal_fsync_duration_seconds": durations.snapshot(),
        "etcd_server_client_requests_total": labelled({("3.7", "unary"): 5, ("unknown", "unary"): 1}),
    }
    second_values: MetricValues = {
        "etcd_server_health_success": 3,
        "etcd_disk_wal_fsync_duration_seconds": durations.snapshot(),
        "etcd_server_client_requests_total": labelled({("3.7", "unary"): 7, ("3.7", "stream"): 1}),
    }
    text = render({16: first_values, 17: second_values}, [], {})
    page = samples(text)
    assert b"etcd_server_health_success 5\n" in text
    assert page["etcd_disk_wal_fsync_duration_seconds_sum", ()] == 1.0
    assert page["etcd_disk_wal_fsync_duration_seconds_count", ()] == 2
    requests = "etcd_server_client_requests_total"
    assert {labels: value for (name, labels), value in page.items() if name == requests} == {
        (("client_api_version", "3.7"), ("type", "unary")): 12,
        (("client_api_version", "3.7"), ("type", "stream")): 1,
        (("client_api_version", "unknown"), ("type", "unary")): 1,
    }


def test_unresponsive_process_is_marked_down_and_its_series_are_omitted() -> None:
    queried = [Process.RAFT, Process.APPLY, Process.WATCH, Process.FRONT, Process.FRONT + 1]
    page = samples(render({Process.RAFT: {"etcd_server_has_leader": 1}, Process.FRONT: {}}, queried, {}))
    up = {dict(labels)["process"]: value for (name, labels), value in page.items() if name == "kvorum_process_up"}
    assert up == {"raft": 1, "apply": 0, "watch": 0, "front0": 1, "front1": 0}
    assert ("etcd_server_has_leader", ()) in page
    assert ("etcd_mvcc_put_total", ()) not in page


def test_longest_step_is_exported_by_process_and_not_summed() -> None:
    longest = "kvorum_longest_step_seconds"
    page = samples(render({Process.APPLY: {longest: 0.25}, Process.FRONT + 1: {longest: 0.5}}, [], {}))
    by_process = {dict(labels)["process"]: value for (name, labels), value in page.items() if name == longest}
    assert by_process == {"apply": 0.25, "front1": 0.5}


def test_rendering_undeclared_metric_raises() -> None:
    with pytest.raises(AssertionError, match="etcd_mvcc_putt_total"):
        render({1: {"etcd_mvcc_putt_total": 1}}, [], {})


def test_label_values_are_escaped() -> None:
    version = 'a"b\\c\nd é'
    page = samples(render({1: {"etcd_server_client_requests_total": labelled({(version, "unary"): 1})}}, [], {}))
    assert page["etcd_server_client_requests_total", (("client_api_version", version), ("type", "unary"))] == 1


@pytest.mark.parametrize("value", [0, 1, 1.0, 0.1, 1e-9, 1e15, 1.5e300, float("inf"), (1 << 53) - 1, 1 << 62])
def test_metric_values_round_trip_through_prometheus_parser(value: float) -> None:
    page = samples(render({1: {"etcd_server_proposals_pending": value}}, [], {}))
    assert page["etcd_server_proposals_pending", ()] == value


@pytest.mark.parametrize(
    ("value", "text"),
    [
        *((0, "0"), (7, "7"), (-1, "-1"), (0.5, "0.5"), (10.0, "10"), (999_999, "999999"), (1 << 20, "1.048576e+06")),
        *((2_000_000, "2e+06"), (2.5e-7, "2.5e-07"), (1 << 62, "4.611686018427388e+18"), (float("inf"), "+Inf")),
    ],
)
def test_metric_values_are_formatted_as_in_go(value: float, text: str) -> None:
    page = render({1: {"etcd_server_proposals_pending": value}}, [1], {}).decode()
    assert f"\netcd_server_proposals_pending {text}\n" in page
    assert 'kvorum_process_up{process="raft"} 1\n' in page


@pytest.mark.slow
def test_grpc_counters_exist_for_every_method_and_code() -> None:
    paths = [*METHODS, "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"]
    routes = {path: Route(path) for path in paths}
    put = routes["/etcdserverpb.KV/Put"]
    put.started, put.received, put.sent, put.ok = 9, 8, 7, 5
    put.count_failed(Code.INVALID_ARGUMENT)
    put.count_failed(99)
    page = samples(render({16: grpc_metrics(routes)}, [], {}))
    labels = (("grpc_method", "Put"), ("grpc_service", "etcdserverpb.KV"), ("grpc_type", "unary"))
    assert page["grpc_server_started_total", labels] == 9
    assert page["grpc_server_msg_received_total", labels] == 8
    assert page["grpc_server_msg_sent_total", labels] == 7
    handled = {
        dict(key)["grpc_code"]: value
        for (name, key), value in page.items()
        if name == "grpc_server_handled_total" and set(labels) <= set(key)
    }
    assert handled == dict.fromkeys(CODE_NAMES.values(), 0) | {"OK": 5, "InvalidArgument": 1, "Unknown": 1}
    assert sum(name == "grpc_server_started_total" for name, _ in page) == len(paths)
    assert sum(name == "grpc_server_handled_total" for name, _ in page) == len(paths) * 17


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("/etcdserverpb.KV/Range", "unary"),
        ("/etcdserverpb.KV/RangeStream", "server_stream"),
        ("/etcdserverpb.Watch/Watch", "bidi_stream"),
        ("/etcdserverpb.Lease/LeaseKeepAlive", "bidi_stream"),
        ("/etcdserverpb.Maintenance/Snapshot", "server_stream"),
        ("/grpc.health.v1.Health/Check", "unary"),
        ("/grpc.health.v1.Health/Watch", "server_stream"),
    ],
)
def test_grpc_type_label_matches_method_streaming_kind(path: str, kind: str) -> None:
    assert grpc_type(path) == kind


def test_member_id_and_versions_are_exported_as_labels() -> None:
    page = samples(
        render({}, [], member_metrics(member_id=0x8E9E05C52164694D, api_version="3.7.0", cluster_version="3.7"))
    )
    assert page["etcd_server_id", (("server_id", "8e9e05c52164694d"),)] == 1
    assert page["etcd_server_version", (("server_version", "3.7.0"),)] == 1
    assert page["etcd_cluster_version", (("cluster_version", "3.7"),)] == 1
    (python,) = [dict(labels) for name, labels in page if name == "python_info"]
    assert python["version"] == ".".join([python["major"], python["minor"], python["patchlevel"]])
    undecided = render({}, [], member_metrics(member_id=1, api_version="3.7.0", cluster_version=None))
    assert b"etcd_cluster_version{" not in undecided


def test_process_metrics_are_read_for_current_process() -> None:
    metrics = process_metrics_of([os.getpid()])
    assert {name for name in metrics if name.startswith("process_")} == {
        name for name in KVORUM_SERIES if name.startswith("process_")
    }
    assert metrics["process_max_fds"] == metrics["os_fd_limit"] == resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    assert metrics["os_fd_used"] == metrics["process_open_fds"] > 2
    assert metrics["process_resident_memory_bytes"] > 1 << 20


def fake_proc(proc: Path, pid: int, *, start: int, resident_pages: int, fds: int, limit: str) -> None:
    (proc / "stat").write_text("cpu 1 2 3\nbtime 1000\n")
    at = proc / str(pid)
    (at / "fd").mkdir(parents=True)
    for fd in range(fds):
        (at / "fd" / str(fd)).touch()
    fields = ["S", *["0"] * 10, "150", "50", *["0"] * 6, str(start), "4096", str(resident_pages)]
    (at / "stat").write_text(f"{pid} (a ) b) " + " ".join(fields))
    (at / "limits").write_text(f"Limit  Soft Limit  Hard Limit  Units\nMax open files  {limit}  {limit}  files\n")


def test_cpu_and_memory_are_summed_and_fd_metrics_use_process_nearest_limit(tmp_path: Path) -> None:
    ticks_per_s, page_bytes = os.sysconf("SC_CLK_TCK"), os.sysconf("SC_PAGE_SIZE")
    fake_proc(tmp_path, 7, start=5 * ticks_per_s, resident_pages=1, fds=3, limit="10")
    fake_proc(tmp_path, 8, start=2 * ticks_per_s, resident_pages=2, fds=6, limit="100")
    fake_proc(tmp_path, 9, start=9 * ticks_per_s, resident_pages=3, fds=6, limit="1000")
    assert process_metrics_of([7, 8, 9, 9, 404], str(tmp_path)) == {
        "os_fd_limit": 10,
        "os_fd_used": 3,
        "process_cpu_seconds_total": 3 * 200 / ticks_per_s,
        "process_resident_memory_bytes": 6 * page_bytes,
        "process_virtual_memory_bytes": 3 * 4096,
        "process_start_time_seconds": 1002,
        "process_open_fds": 3,
        "process_max_fds": 10,
    }


def test_exited_process_has_no_metrics(tmp_path: Path) -> None:
    assert process_metrics_of([404], str(tmp_path)) == {}


@pytest.mark.parametrize("missing", ["stat", "limits", "fd"])
def test_process_exiting_during_read_has_no_metrics(tmp_path: Path, missing: str) -> None:
    fake_proc(tmp_path, 7, start=1, resident_pages=1, fds=0, limit="10")
    (tmp_path / "7" / missing).rename(tmp_path / "gone")
    assert process_metrics_of([7], str(tmp_path)) == {}


def test_unparsable_fd_limit_is_skipped_without_error(tmp_path: Path) -> None:
    fake_proc(tmp_path, 7, start=1, resident_pages=1, fds=1, limit="unlimited")
    assert process_metrics_of([7], str(tmp_path)) == {}


def test_page_contains_only_declared_series() -> None:
    page = render({1: sample_metrics()}, [1], {}).decode()
    names = {re.split("[{ ]", line)[0] for line in page.splitlines() if not line.startswith("#")}
    histograms = {name for name, series in SERIES.items() if series.type is SeriesType.HISTOGRAM}
    expected = {f"{name}_{part}" for name in histograms for part in ("bucket", "sum", "count")}
    assert names == expected | (SERIES.keys() - histograms) | {"python_info"}


def test_counter_without_total_suffix_keeps_its_name() -> None:
    page = render({1: {"etcd_server_health_success": 2}}, [], {}).decode()
    assert page.startswith(
        "# HELP etcd_server_health_success Successful /health checks.\n"
        "# TYPE etcd_server_health_success counter\n"
        "etcd_server_health_success 2\n"
    )


@pytest.mark.slow
def test_front_process_does_not_import_prometheus_client() -> None:
    code = "import sys, kvorum.node.front.process; sys.exit('prometheus_client' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=DEADLINE_S).returncode == 0


def test_rendering_creates_no_reference_cycles() -> None:
    metrics = sample_metrics()
    render({1: metrics}, [1], {})
    gc.collect()
    gc.disable()
    try:
        render({1: metrics}, [1], {})
        assert gc.collect() == 0
    finally:
        gc.enable()
