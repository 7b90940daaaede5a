"""The benchmark's proxy cases, and the plot of the cost of watchers."""

import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtest.bench import group_of
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import running_proxy
from loadtest.suite import report
from loadtest.suite.loads import Sizes
from loadtest.suite.proxy_bench import CASE_LOADS, FAN_OUTS, WATCHERS, ProxyBench, split_watchers
from loadtest.suite.targets import CASES, METRICS, Result, median_results
from tests.servers import start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]

SIZES = Sizes(share=0.001, puts_fan_out=2, connections_fan_out=3, idle_s=0.1, fill_keys=100)


@pytest.fixture(scope="module")
def bench() -> Iterator[ProxyBench]:
    with start_kvorum() as member, running_proxy(Kind.KVORUM, [member.address]) as proxy:
        bench = ProxyBench(SIZES, {Kind.KVORUM: member}, {Kind.KVORUM: proxy})
        bench.prepare([])
        yield bench


@pytest.mark.parametrize("case", ["proxy-idle", "proxy-put", "proxy-fan-out-connections", "watchers-10"])
def test_proxy_case_reports_its_metrics(bench: ProxyBench, case: str) -> None:
    measured = bench.measure(case, Kind.KVORUM)
    for figure in METRICS:
        if figure.case == case:
            assert measured[figure.name] >= 0


def test_every_proxy_case_has_an_implementation() -> None:
    proxy_cases = {case for case in CASES if group_of(case) == "proxy"}
    assert proxy_cases == {*CASE_LOADS, *FAN_OUTS, *WATCHERS, "proxy-idle"}


@pytest.mark.parametrize("watchers", WATCHERS.values())
def test_watchers_divide_evenly_over_connections(watchers: int) -> None:
    connections, per_connection, puts = split_watchers(watchers, 1.0)
    assert connections * per_connection == watchers
    assert 2 <= puts <= 200


def test_nan_rounds_are_excluded_from_the_median() -> None:
    case = ("watchers-10", "proxy CPU")
    (result,) = median_results({case: [1.0, 3.0, 2.0]}, {case: [math.nan, 4.0, math.nan]})
    assert (result.kvorum, result.etcd) == (2.0, 4.0)
    (result,) = median_results({case: [1.0]}, {case: [math.nan]})
    assert math.isnan(result.etcd)


@pytest.mark.full
def test_watcher_plot_tolerates_nan_and_needs_several_cases(tmp_path: Path) -> None:
    figures = [figure for figure in METRICS if figure.case in WATCHERS]
    results = [Result(figure, 1.0, math.nan if "proxy" in figure.name else 2.0) for figure in figures]
    report.plot_watchers(results[:2], tmp_path / "one.png")
    assert not (tmp_path / "one.png").exists()
    report.plot_watchers(results, tmp_path / "all.png")
    assert (tmp_path / "all.png").read_bytes().startswith(b"\x89PNG")
