"""Stores that are full, fail for a while, or list badly. These tests run on the simulated clock."""

import asyncio
from math import inf

import pytest

from kvorum.pb.backup_pb2 import Index, Manifest
from kvorum.tools.backup import layout, manifests
from kvorum.tools.backup.interfaces import BackupError, MissingObject, StoreUnavailable, WrongBackup
from kvorum.tools.backup.reader import Backup, Target
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.stores.retries import RetryingStore
from tests.kvorum.tools.backup.world import (
    Access,
    BackupWorld,
    Bucket,
    Follow,
    assert_is_current,
    following,
    inline,
    load,
    now_ms,
    write_values,
)
from tests.kvorum.tools.logs import log_into
from tests.kvorum.tools.replication.harness import simulated


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("restart", ["none", "with the reserve", "without a reserve"])
@simulated
async def test_full_store_is_pruned_once_a_base_expires(clusters, tmp_path, restart):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=20_000)
    await write_values(world, 24)
    if restart == "without a reserve":  # as in format 1
        del world.bucket.objects[layout.reserve_name(0)]
    world.bucket.capacity_bytes = world.bucket.used_bytes
    if restart != "none":
        follow.crash()
        await follow.stop()
        follow = Follow(world, retention_ms=20_000)
    if restart == "without a reserve":  # the new reserve has to fit too
        await asyncio.sleep(25)
        assert (await world.backup()).index.bases[0].number > 1
        world.bucket.capacity_bytes += 256 << 10
    world.write("a")
    for _ in range(22):  # it fills up once more before the second base expires
        await asyncio.sleep(1)
        await world.assert_exports("a", Target(), tmp_path)
    await assert_is_current(world, tmp_path)
    assert not follow.follower.problem and (await world.backup()).index.bases[0].number > 1
    await follow.stop()


@pytest.mark.slow
@simulated
async def test_full_store_without_an_expired_base_is_reported_and_a_shorter_retention_helps(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=20_000)
    await write_values(world, 14)
    await follow.stop()
    world.bucket.capacity_bytes = world.bucket.used_bytes
    data = set(world.bucket.names(layout.CHANGES))
    world.write("a")
    for _ in range(3):  # restarts do not use up the reserve
        follow = await following(world, 12)
        assert follow.follower.problem == "the store is full" and data <= world.bucket.objects.keys()
        remedy = "nothing can expire yet: add space, or restart with a --retention below"
        assert any(remedy in line for line in follow.logged_errors)
        await follow.stop()
    follow = await following(world, 8, retention_ms=4000)
    await assert_is_current(world, tmp_path)
    await follow.stop()


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(("limit", "listing_s"), [(0, 0), (20, 0), (inf, 40)], ids=["empty", "short", "slow"])
@simulated
async def test_backup_continues_prunes_and_exports_whatever_the_store_lists(clusters, tmp_path, limit, listing_s):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=10_000)
    world.bucket.listing_limit = limit
    world.bucket.listing_s = listing_s
    await load(world, ["a"], 30, per_second=3)
    await follow.stop()
    follow = await following(world, 12, retention_ms=10_000)
    await load(world, ["a"], 15, per_second=3)
    await assert_is_current(world, tmp_path)
    await follow.stop()
    assert len(world.bucket.names(layout.MANIFESTS)) < 60 and len(world.bucket.names(layout.BASES)) <= 10
    assert layout.changes_name(0, 1) not in world.bucket.objects
    started_ms = now_ms()
    await world.backup()
    assert now_ms() - started_ms < 1000


async def bucket_with_manifests(sequences, format_number, floor=0, index_sequence=0):
    bucket = Bucket()
    objects = Objects(Access(bucket), None, offload=inline)
    for sequence in sequences:
        await objects.write(layout.manifest_name(sequence), Manifest(format=format_number).SerializeToString())
    for number in manifests.signposts(floor):
        await objects.write(layout.signpost_name(number), b"")
    if index_sequence:
        await objects.write(layout.index_name(index_sequence, 1), Index().SerializeToString())
    return bucket, objects


