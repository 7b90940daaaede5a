"""The parts of the production benchmarks that need no Go."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections import Counter
from unittest.mock import Mock

import pytest

from loadtest import bench
from loadtest.generators import go_load
from loadtest.harness import launcher, processes
from loadtest.harness.footprint import disk_bytes
from loadtest.harness.launcher import Kind, etcd_tool, packaged_etcd, use_etcd
from loadtest.harness.slow_sync import Unsupported, slow_syncs
from loadtest.standalone.ceilings import busiest_us
from loadtest.standalone.soak import ALLOWED_GROWTH, trends
from loadtest.suite import store_bench
from loadtest.suite.loads import QUICK
from loadtest.suite.production_bench import STEPS, ProductionBench
from loadtest.suite.targets import METRICS
from loadtest.suite.v2_bench import V2Bench

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(autouse=True)
def default_etcd(monkeypatch):
    monkeypatch.setattr(launcher, "_chosen_tools", {})


def test_production_targets_match_benchmark_steps():
    assert {figure.name.split()[0] for figure in METRICS if figure.case == "production-mtls"} == {*STEPS, "total"}


def test_without_go_the_cases_are_skipped_unless_requested(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["bench"])
    assert bench.chosen_cases(bench.parse_arguments())[0] == "idle"
    assert "install Go" in capsys.readouterr().err
    monkeypatch.setattr(sys, "argv", ["bench", "--case=production"])
    with pytest.raises(SystemExit, match="install Go"):
        bench.main()


def test_rounds_are_saved_as_they_finish_and_survive_a_failed_one(monkeypatch, tmp_path):
    def saved():
        (path,) = tmp_path.iterdir()
        return [figure["ratio"] for figure in json.loads(path.read_text())["figures"]]

    outcomes = iter([1.0, None, 3.0])

    def measure_both(_self, _case):
        cpu_s = next(outcomes)
        if cpu_s is None:
            assert saved() == [0.25]
            raise go_load.LoadFailed("create failed")
        return {Kind.KVORUM: {"create CPU": cpu_s, "create CPU of raft": 0.5}, Kind.ETCD: {"create CPU": 4.0}}

    monkeypatch.setattr(go_load, "build", lambda: None)
    monkeypatch.setattr(ProductionBench, "measure_both", measure_both)
    monkeypatch.setattr(sys, "argv", ["bench", "--case=production-mtls", "--no-plot", f"--output={tmp_path}"])
    with pytest.raises(SystemExit, match="incomplete: production-mtls: create failed"):
        bench.main()
    assert saved() == [0.5]


def test_use_etcd_accepts_only_a_working_etcd_binary(tmp_path):
    binary = tmp_path / "other-name"
    with pytest.raises(ValueError, match="cannot run etcd"):
        use_etcd(str(binary))
    with pytest.raises(ValueError, match="not an etcd server"):
        use_etcd(sys.executable)
    binary.symlink_to(etcd_tool("etcd"))
    assert use_etcd(str(binary)).startswith("etcd 3.")
    assert etcd_tool("etcd") == binary


def test_packaged_etcd_overrides_the_selected_one_only_in_its_context(tmp_path, monkeypatch):
    monkeypatch.delenv("KVORUM_REFERENCE", raising=False)
    packaged, selected = etcd_tool("etcd"), tmp_path / "etcd"
    selected.symlink_to(packaged)
    use_etcd(str(selected))
    with packaged_etcd():
        assert etcd_tool("etcd") == packaged
    assert etcd_tool("etcd") == selected


def test_etcdctl_beside_the_selected_etcd_is_used_if_it_exists(tmp_path, monkeypatch):
    monkeypatch.delenv("KVORUM_REFERENCE", raising=False)
    packaged = etcd_tool("etcdctl")
    (tmp_path / "etcd").symlink_to(etcd_tool("etcd"))
    use_etcd(str(tmp_path / "etcd"))
    assert etcd_tool("etcdctl") == packaged
    (tmp_path / "etcdctl").touch()
    assert etcd_tool("etcdctl") == tmp_path / "etcdctl"


def test_v2_case_reports_the_time_per_operation_for_its_value_size():
    subject = Mock(rate=Mock(return_value=4000.0))
    measured = V2Bench(QUICK, {Kind.ETCD: subject}).measure("v2-3000", Kind.ETCD)
    assert measured == {metric.name: 250.0 for metric in METRICS if metric.case == "v2-3000"}
    loads = [(call.kwargs["shape"], call.kwargs["count"], call.kwargs["size"]) for call in subject.rate.call_args_list]
    assert loads == [("set", 750, "3000"), ("get", 1500, "3000"), ("watch", 2, "3000")]
    assert {call.kwargs["keys"] for call in subject.rate.call_args_list} == {50}


def test_store_case_reports_every_metric(monkeypatch):
    monkeypatch.setattr(store_bench, "busy_machine", contextlib.nullcontext)  # it would slow the other tests down
    measured = store_bench.StoreBench(QUICK._replace(share=0.005)).measure("store-100k", Kind.KVORUM)
    assert list(measured) == [metric.name for metric in METRICS if metric.case == "store-100k"]
    assert all(value > 0 for value in measured.values())


@pytest.mark.parametrize("flags", [[], ["--data"]], ids=["fsync", "fdatasync"])
def test_slow_syncs_delays_fsync_in_child_processes(tmp_path, flags):
    try:
        with slow_syncs(0.1) as thread:
            began = time.monotonic()
            thread.submit(subprocess.run, ["sync", *flags, tmp_path], check=True, timeout=30).result()
            assert time.monotonic() - began >= 0.1
    except Unsupported as error:
        pytest.skip(str(error))
    subprocess.run(["sync", *flags, tmp_path], check=True, timeout=30)  # other threads have no filter


def test_cpu_by_role_includes_children_that_have_exited():
    before = processes.cpu_ns_by_role(os.getpid())
    subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"], check=True)
    assert (processes.cpu_ns_by_role(os.getpid()) - before)["supervisor background"] > 0.1e9


def test_disk_usage_counts_hard_links_once(tmp_path):
    (tmp_path / "a").write_bytes(bytes(range(256)) * 64)
    (tmp_path / "b").hardlink_to(tmp_path / "a")
    assert disk_bytes(tmp_path) == (tmp_path / "a").stat().st_blocks * 512


@pytest.mark.parametrize("name", ALLOWED_GROWTH)
@pytest.mark.parametrize(
    ("values", "flat"),
    [([1, 3, 6, 9, 9, 9, 9, 9, 9], True), ([9, 9, 9, 9, 9, 9, 9, 90, 9], True), ([1, 2, 3, 4, 5, 6, 7, 8, 9], False)],
    ids=["warm-up", "spike", "leak"],
)
def test_soak_verdict_flags_leaks_but_not_warm_up_or_spikes(name, values, flat):
    samples = [dict.fromkeys(ALLOWED_GROWTH, 1) | {name: value} for value in values]
    assert [trend.name for trend in trends(samples) if not trend.is_flat] == ([] if flat else [name])


def test_ceiling_uses_the_busiest_process_of_each_role():
    used_ns = Counter({("front", 1): 4000, ("front", 2): 6000, ("raft", 3): 2000, ("apply", 4): 8000, ("watch", 5): 0})
    assert busiest_us(used_ns, 2) == [3, 1, 4, 0]
