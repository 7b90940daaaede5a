"""The garbage collector's policy, on virtual time."""

import gc
import re
import weakref
from pathlib import Path

import pytest

from kvorum.base.runtime import collector
from kvorum.base.runtime.collector import COLLECTED, YOUNG_OBJECTS, Collector, GrowthCheck, collector_metrics
from kvorum.base.wire.limits import MIB

DAY = range(0, 86_400, 5)


@pytest.mark.parametrize(
    ("size_mib", "expected_at"),
    [
        pytest.param(lambda now: 20 + 30 * (now > 0), [], id="small growth"),
        pytest.param(lambda now: 1000 + 400 * (now > 0), [], id="small share"),
        pytest.param(lambda now: 20 + 900 * (now % 100 > 45), [], id="bursts"),
        pytest.param(lambda now: 20 + 900 * (now >= 100), [160], id="a fleet joins"),
    ],
)
def test_only_lasting_growth_causes_a_full_collection(size_mib, expected_at):
    check = GrowthCheck()
    assert [now for now in DAY if check.needs_full_collection(size_mib(now) * MIB, now)] == expected_at


def test_steady_leak_stays_bounded():
    check, leaked_mib = GrowthCheck(), 0
    for now in DAY:
        leaked_mib = 0 if check.needs_full_collection((20 + leaked_mib) * MIB, now) else leaked_mib + 1
        assert leaked_mib < 50


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
def policy(monkeypatch):
    monkeypatch.setattr(gc, "freeze", gc.collect)
    thresholds = gc.get_threshold()
    yield Collector()
    gc.set_threshold(*thresholds)


def test_young_cycle_is_freed_and_counted_at_the_next_tick(policy):
    cycle = weakref.ref(Cycle())
    policy.tick(0)
    assert cycle() is None and collector_metrics()[COLLECTED.name] >= 1


def test_burst_is_collected_in_small_steps_and_never_in_full(policy):
    before = gc.get_stats()
    burst = [[] for _ in range(30 * YOUNG_OBJECTS)]
    assert len(gc.get_objects(0)) < 2 * YOUNG_OBJECTS < len(burst)
    assert gc.get_stats()[1:] == before[1:]


def test_old_cycle_is_freed_after_lasting_growth(policy, monkeypatch):
    held = Cycle()
    cycle, size_bytes = weakref.ref(held), collector._heap_bytes()
    policy.tick(0)
    del held
    monkeypatch.setattr(collector, "_heap_bytes", lambda: 2 * size_bytes + 64 * MIB)
    for now in (10, 69):
        policy.tick(now)
    assert cycle() is not None
    policy.tick(75)
    assert cycle() is None


def test_no_other_server_module_controls_the_collector():
    root = Path(__file__).parents[4]
    folders = ("node", "proxy", "gateway", "kvorum/base", "kvorum/server")
    paths = [path for folder in folders for path in (root / folder).rglob("*.py")]
    assert [path.name for path in paths if re.search(r"(import|from) gc\b", path.read_text())] == ["collector.py"]
