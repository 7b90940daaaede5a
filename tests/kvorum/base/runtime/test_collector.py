"""The garbage collector's policy, on virtual time."""

import gc
import re
import weakref
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvorum.base.runtime import collector
from kvorum.base.runtime.collector import COLLECTED, YOUNG_OBJECTS, Collector, collector_metrics
from kvorum.base.wire.limits import MIB

DAY = range(0, 86_400, 5)


@pytest.mark.parametrize(
    ("size_mib", "expected_at"),
    [
        pytest.param(lambda now: 20 + 30 * (now > 0), [], id="small growth"),
        pytest.param(lambda now: 1000 + 400 * (now > 0), [], id="small share"),
        pytest.param(lambda now: 20 + 900 * (now % 100 > 45), [], id="bursts"),
        pytest.param(lambda now: 20 + 900 * (now >= 100), [160], id="a fleet joins"),
        pytest.param(lambda now: 60 + 40 * (now % 600 >= 480), [540], id="periodic load"),
    ],
)
def test_only_lasting_growth_causes_a_full_collection(monkeypatch, size_mib, expected_at):
    assert full_collections(monkeypatch, lambda now, _: (size_mib(now), size_mib(now))) == expected_at


@pytest.mark.parametrize("leaked", ["buffers", "small objects"])
def test_steady_leak_stays_bounded(monkeypatch, leaked):
    """Freed small objects leave their pages resident."""
    peak_mib = 0

    def sizes_mib(now, collected_at):
        nonlocal peak_mib
        size_mib = 20 + (now - collected_at) // 5
        peak_mib = max(peak_mib, size_mib)
        return (size_mib, 20) if leaked == "buffers" else (peak_mib, size_mib)

    assert full_collections(monkeypatch, sizes_mib) and peak_mib < 70


def full_collections(monkeypatch, sizes_mib):
    """Their times during a day. `sizes_mib` takes the time, and that of the last one."""
    times, now = [0], 0
    fake = Mock(get_stats=list, collect=lambda generation=2: generation and times.append(now))
    monkeypatch.setattr(collector, "gc", fake)
    monkeypatch.setattr(collector, "_heap_sizes", lambda: [size * MIB for size in sizes_mib(now, times[-1])])
    policy = Collector()
    for now in DAY:
        policy.tick(now)
    return times[1:]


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
    cycle, sizes = weakref.ref(held), collector._heap_sizes()
    policy.tick(0)
    del held
    monkeypatch.setattr(collector, "_heap_sizes", lambda: [2 * size + 64 * MIB for size in sizes])
    for now in (10, 69):
        policy.tick(now)
    assert cycle() is not None
    policy.tick(75)
    assert cycle() is None


@pytest.mark.slow
def test_no_other_server_module_controls_the_collector():
    root = Path(__file__).parents[4]
    folders = ("node", "proxy", "gateway", "kvorum/base", "kvorum/server")
    paths = [path for folder in folders for path in (root / folder).rglob("*.py")]
    assert [path.name for path in paths if re.search(r"(import|from) gc\b", path.read_text())] == ["collector.py"]
