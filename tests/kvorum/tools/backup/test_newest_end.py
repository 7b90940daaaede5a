"""The newest objects of a backup are lost, or a writer adds to them faster than a reader reads."""

import asyncio

import pytest

from kvorum.pb.backup_pb2 import Segment
from kvorum.tools.backup import layout
from kvorum.tools.backup.interfaces import MissingObject
from kvorum.tools.backup.reader import Backup, Target
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.verify import verify
from tests.kvorum.tools.backup.copies import copy_folders, states_of_a_running_backup
from tests.kvorum.tools.backup.world import Access, BackupWorld, following, inline
from tests.kvorum.tools.replication.harness import simulated

pytestmark = pytest.mark.slow


async def write_steadily(world, count, pause_s=0.3):
    for _ in range(count):
        world.write("a")
        await asyncio.sleep(pause_s)


def lose(world, folder, part):
    for name in world.bucket.names(folder)[part]:
        del world.bucket.objects[name]


async def assert_loss_is_reported(world, directory):
    backup = await world.backup()
    assert any(verdict.problems for verdict in await verify(backup, backup.names, None))
    assert "the backup is incomplete" in (await world.export_cluster(Target(), directory))[1][0]


async def assert_is_not_continued(world):
    before, follow = dict(world.bucket.objects), await following(world, 8)
    with pytest.raises(MissingObject):
        follow.task.result()
    assert world.bucket.objects == before


async def remove_sequences_and_receipt(bucket):
    objects = Objects(Access(bucket), None, offload=inline)
    bucket.objects.pop("reserve/receipt", None)
    for name in bucket.names(layout.CHANGES):
        segment = Segment.FromString(await objects.read(name))
        del bucket.objects[name]
        await objects.write(name, Segment(backup_id=segment.backup_id, sections=segment.sections).SerializeToString())


@pytest.mark.parametrize("end", ["stopped", "killed while idle", "killed while busy", "an earlier release"])
@simulated
async def test_any_loss_of_manifests_that_hides_writes_is_reported(clusters, tmp_path, end):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await write_steadily(world, 20)
    await asyncio.sleep(8 if end == "killed while idle" else 0)
    if end != "stopped":
        follow.crash()
    await follow.stop()
    if end == "an earlier release":
        await remove_sequences_and_receipt(world.bucket)
    newest, intact = await world.backup(), dict(world.bucket.objects)
    for count in range(2, 10):
        world.bucket.objects = dict(intact)
        lose(world, layout.MANIFESTS, slice(-count, None))
        moment = await world.assert_exports("a", Target(), tmp_path)
        assert moment.revision >= newest.timelines("a")[0].head.revision
        if end != "killed while idle" or count > 5:
            await assert_loss_is_reported(world, tmp_path)
            await assert_is_not_continued(world)


@simulated
async def test_loss_of_the_newest_manifests_together_with_their_changes_is_reported(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await write_steadily(world, 20)
    await follow.stop()
    for folder in (layout.MANIFESTS, layout.CHANGES):
        lose(world, folder, slice(-5, None))
    await assert_loss_is_reported(world, tmp_path)
    await assert_is_not_continued(world)


@pytest.mark.parametrize("lost", [slice(-1, None), slice(-5, -2), slice(-30, -2)], ids=["last", "hole", "large hole"])
@simulated
async def test_backup_is_whole_without_its_last_manifest_or_with_a_hole_before_it(clusters, tmp_path, lost):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await write_steadily(world, 50)
    await follow.stop()
    lose(world, layout.MANIFESTS, lost)
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == 52
    await world.assert_verifies()
    follow = await following(world)
    await write_steadily(world, 3)
    await follow.stop()
    assert await world.periods("a") == [(2, 55)]


@pytest.mark.parametrize("folder", [layout.CHANGES, layout.BASES])
@simulated
async def test_writer_takes_a_new_base_if_an_object_before_the_last_is_lost(clusters, tmp_path, folder):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await write_steadily(world, 10)
    await follow.stop()
    lose(world, folder, slice(-2, -1))
    await (await following(world)).stop()
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == 12


@simulated
async def test_copy_by_the_manual_is_not_taken_for_a_loss(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    order = layout.MANIFESTS, layout.INDEXES, layout.CHANGES, layout.BASES
    copy_folders(world, order, await states_of_a_running_backup(world, 3, 600_000))
    for _ in range(2):
        await world.assert_verifies()
        assert await world.export_cluster(Target(), tmp_path) == (["a"], [])
        await (await following(world)).stop()


@pytest.mark.rotating
@pytest.mark.parametrize(("request_s", "commit_s"), [(0.5, 0.4), (2, 0.4), (0.5, 0.1)])
@simulated
async def test_slow_reader_opens_what_was_newest_at_its_start(clusters, request_s, commit_s):
    class SlowAccess(Access):
        async def _call(self, action):
            await asyncio.sleep(request_s)
            return await super()._call(action)

    world = BackupWorld(clusters, "a")
    follow = await following(world, commit_s=commit_s)
    writing = asyncio.create_task(write_steadily(world, 10**6, commit_s))
    for _ in range(4):
        ((_, newest),) = await world.periods("a")
        objects = Objects(SlowAccess(world.bucket), None, offload=inline)
        backup = await asyncio.wait_for(Backup.open(objects), 100 * request_s)
        assert backup.timelines("a")[0].head.revision >= newest and backup.warnings() == []
    writing.cancel()
    await follow.stop()


@simulated
async def test_copy_that_includes_the_reserve_exports_all_its_changes_and_verifies_without_it(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    states = await states_of_a_running_backup(world, 3, 600_000)
    for objects, _ in states:
        copy_folders(world, (layout.MANIFESTS, layout.INDEXES, layout.CHANGES, layout.BASES), states)
        world.bucket.objects |= {name: data for name, data in objects.items() if name.startswith(layout.RESERVE)}
        assert (await world.assert_exports("a", Target(), tmp_path)).revision == states[2][1]
        assert "leave out reserve/" in (await world.export_cluster(Target(), tmp_path))[1][0]
        lose(world, layout.RESERVE, slice(None))
        await world.assert_verifies()
