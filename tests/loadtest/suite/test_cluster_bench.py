"""The benchmark's cluster cases, tested with etcd."""

import argparse
from collections.abc import Iterator

import pytest

from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.bench import cases_matching, sort_cases
from loadtest.harness import processes
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import Kind
from loadtest.suite.cluster_bench import ClusterBench, Writers, longest_gap
from loadtest.suite.loads import LOADS, QUICK, cpu_s, run_builtin_load
from loadtest.suite.targets import CASES, METRICS
from tests.calls import Api
from tests.servers import start_etcd_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]

SIZES = QUICK._replace(share=0.01, idle_s=0.1)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_etcd_cluster() as cluster:
        yield cluster


@pytest.mark.parametrize("case", [case for case in CASES if case.startswith("cluster-")])
@pytest.mark.full
def test_every_cluster_case_reports_its_metrics(cluster: Cluster, case: str) -> None:
    bench = ClusterBench(SIZES, {Kind.ETCD: cluster})
    bench.prepare([case])
    measured = bench.measure(case, Kind.ETCD)
    assert {figure.name for figure in METRICS if figure.case == case} <= set(measured)
    assert min(measured.values()) > 0
    assert [processes.is_alive(member.pid) for member in cluster.members] == [True] * 3


def test_load_over_all_members_sends_each_request_once(cluster: Cluster) -> None:
    with Api(cluster.addresses[0]) as api:
        before = api(RangeRequest(key=b"any")).header.revision
        load = LOADS["put"]._replace(requests=300, connections=3, streams=4)
        assert run_builtin_load(cluster.members, load)["throughput"] > 0
        assert api(RangeRequest(key=b"any")).header.revision == before + 300 + max(10, 300 // 20)


def test_cluster_cpu_includes_all_members(cluster: Cluster) -> None:
    assert cpu_s(cluster.members) > max(cpu_s([member]) for member in cluster.members)


def test_longest_write_gap_is_measured_from_fault_or_previous_write() -> None:
    assert longest_gap(10.0, [9.0, 9.9, 13.0, 14.0]) == 3.0
    assert longest_gap(10.0, [9.0, 10.5, 11.0, 14.0, 14.5]) == 3.0


def test_suspending_the_leader_is_measured_as_write_pause(cluster: Cluster) -> None:
    leader = cluster.wait_for_leader()
    followers = [member for member in cluster.members if member is not leader]
    try:
        with Writers(followers) as writers:
            pause_s = writers.longest_pause(leader.suspend)
    finally:
        leader.resume()
    assert pause_s > 0.5  # no election can be over before most of an election timeout


def test_cases_are_selected_by_name_or_prefix() -> None:
    assert cases_matching("put") == ["put"]
    assert cases_matching("cluster-get") == ["cluster-get-serial", "cluster-get-leader", "cluster-get-follower"]
    with pytest.raises(argparse.ArgumentTypeError, match="unknown case nothing"):
        cases_matching("nothing")


def test_idle_cases_run_first_and_cluster_cases_last() -> None:
    assert sort_cases(["cluster-put-leader", "cluster-idle", "million-keys", "put", "idle"]) == [
        *("idle", "put", "million-keys"),
        *("cluster-idle", "cluster-put-leader"),
    ]
