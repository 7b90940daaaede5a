"""What holds for all tests: tiers, seeds and default flags, and a failure shows the logs of its servers."""

import gc
import os
import random
import signal
import sys
from collections import Counter
from collections.abc import Generator
from fractions import Fraction

import pytest
from hypothesis import HealthCheck, settings

from kvorum.base.runtime.malloc import tune_malloc
from kvorum.embed import process_group
from loadtest.harness.cluster import Cluster
from loadtest.harness.launcher import BUILD_CACHE_DIR
from tests import fork_server, seeds
from tests.pauses import PAUSE_S, Pauses
from tests.servers import STABLE_LEADER, attach_logs, in_process_member
from tests.tiers import Tiers

__all__ = ["in_process_member"]

pytest_plugins = ["tests.costs"]

# Python may be told to keep nothing that it compiles. Then each run would take half a minute for the tests alone.
if sys.dont_write_bytecode:
    sys.dont_write_bytecode = False
    sys.pycache_prefix = str(BUILD_CACHE_DIR)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    os.environ["PYTHONPYCACHEPREFIX"] = str(BUILD_CACHE_DIR)

# A shell starts background jobs with SIGINT and SIGQUIT ignored, and nohup adds SIGHUP. The programs that tests signal
# would inherit that. They do not inherit a handler.
for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)

GC_THRESHOLD = 50_000
"""Allocations between garbage collections. With Python's 700, simulations spend much of their time collecting."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=seeds.parse_seed, help="Seed of all random tests: a number, or `random`")
    parser.addoption("--scale", type=Fraction, help="Factor for the full number of random cases, such as 10 or 1/4")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    seeds.use_options(config.option.seed, config.option.scale)
    if (seed := seeds.seed(None)) is not None:
        config.option.hypothesis_seed = seed
    # A busy machine is slow, and no test asserts a duration.
    options = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow], "print_blob": True}
    settings.register_profile("kvorum", derandomize=seed is None, **options)
    settings.load_profile("kvorum")
    if hasattr(config, "workerinput"):
        # A poll often sends a request to each member. While one test waits, other workers have a use for that CPU time.
        process_group.POLL_S, process_group.POLL_SHARE, process_group.MAX_POLL_S = 0.015, 0.12, 0.25
        tune_malloc()  # Otherwise the kernel maps and zeroes each large buffer again.
    config.pluginmanager.register(Tiers())
    if PAUSE_S:
        config.pluginmanager.register(Pauses())
    Cluster.default_flags = STABLE_LEADER
    # Collection creates a million objects and hardly any garbage.
    gc.disable()
    fork_server.install()
    config.add_cleanup(fork_server.stop)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    random.seed(f"{seeds.seed()} {item.nodeid}")  # independently of the tests that ran before
    fork_server.enabled = item.get_closest_marker("real_exec") is None


def _freeze_heap() -> None:
    """Every full garbage collection would otherwise spend 0.2 s on the modules and the collected tests."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD, 10, 10)
    gc.enable()


def pytest_collection_finish() -> None:
    _freeze_heap()


@pytest.fixture(scope="module", autouse=True)
def collected_garbage() -> Generator[None]:
    """A file leaves neither its garbage nor a server's collector settings to the next one."""
    yield
    gc.collect()
    _freeze_heap()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints the causes of skips, the seed that repeats the run, and each `record_property("hint", …)`."""
    causes = Counter(report.longrepr[2].removeprefix("Skipped: ") for report in terminalreporter.getreports("skipped"))
    for cause, count in causes.most_common():
        terminalreporter.write_line(f"skipped {count}: {cause}")
    if (seed := seeds.seed(None)) is not None:
        terminalreporter.write_line(f"--seed={seed}")
    for report in terminalreporter.getreports("passed"):
        if hint := dict(report.user_properties).get("hint"):
            terminalreporter.write_line(f"hint: {hint}")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    attach_logs(item, report)
    return report
