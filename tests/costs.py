"""`--costs=N`: lists the N tests that use the most CPU time, and the quick tests that should be marked `slow`.

The processes of a test count for it, and so does a shared server while the test runs. Costs vary, so nothing fails.
"""

import os
import time
from collections.abc import Generator

import pytest

from loadtest.harness import processes
from tests import fork_server
from tests.tiers import NOT_QUICK, has_marker

COLUMNS = ("CPU s", "in pytest", "wall s", "starts")

MAX_QUICK_CPU_S = 0.3


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=int, metavar="N", help="Show CPU time and process starts of the N costliest tests")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.costs:
        config.pluginmanager.register(Costs())


def _counters() -> tuple[float, ...]:
    cpu_s = processes.cpu_ns_by_role(os.getpid()).total() / 1e9
    return cpu_s, time.process_time(), time.monotonic(), fork_server.started_processes


class Costs:
    """A test's cost travels in its last report, because a worker measures it and the controller prints it."""

    def __init__(self) -> None:
        self._before: tuple[float, ...] = ()
        self._reports: list[pytest.TestReport] = []

    def pytest_collection_finish(self) -> None:
        self._before = _counters()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown":
            before, self._before = self._before, _counters()
            report.cost = [new - old for old, new in zip(before, self._before, strict=True)]
            report.needs_marker = report.cost[0] > MAX_QUICK_CPU_S and not has_marker(item, "smoke", *NOT_QUICK)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "cost"):
            self._reports.append(report)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        reports = sorted(self._reports, key=lambda report: report.cost, reverse=True)
        unmarked = [report for report in reports if report.needs_marker]
        for title, rows in (
            (f"costliest tests, of {sum(report.cost[0] for report in reports):.0f} s", reports[: config.option.costs]),
            (f"tests above {MAX_QUICK_CPU_S} s without the marker `slow` or `smoke`", unmarked),
        ):
            terminalreporter.section(title)
            terminalreporter.line("".join(f"{name:>10}" for name in COLUMNS))
            for report in rows:
                terminalreporter.line("".join(f"{round(value, 2):10}" for value in report.cost) + f"  {report.nodeid}")
