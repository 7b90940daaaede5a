"""`--costs=N`: lists the N test files that use the most CPU time, with the processes that they start.

A shared server counts for the file that runs at the time.
"""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator

import pytest

from loadtest.harness import processes
from tests import fork_server

COLUMNS = ("CPU s", "in pytest", "wall s", "starts", "tests")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--costs", type=int, metavar="N", help="Show CPU time and process starts of the N costliest files")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.costs:
        config.pluginmanager.register(Costs())


class Costs:
    """A file's cost travels in its last report, because a worker measures it and the controller prints it."""

    def __init__(self) -> None:
        self._tests = 0
        self._before: tuple[float, ...] = ()
        self._is_last_of_file = False
        self._by_file: defaultdict[str, Counter[str]] = defaultdict(Counter)

    def _counters(self) -> tuple[float, ...]:
        cpu_s = processes.cpu_ns_by_role(os.getpid()).total() / 1e9
        return cpu_s, time.process_time(), time.monotonic(), fork_server.started_processes, self._tests

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Generator:
        self._before = self._before or self._counters()
        self._tests += 1
        self._is_last_of_file = nextitem is None or nextitem.path != item.path
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.when == "teardown" and self._is_last_of_file:
            after = self._counters()
            report.cost = {name: new - old for name, old, new in zip(COLUMNS, self._before, after, strict=True)}
            self._before = after
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if hasattr(report, "cost"):
            for row in ("all files", report.fspath):
                self._by_file[row].update(report.cost)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
        terminalreporter.section("costliest files")
        terminalreporter.line("".join(f"{name:>10}" for name in COLUMNS))
        for file, cost in sorted(self._by_file.items(), key=lambda row: -row[1]["CPU s"])[: 1 + config.option.costs]:
            terminalreporter.line("".join(f"{round(cost[name], 1):10}" for name in COLUMNS) + f"  {file}")
