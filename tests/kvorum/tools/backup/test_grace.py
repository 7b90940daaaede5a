"""The time that an operator has to correct a mistyped retention. These tests run on the simulated clock."""

import pytest

from tests.kvorum.tools.backup.world import BackupWorld, assert_is_current, following, write_values
from tests.kvorum.tools.replication.harness import simulated

pytestmark = pytest.mark.slow


async def follow_for(world, seconds, retention_ms):
    """Returns the numbers of the bases afterwards, and whether the follower has postponed pruning."""
    follow = await following(world, retention_ms=retention_ms, grace_ms=10_000)
    await write_values(world, seconds - 2)
    await follow.stop()
    bases = [base.number for base in (await world.backup()).index.bases]
    return bases, any("will be deleted in 10 seconds" in line for line in follow.log)


@pytest.mark.parametrize("retention_ms", [2000, 10_000], ids=["short", "shortened"])
@simulated
async def test_earlier_history_survives_the_grace_of_every_start(clusters, retention_ms):
    world = BackupWorld(clusters, "a")
    bases, _ = await follow_for(world, 46, 40_000)
    for _ in range(3):
        assert await follow_for(world, 8, retention_ms) == (bases, True)
    assert bases[0] not in (await follow_for(world, 16, retention_ms))[0]


@pytest.mark.parametrize(("retention_ms", "starts"), [(2000, 1), (10_000, 4)], ids=["new", "restarted"])
@simulated
async def test_new_backup_or_unchanged_ordinary_retention_gets_no_grace(clusters, retention_ms, starts):
    world = BackupWorld(clusters, "a")
    for _ in range(starts):
        bases, is_postponed = await follow_for(world, 8, retention_ms)
        assert not is_postponed
    assert 1 not in bases


@simulated
async def test_full_store_ends_the_grace(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    await follow_for(world, 16, 20_000)
    world.bucket.capacity_bytes = world.bucket.used_bytes
    world.write("a")
    follow = await following(world, 12, retention_ms=4000, grace_ms=3_600_000)
    await assert_is_current(world, tmp_path)
    assert (await world.backup()).index.bases[0].number > 1
    await follow.stop()
