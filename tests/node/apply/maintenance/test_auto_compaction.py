"""Automatic compaction: behaviour rows C12-C15."""

import itertools

from kvorum.node.apply.maintenance.auto_compaction import (
    HOUR_S,
    REVISION_INTERVAL_S,
    AutoCompactor,
    PeriodicCompactor,
    RevisionCompactor,
)


def run(
    compactor: AutoCompactor, until_s: float, step_s: float, fail: frozenset[int] = frozenset()
) -> list[tuple[float, int]]:
    """Simulates one revision per second from time 0; returns (time, target) of each compaction request. Those numbered
    in `fail` fail."""
    requests: list[tuple[float, int]] = []
    for i in range(1, int(until_s / step_s) + 1):
        now = i * step_s
        target = compactor.tick(now, int(now))
        if target is not None:
            requests.append((now, target))
            if len(requests) - 1 not in fail:
                compactor.on_compacted(now, target)
    return requests


def test_c12_short_period_compacts_each_period_to_revision_one_period_ago() -> None:
    requests = run(PeriodicCompactor(100.0, 0.0), 500, 1)
    assert [at for at, _ in requests] == [101, 201, 301, 401]
    assert all(99 <= at - target <= 101 for at, target in requests)


def test_c12_long_period_waits_one_period_then_compacts_hourly() -> None:
    requests = run(PeriodicCompactor(3 * HOUR_S, 0.0), 6 * HOUR_S, 60)
    assert len(requests) == 3
    assert requests[0][0] - 3 * HOUR_S < HOUR_S / 10
    assert [later[0] - earlier[0] for earlier, later in itertools.pairwise(requests)] == [HOUR_S, HOUR_S]
    assert all(abs((at - target) - 3 * HOUR_S) <= 60 for at, target in requests)


def test_c15_failed_compaction_is_retried_after_tenth_of_interval() -> None:
    requests = run(PeriodicCompactor(100.0, 0.0), 250, 1, fail=frozenset({0, 1}))
    assert [at for at, _ in requests] == [101, 111, 121, 221]


def test_c12_periodic_mode_skips_compaction_without_new_revisions() -> None:
    compactor = PeriodicCompactor(10.0, 0.0)
    compactor.on_compacted(0.0, 7)
    assert [compactor.tick(float(now), 7) for now in range(100)] == [None] * 100


def test_c13_revision_mode_compacts_every_five_minutes_and_never_repeats_target() -> None:
    requests = run(RevisionCompactor(100, 0.0), 3 * REVISION_INTERVAL_S, 1)
    assert requests == [(300, 200), (600, 500), (900, 800)]
    idle = RevisionCompactor(100, 0.0)
    assert idle.tick(300.0, 500) == 400
    idle.on_compacted(300.0, 400)
    assert idle.tick(600.0, 500) is None


def test_c13_revision_mode_skips_compaction_below_retention() -> None:
    assert RevisionCompactor(1000, 0.0).tick(300.0, 1000) is None
