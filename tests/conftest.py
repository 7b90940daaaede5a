"""What holds for all tests: tiers, seeds and default flags, and a failure shows the logs of its servers."""

import gc
import os
import random
import signal
import sys
from collections.abc import Generator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import BUILD_CACHE_DIR, Kind
from tests import fork_server
from tests.extra_stage import has_rounds, may_have_extra_tests
from tests.pauses import PAUSE_S, Pauses
from tests.scheduling import Controller, Worker
from tests.seeds import FRESH, FULL, FULL_ONLY, seed
from tests.servers import STABLE_LEADER, attach_logs
from tests.tiers import Tiers, is_long

# Python may be told to keep nothing that it compiles. Then each worker would take half a minute for the tests alone.
if sys.dont_write_bytecode:
    sys.dont_write_bytecode = False
    sys.pycache_prefix = str(BUILD_CACHE_DIR)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(BUILD_CACHE_DIR)

# A shell starts background jobs with SIGINT ignored, and the programs that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# A busy machine is slow, and no test asserts a duration.
settings.register_profile(
    "kvorum", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=not FRESH, print_blob=True
)
settings.load_profile("kvorum")

SEED = seed("KVORUM_TEST_SEED")

GC_THRESHOLD = 50_000
"""Allocations between garbage collections. With Python's 700, simulations spend much of their time collecting."""


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Worker() if hasattr(config, "workerinput") else Controller())
    config.pluginmanager.register(Tiers())
    if PAUSE_S:
        config.pluginmanager.register(Pauses())
    Cluster.default_flags = STABLE_LEADER
    # Collection creates a million objects and hardly any garbage.
    gc.disable()
    fork_server.install()
    config.add_cleanup(fork_server.stop)


def pytest_report_header() -> str:
    return f"KVORUM_TEST_SEED={SEED}"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    random.seed(f"{SEED} {item.nodeid}")  # independently of the tests that ran before
    fork_server.enabled = item.get_closest_marker("real_exec") is None


def _mark_runs_against_etcd(items: list[pytest.Item]) -> None:
    """A test that runs against each server runs against etcd only in `make test-full`."""

    def kinds(item: pytest.Item) -> set[Kind]:
        values = item.callspec.params.values() if hasattr(item, "callspec") else ()
        return {value for value in values if isinstance(value, Kind)}

    with_kvorum = {
        item.function for item in items if kinds(item) == {Kind.KVORUM} and not item.get_closest_marker("full")
    }
    for item in items:
        if kinds(item) == {Kind.ETCD} and item.function in with_kvorum:
            item.add_marker(pytest.mark.full)


def _is_selected(item: pytest.Item) -> bool:
    if item.get_closest_marker("full"):
        return FULL
    return not FULL_ONLY or has_rounds(item.path, item.nodeid.split("::")[1].partition("[")[0])


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    is_unneeded = FULL_ONLY and collection_path.match("test_*.py") and not may_have_extra_tests(collection_path)
    return is_unneeded or None


def _check_that_extra_stage_imports_all_full_tests(items: list[pytest.Item]) -> None:
    for path in {item.path for item in items if item.get_closest_marker("full")}:
        if not may_have_extra_tests(path):
            raise pytest.UsageError(
                f"`make test-extra` would miss the `full` tests of {path}: see tests/extra_stage.py"
            )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    _mark_runs_against_etcd(items)
    _check_that_extra_stage_imports_all_full_tests(items)
    config.hook.pytest_deselected(items=[item for item in items if not _is_selected(item)])
    items[:] = filter(_is_selected, items)
    for item in items:
        if is_long(item.path):
            item.add_marker(pytest.mark.long)
        if item.get_closest_marker("root") and os.geteuid() != 0:
            item.add_marker(pytest.mark.skip(reason="needs root: make test-root"))


def pytest_collection_finish() -> None:
    """Every full garbage collection would otherwise spend 0.2 s on the modules and the collected tests."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    gc.enable()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints what tests have recorded with `record_property("hint", …)`."""
    for report in terminalreporter.getreports("passed"):
        if hint := dict(report.user_properties).get("hint"):
            terminalreporter.write_line(f"hint: {hint}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    attach_logs(item, report)
    return report
