"""Simulated clusters under random faults: no client may get a wrong response."""

from __future__ import annotations

import pytest

from tests.seeds import FULL_ONLY, rounds
from tests.sim.faults import Theme
from tests.sim.run import run
from tests.sim.seeds import digest_with_hash_seed, run_seeds

pytestmark = [pytest.mark.live, pytest.mark.rounds]

SEEDS_IN_MAKE_TEST = 4
SEEDS = rounds(40, in_make_test=SEEDS_IN_MAKE_TEST)


@pytest.mark.full
@pytest.mark.parametrize("seed", [3, 7])
def test_same_seed_replays_identically(seed: int) -> None:
    """Also when it is traced."""
    first, second = run(seed), run(seed, traced=True)
    assert first.digest == second.digest
    assert first.events == second.events


@pytest.mark.full
@pytest.mark.parametrize("seed", [2, 5])
def test_result_does_not_depend_on_hash_seed(seed: int) -> None:
    assert digest_with_hash_seed(1, seed) == digest_with_hash_seed(2, seed)


@pytest.mark.full
@pytest.mark.parametrize("seed", range(1, 1 + rounds(8, in_make_test=1)))
def test_parked_requests_survive_crashes_and_alarms(seed: int) -> None:
    """Each run repeats with further seeds until both have hit a member with parked requests."""
    starts = alarms = 0
    for attempt in range(20):
        result = run(seed + 100 * attempt, theme=Theme.TENANTS)
        assert not result.problems
        starts, alarms = starts + result.starts_with_parked, alarms + result.alarms_while_parked
        if starts and alarms:
            return
    pytest.fail("no fault hit a parked request")


# Last, because it can use all cores if the other workers have finished.
def test_simulated_clusters_violate_no_invariant_under_random_faults() -> None:
    """`make sim SEEDS=…` runs more of them, `make sim SEED=…` one again, with its trace."""
    seeds = range(1 + SEEDS_IN_MAKE_TEST if FULL_ONLY else 1, 1 + SEEDS)
    report = run_seeds(seeds)
    assert report.seeds == len(seeds), "a process of the simulator ended early"
    assert not report.failures, "\n".join([*report.failures, report.summary()])
    print(report.summary())
