"""The benchmark of imports measures what a library adds to a program."""

import math

import pytest

from loadtest.harness.launcher import Kind
from loadtest.suite.import_bench import CASES, ImportBench
from loadtest.suite.loads import QUICK
from loadtest.suite.targets import METRICS

pytestmark = [pytest.mark.live, pytest.mark.slow]


def test_only_kvorum_import_is_measured_without_other_libraries():
    bench = ImportBench(QUICK, None)
    for case in CASES:
        figures = [figure.name for figure in METRICS if figure.case == case]
        ours = bench.measure(case, Kind.KVORUM)
        assert list(ours) == figures
        assert min(ours.values()) > 0
        theirs = bench.measure(case, Kind.ETCD)
        assert list(theirs) == figures
        assert all(map(math.isnan, theirs.values()))
