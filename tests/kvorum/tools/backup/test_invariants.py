"""Plants bugs in the code that commits and prunes, and checks that an assertion stops each before it loses data."""

import asyncio

import pytest

from kvorum.pb.backup_pb2 import Base
from kvorum.tools.backup import layout, manifests, retention
from kvorum.tools.backup.bases import BaseNumbers, BaseTaker
from kvorum.tools.backup.pruner import Pruner
from kvorum.tools.backup.reader import Target
from kvorum.tools.backup.writer import Writer
from tests.kvorum.tools.backup.world import DAY_MS, BackupWorld, following, inline
from tests.kvorum.tools.replication.harness import simulated


async def backed_up_world(clusters):
    """Returns a world and its `backup follow`, which has stopped after it committed a base and some changes."""
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    world.write("a")
    await asyncio.sleep(1)
    await follow.stop()
    await follow.follower.writer.commit()
    return world, follow


async def assert_stops_with_backup_intact(world, follow, message, directory):
    await asyncio.wait([follow.task], timeout=30)
    with pytest.raises(AssertionError, match=message):
        follow.task.result()
    await world.assert_exports("a", Target(), directory)
    await world.assert_verifies()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("directory", "message"),
    [
        (layout.BASES, "belongs to a committed base"),
        (layout.CHANGES, "has committed changes"),
        (layout.INDEXES, "is the committed index"),
    ],
)
@simulated
async def test_committed_object_taken_for_garbage_is_not_deleted(clusters, tmp_path, monkeypatch, directory, message):
    world, _ = await backed_up_world(clusters)

    def is_garbage(garbage, name):
        return name == garbage._manifest.index if directory == layout.INDEXES else name.startswith(directory)

    monkeypatch.setattr(retention.Garbage, "__contains__", is_garbage)
    await assert_stops_with_backup_intact(world, await following(world, 0), message, tmp_path)


@pytest.mark.parametrize(
    ("floor", "sequence", "message"),
    [(32, 32, "the signposts still lead to"), (96, 90, "is among the newest"), (64, 1, "is this writer's first")],
)
@simulated
async def test_needed_manifest_is_not_deleted(clusters, floor, sequence, message):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await follow.stop()
    writer = follow.follower.writer
    pruner = Pruner(writer, 1000, lambda: 1, follow.host)
    pruner._floor, writer.sequence = floor, 90 + manifests.RETAINED
    with pytest.raises(AssertionError, match=message):
        await pruner._delete_manifests([2, sequence])
    assert layout.manifest_name(2) in world.bucket.objects


@simulated
async def test_index_without_a_needed_base_is_not_committed(clusters, tmp_path):
    world, _ = await backed_up_world(clusters)
    follow = await following(world)
    del follow.follower.writer.index.bases[:]
    follow.follower.writer.on_index_changed()
    await assert_stops_with_backup_intact(world, follow, "has lost its base", tmp_path)


@pytest.mark.slow
@simulated
async def test_manifest_is_not_committed_before_its_changes_are_uploaded(clusters, tmp_path, monkeypatch):
    async def skip_upload(_writer):
        pass

    world, _ = await backed_up_world(clusters)
    follow = await following(world)
    monkeypatch.setattr(Writer, "_send_changes", skip_upload)
    world.write("a")
    await assert_stops_with_backup_intact(world, follow, "changes are not all uploaded", tmp_path)


async def publish_changed(writer, change):
    async with writer._committing:
        writer._commit = writer._prepare()
        change(writer._commit.manifest)
        await writer._publish(writer._commit, from_reserve=False)


async def publish_without_the_lock(follow, writer):
    writer._commit = writer._prepare()
    await writer._publish(writer._commit, from_reserve=False)


async def prepare_twice(follow, writer):
    writer._commit = writer._prepare()
    writer._prepare()


async def commit_an_earlier_position(follow, writer):
    await publish_changed(writer, lambda manifest: manifest.ClearField("next_position"))


async def commit_an_unwritten_index(follow, writer):
    await publish_changed(writer, lambda manifest: manifest.ClearField("index"))


async def overwrite_the_committed_index(follow, writer):
    writer.on_index_changed()
    await publish_changed(writer, lambda manifest: setattr(manifest, "index", writer.manifest.index))


async def commit_an_index_without_writers(follow, writer):
    del writer.index.runs[:]
    writer.on_index_changed()
    await writer.commit()


async def list_an_unprotected_base(follow, writer):
    taker = BaseTaker(None, list, writer, BaseNumbers(writer), DAY_MS, inline, follow.host)
    taker._add(Base(number=writer.index.last_base + 1), [])


async def release_the_reserve_early(follow, writer):
    await writer.space.release_reserve(writer.index)


async def delete_spare_manifests_early(follow, writer):
    await writer.space.delete_spare_manifests(writer.sequence, writer.id)


async def collect_garbage_of_another_writer(follow, writer):
    writer.id += 1
    await Pruner(writer, 1000, lambda: 1, follow.host)._garbage()


@pytest.mark.parametrize(
    ("wrong_step", "message"),
    [
        (publish_without_the_lock, "two commits are in progress"),
        (prepare_twice, "the previous commit is not complete"),
        (commit_an_earlier_position, "would undo committed changes"),
        (commit_an_unwritten_index, "an index that is not written"),
        (overwrite_the_committed_index, "the index is another commit's"),
        (commit_an_index_without_writers, "has lost its changes"),
        (list_an_unprotected_base, "a sweep may have deleted"),
        (release_the_reserve_early, "uploads would take the space"),
        (delete_spare_manifests_early, "readers need these manifests"),
        (collect_garbage_of_another_writer, "is another writer's"),
    ],
)
@simulated
async def test_wrong_step_of_the_writer_changes_no_object(clusters, wrong_step, message):
    world, follow = await backed_up_world(clusters)
    before = dict(world.bucket.objects)
    with pytest.raises(AssertionError, match=message):
        await wrong_step(follow, follow.follower.writer)
    assert world.bucket.objects == before


def drop_restorable_timeline(index, *_arguments):
    del index.timelines[0]
    return True


def drop_timeline_without_a_base(index, *_arguments):
    del index.timelines[-1]
    return True


def start_after_the_cutoff(index, *_arguments):
    index.timelines[0].first_ms += 2 * DAY_MS
    return True


@pytest.mark.parametrize(
    ("bug", "message"),
    [
        (drop_restorable_timeline, "a newest moment was dropped"),
        (drop_timeline_without_a_base, "dropped before it expired"),
        (start_after_the_cutoff, "starts after the cutoff"),
    ],
)
@simulated
async def test_prune_that_drops_a_needed_moment_changes_no_object(clusters, monkeypatch, bug, message):
    world, follow = await backed_up_world(clusters)
    writer, before = follow.follower.writer, dict(world.bucket.objects)
    writer.index.timelines.add(id=99, name="new")
    monkeypatch.setattr(retention, "cutoff_ms", lambda *_: writer.clock.now_ms())
    monkeypatch.setattr(retention, "_advance_first_bases", bug)
    with pytest.raises(AssertionError, match=message):
        await Pruner(writer, 1000, lambda: 1, follow.host)._prune()
    assert world.bucket.objects == before
