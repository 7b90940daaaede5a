"""A copy of a running backup, made folder by folder, must export its newest complete moment, and say so."""

import asyncio
from itertools import permutations

import pytest

from kvorum.tools.backup import layout, manifests, salvage
from kvorum.tools.backup.interfaces import MissingObject
from kvorum.tools.backup.reader import NotInBackup, Target
from tests.kvorum.tools.backup.copies import FOLDERS, copy_folders, states_of_a_running_backup
from tests.kvorum.tools.backup.snapshots import live_keys, opened
from tests.kvorum.tools.backup.world import BackupWorld, fail_snapshots, following
from tests.kvorum.tools.replication.harness import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("retention_ms", [600_000, 20_000], ids=["one base", "a new base meanwhile"])
@simulated
async def test_copy_in_any_order_of_folders_exports_a_complete_moment(clusters, tmp_path, retention_ms):
    world = BackupWorld(clusters, "a")
    states = await states_of_a_running_backup(world, 3, retention_ms)
    for order in permutations(FOLDERS):
        copy_folders(world, order, states)
        names, warnings = await world.export_cluster(Target(), tmp_path)
        with opened(tmp_path / "all.db", "a") as file:
            keys = live_keys(file)
        revision = max(kv.mod_revision for kv in keys)
        assert names == ["a"] and keys == world.records["a"].keys[revision]
        at_manifest, at_changes = (states[order.index(one)][1] for one in (layout.MANIFESTS, layout.CHANGES))
        assert revision >= min(at_manifest, at_changes), order
        assert revision >= at_manifest or "the backup is incomplete" in warnings[0], order


@simulated
async def test_incomplete_copy_is_noticed_rejects_later_moments_and_is_healed_by_a_new_base(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    copy_folders(world, FOLDERS, states := await states_of_a_running_backup(world, 2, 600_000))
    backup = await world.backup()
    assert "changes/" in str(await salvage.find_defect(backup.objects, backup.index))
    with pytest.raises(NotInBackup, match=r"is outside the backup.*the backup is incomplete"):
        await world.export_cluster(Target(time_ms=backup.timelines("a")[0].current_ms), tmp_path)
    follow = await following(world)
    await follow.stop()
    assert any("Taking a new base" in line for line in follow.log)
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == states[-1][1]


@pytest.mark.parametrize("kept", [0, 1], ids=["no manifest", "only the first"])
@simulated
async def test_backup_without_its_newest_manifests_exports_and_is_not_continued(clusters, tmp_path, monkeypatch, kept):
    monkeypatch.setattr(manifests, "MAX_SCANNED", 100)
    world = BackupWorld(clusters, "a")
    _, revision = (await states_of_a_running_backup(world, 1, 600_000))[-1]
    for name in world.bucket.names(layout.MANIFESTS)[kept:]:
        del world.bucket.objects[name]
    before, follow = dict(world.bucket.objects), await following(world)
    with pytest.raises(MissingObject, match="manifests/"):
        follow.task.result()
    assert world.bucket.objects == before
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == revision
    assert "the backup is incomplete" in (await world.export_cluster(Target(), tmp_path))[1][0]


@simulated
async def test_incomplete_copy_is_healed_although_the_writer_restarts_before_its_base(clusters, tmp_path, monkeypatch):
    world = BackupWorld(clusters, "a")
    copy_folders(world, FOLDERS, await states_of_a_running_backup(world, 2, 600_000))
    with monkeypatch.context() as patch:
        fail_snapshots(patch)
        follow = await following(world)
        revision = world.write("a")
        await asyncio.sleep(1)
        await follow.stop()
    await (await following(world)).stop()
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == revision
