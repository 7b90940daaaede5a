"""Random writes, compactions, moves, outages, crashes, wrong clocks, full stores, bad listings and wiped sources.

Every moment that the backup lists must be the source's.
"""

import asyncio
import random
from math import inf

import pytest

from kvorum.tools.backup.interfaces import WrongBackup
from kvorum.tools.backup.reader import Target
from tests.kvorum.tools.backup.world import DAY_MS, BackupWorld, Follow, following, now_ms
from tests.kvorum.tools.replication.standby_world import Operator
from tests.kvorum.tools.replication.world import simulate
from tests.seeds import rounds

pytestmark = [pytest.mark.rounds, pytest.mark.slow]

NAMES = ("a", "b")


async def disturb(world, rng):
    """A fault of the backup's host or store. The clock is right again before anything else happens."""
    bucket, kind = world.bucket, rng.randrange(4)
    if kind == 0:
        world.clock_error_ms = rng.choice((-30, 30)) * DAY_MS
        await asyncio.sleep(rng.choice((0.5, 3)))
        world.clock_error_ms = 0
        await asyncio.sleep(0.5)
    elif kind == 1:
        bucket.capacity_bytes = bucket.used_bytes + rng.randrange(30_000) if bucket.capacity_bytes == inf else inf
    elif kind == 2:
        bucket.listing_limit = rng.choice((0, 3, inf))
    else:
        bucket.listing_s = rng.choice((0, 1))


async def run(clusters, wiped, directory, seed):
    world, rng = BackupWorld(clusters, NAMES, seed), random.Random(seed)
    options = {"endpoints": "01", "retention_ms": rng.choice((3000, 60_000))}
    follow, written = await following(world, 0.6, **options), {(name, 2): 0 for name in NAMES}
    for _ in range(120):
        name, draw = rng.choice(NAMES), rng.random()
        record = world.records[name]
        if draw < 0.08:
            await disturb(world, rng)
        elif draw < 0.75:
            world.write_randomly(name, rng)
            written.setdefault((name, record.revision), now_ms())
        elif draw < 0.83 and max(record.hashes[record.revision]) < record.revision:
            world.compact_at(name, record.revision)
        elif draw < 0.88:
            world.bucket.is_down = not world.bucket.is_down
        elif draw < 0.92:
            follow.crash()
            await follow.stop()
            follow = Follow(world, **options)
        elif draw < 0.97:
            world.down ^= {rng.choice(clusters[:2])}
        elif not world.down and world.active(name)[0][0] is world.source:
            await Operator(world)._mover(name, follow.host).run(keep_source=rng.random() < 0.5)
        await asyncio.sleep(rng.choice((0, 0.01, 0.1, 0.6)))
    world.bucket.is_down, world.bucket.capacity_bytes, world.down = False, inf, set()
    await asyncio.sleep(25)
    world.write("")
    await asyncio.sleep(2)
    world.endpoints["0"] = wiped
    await asyncio.wait([follow.task], timeout=30)
    with pytest.raises(WrongBackup, match="the same ID but other data"):
        follow.task.result()
    for name in NAMES:
        timelines = (await world.backup()).timelines(name)
        assert timelines[-1].head.revision == world.records[name].revision and not timelines[-1].ended_ms
        for timeline in timelines:
            for _ in range(3):
                revision = rng.randint(timeline.first_revision, timeline.head.revision)
                await world.assert_exports(name, Target(revision=revision), directory)
                time_ms = rng.randint(timeline.first_ms + 1, max(timeline.first_ms + 1, timeline.current_ms))
                moment = await world.assert_exports(name, Target(time_ms=time_ms), directory)
                assert written.get((name, moment.revision), 0) < time_ms
                assert written.get((name, moment.revision + 1), moment.current_ms) >= moment.current_ms
    await world.assert_verifies()


@pytest.mark.parametrize("seed", range(rounds(12, in_make_test=1)))
def test_every_listed_moment_matches_the_source(clusters, new_cluster, tmp_path, seed):
    simulate(run(clusters, new_cluster(1), tmp_path, seed))
