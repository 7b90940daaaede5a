"""Groups of cores keep raft's safety properties under random faults, and make progress once the faults stop.

`--seed` sets the first seed, and `--scale` multiplies their number. A failing seed is in the
test's name and replays exactly.
"""

import pytest

from tests import seeds
from tests.node.raft.core_chaos import ChaosGroup
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]

FIRST = seeds.seed(0)
SEEDS = rounds(80)
STEPS = 8000


@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
def test_raft_group_is_safe_under_random_faults_and_recovers(seed: int) -> None:
    group = ChaosGroup(seed)
    try:
        for _ in range(STEPS):
            group.step()
        assert group.settle() or group.changes, "stuck, though the group never changed"
    except AssertionError as error:
        error.add_note(f"seed {seed}; the last of what happened:\n" + "\n".join(group.history[-60:]))
        raise


def test_same_seed_replays_identical_history() -> None:
    histories: list[list[str]] = []
    for _ in range(2):
        group = ChaosGroup(7)
        for _ in range(STEPS):
            group.step()
        group.settle()
        histories.append(group.history)
    assert histories[0] == histories[1]