@pytest.mark.slow
@simulated
async def test_newest_of_a_year_of_manifests_takes_few_reads_and_survives_the_loss_of_any_other_object():
    floor = 2_500_001 * manifests.FLOOR_STEP
    bucket, objects = await bucket_with_manifests([1, *range(floor, floor + 40)], 2, floor)
    bucket.listing_s = 40
    objects.store.calls = 0
    assert await manifests.newest_sequence(objects) == floor + 39 and objects.store.calls < 70
    bucket.listing_s = 0
    intact = dict(bucket.objects)
    for name in intact.keys() - {layout.manifest_name(floor + 39)}:
        bucket.objects = {other: data for other, data in intact.items() if other != name}
        assert await manifests.newest_sequence(objects) == floor + 39, name


@pytest.mark.parametrize("limit", [1, 0])
@simulated
async def test_newest_manifest_of_format_1_is_found_behind_a_short_listing(limit):
    bucket, objects = await bucket_with_manifests([1, *range(5000, 5016)], 1, index_sequence=3000)
    bucket.delete_markers = {layout.manifest_name(2 * limit)}
    bucket.listing_limit = 1
    assert len(bucket.listing(layout.MANIFESTS)) == limit
    assert await manifests.newest_sequence(objects) == 5015


@simulated
async def test_first_manifest_of_format_1_is_not_taken_for_the_newest_if_all_listings_are_empty(monkeypatch):
    bucket, objects = await bucket_with_manifests([1, *range(5000, 5016)], 1, index_sequence=3000)
    bucket.listing_limit = 0
    assert await manifests.newest_sequence(objects) == 5015
    monkeypatch.setattr(manifests, "MAX_SCANNED", 100)
    with pytest.raises(MissingObject):
        await manifests.newest_sequence(objects)


@simulated
async def test_empty_listings_do_not_start_a_new_backup_over_one_of_format_1(clusters):
    world = BackupWorld(clusters, "a")
    world.bucket, _ = await bucket_with_manifests([70, *range(5000, 5016)], 1, index_sequence=3000)
    world.bucket.listing_limit = 0
    before = dict(world.bucket.objects)
    follow = await following(world)
    with pytest.raises(BackupError, match="cannot show that this location has no backup"):
        follow.task.result()
    assert world.bucket.objects == before


@simulated
async def test_no_message_advises_deleting_the_backup(clusters):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    for name in world.bucket.names(layout.MANIFESTS):
        del world.bucket.objects[name]
    await asyncio.sleep(11)
    with pytest.raises(BackupError, match="has disappeared") as raised:
        follow.task.result()
    assert "empty" not in str(raised.value)


@simulated
async def test_reader_retries_for_minutes_and_reports_its_progress(clusters):
    world = BackupWorld(clusters, "a")
    log = []
    await (await following(world)).stop()
    objects = Objects(RetryingStore(Access(world.bucket), log_into(log)), None, offload=inline)
    world.bucket.is_down = True
    opening = asyncio.create_task(Backup.open(objects))
    await asyncio.sleep(120)
    world.bucket.is_down = False
    assert (await opening).names == ["", "a"]
    assert log[0] == "Retrying for up to 300 s: connection refused" and log[-1] == "The store responds again"
    assert 5 < len(log) < 12


@pytest.mark.slow
@simulated
async def test_failing_deletes_are_not_taken_for_locks_and_do_not_suspend_the_fence(clusters, monkeypatch):
    def fail(_access, _name):
        raise StoreUnavailable("HTTP 503")

    world = BackupWorld(clusters, "a")
    follow = await following(world)
    monkeypatch.setattr(Access, "_delete", fail)
    await load(world, ["a"], 32, per_second=3)
    assert any("503" in line for line in follow.log) and not any("locked" in line for line in follow.log)
    world.bucket.objects.clear()
    await asyncio.sleep(11)
    with pytest.raises(BackupError, match="has disappeared") as raised:
        follow.task.result()
    assert not isinstance(raised.value, WrongBackup)


@pytest.mark.slow
@simulated
async def test_commit_interval_bounds_the_puts_and_the_loss(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world, commit_s=2)
    puts = world.bucket.puts
    ages_ms = []
    for _ in range(300):
        world.write("a")
        await asyncio.sleep(0.2)
        ages_ms.append(now_ms() - follow.follower.writer.restorable_ms)
    puts_per_month = (world.bucket.puts - puts) * 30 * 24 * 60
    assert puts_per_month * 0.005 / 1000 < 15 and max(ages_ms) < 2700
    await follow.stop()
    assert (await world.assert_exports("a", Target(), tmp_path)).revision == world.records["a"].revision
