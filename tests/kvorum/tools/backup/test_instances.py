"""Several instances of `backup follow` with one store, on virtual time."""

import asyncio

import pytest

from kvorum.pb.backup_pb2 import WriterSettings
from kvorum.tools.backup.instances import POLL_S, State, obstacle
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.reader import Target
from kvorum.tools.backup.stores.keys import Keys
from tests.kvorum.tools.backup.world import (
    DAY_MS,
    BackupWorld,
    Follow,
    assert_is_current,
    following,
    load,
    simulated_long,
)

pytestmark = pytest.mark.slow

TAKEOVER_S = 60 + 2 * POLL_S + 3
OLD_KEY, NEW_KEY = b"o" * 32, b"n" * 32


def writers(*instances):
    """Also checks that none has exited."""
    assert [one.task.result() for one in instances if one.task.done()] == []
    return [one for one in instances if one.follower.writer is not None]


@simulated_long
async def test_one_waiting_instance_takes_over_after_a_minute_and_loses_no_write(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    first = await following(world, name="first")
    others = [Follow(world, name=name) for name in ("second", "third")]
    await load(world, ["a"], 100, per_second=0.2)
    assert writers(first, *others) == [first]
    assert [(one.instance.state, one.instance.problem) for one in others] == [(State.WAITING, "")] * 2
    first.crash()
    await load(world, ["a"], 55, per_second=0.2)
    assert not writers(*others)
    await asyncio.sleep(TAKEOVER_S - 55)
    (successor,) = writers(*others)
    returned = await following(world, TAKEOVER_S, name="first")
    assert writers(returned, *others) == [successor]
    await assert_is_current(world, tmp_path)
    assert len(await world.periods("a")) == 1 and len((await world.backup()).index.runs) == 2


@pytest.mark.parametrize("names", ["abc", "aa"])
@simulated_long
async def test_instances_that_start_together_settle_on_one_writer(clusters, names):
    world = BackupWorld(clusters)
    instances = [Follow(world, name=name) for name in names]
    await asyncio.sleep(15)
    (writer,) = writers(*instances)
    await asyncio.sleep(TAKEOVER_S)
    assert writers(*instances) == [writer]


@simulated_long
async def test_writer_that_was_cut_off_waits_when_it_returns_and_can_take_over_again(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    first, second = await following(world, name="first"), await following(world, name="second")
    first.store.has_crashed = True  # only its calls fail
    await load(world, ["a"], TAKEOVER_S, per_second=0.2)
    first.store.has_crashed = False
    await asyncio.sleep(40)
    assert writers(first, second) == [second]
    await second.stop()
    await load(world, ["a"], TAKEOVER_S, per_second=0.2)
    assert writers(first) == [first]
    await assert_is_current(world, tmp_path)


@simulated_long
async def test_slow_writer_has_three_of_its_own_commit_intervals(clusters):
    world = BackupWorld(clusters)
    slow, other = await following(world, name="slow", commit_s=100), await following(world, 250, name="other")
    await slow.stop()
    await asyncio.sleep(295)
    assert not writers(other)
    await asyncio.sleep(2 * POLL_S + 8)
    assert writers(other) == [other]


@pytest.mark.parametrize(
    ("change", "reason"),
    [({"retention_ms": DAY_MS - 1}, "--retention is shorter"), ({"keys": Keys((NEW_KEY, OLD_KEY))}, "encryption key")],
)
@simulated_long
async def test_only_the_active_instance_may_shorten_the_retention_or_change_the_key(clusters, change, reason):
    world, settings = BackupWorld(clusters), {"keys": Keys((OLD_KEY,))}
    await (await following(world, name="first", **settings)).stop()
    second = await following(world, 3 * TAKEOVER_S, name="second", **settings | change)
    assert not writers(second) and reason in second.instance.problem
    first = await following(world, POLL_S + 2, name="first", **settings | change)
    assert writers(first, second) == [first] and not second.instance.problem
    await first.stop()
    await asyncio.sleep(TAKEOVER_S)
    assert writers(second) == [second]


def test_longer_retention_and_a_writer_without_recorded_settings_are_no_obstacle():
    own = WriterSettings(retention_ms=2, key_id=b"k")
    assert obstacle(own, WriterSettings(retention_ms=1, key_id=b"k")) == obstacle(own, WriterSettings()) == ""


@simulated_long
async def test_process_without_a_name_takes_over_at_once_and_the_instance_waits(clusters):
    world = BackupWorld(clusters)
    named, plain = await following(world, name="first"), await following(world, TAKEOVER_S)
    assert writers(named, plain) == [plain]


@simulated_long
async def test_waiting_instance_starts_no_new_backup_in_an_emptied_location(clusters):
    world = BackupWorld(clusters)
    first, second = await following(world, name="first"), await following(world, name="second")
    await first.stop()
    world.bucket.objects.clear()
    await asyncio.sleep(TAKEOVER_S)
    with pytest.raises(BackupError, match="disappeared"):
        second.task.result()
    assert not world.bucket.objects


@simulated_long
async def test_reconnection_leaves_no_gap(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    for seed in range(4):
        await load(world, ["", "a"], 1, seed, per_second=5)
        follow.follower.reconnect()
    await assert_is_current(world, tmp_path)
    await world.assert_exports("", Target(), tmp_path)
    assert follow.follower.gaps == 0 and len(await world.periods("a")) == 1
