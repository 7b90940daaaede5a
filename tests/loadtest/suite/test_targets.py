"""Benchmark results are graded against the table of targets."""

import json
import math
from pathlib import Path

import pytest

from loadtest.suite.report import format_table, plot, write_json
from loadtest.suite.targets import METRICS, Against, Metric, Result, median_results

FASTER = Metric("put", "throughput", "req/s", True, Against.RATIO, 1.3, 2.0)
CHEAPER = Metric("put", "server CPU", "us/req", False, Against.RATIO, 0.8, 0.4)
SMALL = Metric("idle", "memory (PSS)", "MiB", False, Against.ABSOLUTE, 180, 130)


@pytest.mark.parametrize(
    ("figure", "ours", "etcd", "verdict"),
    [
        (FASTER, 200.0, 100.0, "goal"),
        (FASTER, 130.0, 100.0, "target"),
        (FASTER, 129.0, 100.0, "MISSED"),
        (CHEAPER, 40.0, 100.0, "goal"),
        (CHEAPER, 80.0, 100.0, "target"),
        (CHEAPER, 81.0, 100.0, "MISSED"),
        (CHEAPER, 1.0, 0.0, "MISSED"),
        (SMALL, 130.0, 1.0, "goal"),
        (SMALL, 180.0, 1e9, "target"),
        (SMALL, 181.0, 1e9, "MISSED"),
        (SMALL._replace(target=None, goal=None), 1.0, 1.0, "-"),
    ],
)
def test_result_is_graded_against_target_and_goal(figure: Metric, ours: float, etcd: float, verdict: str) -> None:
    assert Result(figure, ours, etcd).verdict == verdict


def test_ratio_is_nan_when_etcd_result_is_zero() -> None:
    assert math.isnan(Result(FASTER, 1.0, 0.0).ratio)


def test_results_are_medians_of_metrics_measured_on_both_servers() -> None:
    ours = {("put", "throughput"): [10.0, 30.0, 1000.0], ("get", "throughput"): [1.0]}
    (result,) = median_results(ours, {("put", "throughput"): [10.0, 20.0, 30.0]})
    assert (result.kvorum, result.etcd, result.verdict) == (30.0, 20.0, "target")


def test_goals_are_stricter_than_targets() -> None:
    for figure in METRICS:
        if figure.target is not None and figure.goal is not None:
            assert figure.goal > figure.target if figure.higher else figure.goal < figure.target


@pytest.mark.slow
@pytest.mark.live  # on its first use, matplotlib starts fc-list to find the fonts
def test_table_json_and_plot_include_every_result(tmp_path: Path) -> None:
    results = [Result(FASTER, 200.0, 100.0), Result(SMALL, 181.5, 20.0), Result(CHEAPER, 1.0, 0.0)]
    lines = format_table(results).splitlines()
    assert [line.split()[-1] for line in lines[2:]] == ["goal", "MISSED", "MISSED"]
    write_json(results, {"quick": True}, tmp_path / "r.json")
    written = json.loads((tmp_path / "r.json").read_text())
    assert [figure["ratio"] for figure in written["figures"]] == [2.0, 9.075, None]
    plot(results, tmp_path / "r.png")
    assert (tmp_path / "r.png").read_bytes().startswith(b"\x89PNG")
