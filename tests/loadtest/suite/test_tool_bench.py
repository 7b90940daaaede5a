"""The benchmark of the command-line tools measures only successful calls."""

import pytest

from loadtest.harness.launcher import Kind
from loadtest.suite import tool_bench
from loadtest.suite.loads import QUICK
from loadtest.suite.targets import METRICS
from loadtest.suite.tool_bench import CASES, ToolBench

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_kvorumctl_and_etcdctl_are_both_measured(kvorum_server):
    bench = ToolBench(QUICK, kvorum_server)
    bench.prepare(list(CASES))
    for case in CASES:
        figures = [figure.name for figure in METRICS if figure.case == case]
        for kind in Kind:
            measured = bench.measure(case, kind)
            assert list(measured) == figures
            assert measured["CPU"] > 0 < measured["time"]


def test_unexpected_command_output_aborts_the_benchmark(kvorum_server, monkeypatch):
    monkeypatch.setitem(tool_bench.CASES, "tool-get", (["get", "nothing"], "something\n"))
    with pytest.raises(SystemExit, match="get nothing printed ''"):
        ToolBench(QUICK, kvorum_server).measure("tool-get", Kind.KVORUM)
