"""The three tiers of tests, and which tests take long by design.

| tier | marker | rule |
|---|---|---|
| in-process | none | It starts no process, and timers run on virtual time (tests/virtual_time.py). |
| live | `live` | It starts processes. It may wait for a timer, but never needs to be faster than one. |
| timed | `timed` | Something must happen before a real timer expires. |

A pause of the machine must not fail a test of the first two tiers, which run in parallel; `make test-pauses` looks for
live tests that break this rule. The timed tests run afterwards: two at a time in `make test`, where they mostly
sleep, and otherwise one at a time.
"""

from collections.abc import Generator
from pathlib import Path

import pytest

from tests import fork_server

ROOT = Path(__file__).parents[1]

QUICK = "not live and not timed and not long"
"""What `pytest` runs if it is given no path, marker or keyword."""

LONG = (
    "sim/test_mutations.py",
    "sim/test_sim.py",
    "node/raft/test_core_properties.py",
    "node/watch/test_registry_property.py",
    "proxy/watch/test_property.py",
    "kvorum/tools/replication/test_simulation.py",
    "kvorum/tools/replication/test_move_simulation.py",
)
"""Files in `tests` whose simulations or random histories take long by design. They run at a low priority
(tests/scheduling.py), so they must have no deadline in real time."""

_LONG_PATHS = frozenset(ROOT / "tests" / name for name in LONG)


def is_long(path: Path) -> bool:
    return path in _LONG_PATHS


def may_start_processes(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("live") or item.get_closest_marker("timed"))


class Tiers:
    """The plugin that enforces the markers."""

    def pytest_ignore_collect(self, collection_path: Path, config: pytest.Config) -> bool | None:
        """Saves a run of the timed tier or of root's tests from importing hundreds of files without such a test."""
        marker = config.option.markexpr
        if marker in ("timed", "root") and collection_path.match("test_*.py"):
            return f"mark.{marker}" not in collection_path.read_text() or None
        return None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None, None, None]:
        self._started_before = fork_server.started_processes
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        result = yield
        if fork_server.started_processes != self._started_before and not may_start_processes(item):
            pytest.fail("the test started a process, so it needs the marker `live` or `timed`", pytrace=False)
        return result
