"""A source that has lost its data must not replace the backup. These tests run on the simulated clock."""

import asyncio
import re

import pytest

from kvorum.base.times import parse_time_ms
from kvorum.pb import rpc_pb2 as rpc
from kvorum.tools.backup import origin
from kvorum.tools.backup.interfaces import WrongBackup
from kvorum.tools.backup.reader import Target
from tests.kvorum.tools.backup.wipes import fill, is_running, start_application, token_in, wipe
from tests.kvorum.tools.backup.world import BackupWorld, Follow, following
from tests.kvorum.tools.replication.harness import simulated


async def rejection(follow):
    await asyncio.wait([follow.task], timeout=10)
    with pytest.raises(WrongBackup, match="the same ID but other data") as raised:
        follow.task.result()
    return str(raised.value)


@is_running
@pytest.mark.parametrize("writes", ["one key", "the same first key", "compacted", "ahead", "ahead and compacted alike"])
@simulated
async def test_wiped_source_is_rejected_although_the_backup_was_compacted(
    new_cluster, clusters, tmp_path, is_running, writes
):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    world.write("", b"first", b"same")
    for _ in range(20):
        revision = world.write("", b"hot")
    if writes == "one key":  # the backup then has nothing at revision 2
        revision = world.write("", b"first", b"changed")
    world.compact_at("", revision)
    follow = await following(world)
    real, before = world.records[""].keys[revision], None
    await wipe(world, follow, new_cluster(1), is_running)
    world.write("", b"first", b"same")
    if writes == "compacted":
        world.compact_at("", world.write("", b"first", b"new"))
    elif writes.startswith("ahead"):
        for _ in range(30):
            world.write("", b"first", b"new")
        world.compact_at("", 3 if writes == "ahead" else revision)
    if not is_running:
        before, follow = dict(world.bucket.objects), Follow(world)
    await rejection(follow)
    assert before is None or world.bucket.objects == before
    assert await world.exported_keys(Target(), tmp_path) == (real, [])


@is_running
@pytest.mark.parametrize("is_recreated", [False, True])
@simulated
async def test_wiped_source_that_had_only_named_keyspaces_is_rejected(
    new_cluster, clusters, tmp_path, is_running, is_recreated
):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "ab")
    follow = await following(world)
    await wipe(world, follow, wiped := new_cluster(1), is_running)
    world.clusters = [wiped]
    for name in "ab" if is_recreated else "":
        world.create(name, wiped)
    assert "never had the named keyspaces" in await rejection(follow if is_running else Follow(world))
    assert [one.ended_ms for one in (await world.backup()).index.timelines] == [0, 0, 0]
    assert await world.export_cluster(Target(), tmp_path) == (["a", "b"], [])


@simulated
async def test_keyspaces_stay_in_the_backup_while_a_stranger_is_examined(new_cluster, clusters, tmp_path, monkeypatch):
    async def compare_slowly(*arguments):
        await asyncio.sleep(6)
        return await compare(*arguments)

    world, compare = BackupWorld([new_cluster(1), *clusters[1:]], "a"), origin.compare
    monkeypatch.setattr(origin, "compare", compare_slowly)
    await wipe(world, follow := await following(world), new_cluster(9), is_running=True)
    await asyncio.wait([follow.task], timeout=20)
    with pytest.raises(WrongBackup, match="another cluster"):
        follow.task.result()
    assert await world.export_cluster(Target(), tmp_path) == (["a"], [])


@pytest.mark.slow
@simulated
async def test_deleting_and_recreating_every_named_keyspace_is_no_wipe(new_cluster, clusters, tmp_path):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "ab")
    await (await following(world)).stop()
    for name in "ab":
        world.change(name, "DELETE")
    world.create("a")
    await (await following(world, 8)).stop()
    assert await world.export_cluster(Target(), tmp_path) == (["a"], [])


@pytest.mark.slow
@is_running
@simulated
async def test_source_that_is_ahead_and_incomparable_suspends_pruning_until_confirmed(
    new_cluster, clusters, tmp_path, is_running
):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    real = world.records[""].keys[fill(world, 5)]
    follow = await following(world, retention_ms=4000)
    await wipe(world, follow, new_cluster(1), is_running)
    world.compact_at("", [world.write("", b"new") for _ in range(12)][-1])
    if not is_running:
        follow = Follow(world, retention_ms=4000)
    await asyncio.sleep(15)
    await follow.stop()
    keys, (warning,) = await world.exported_keys(Target(), tmp_path)
    assert [kv.key for kv in keys] == [b"new"] and any(token_in(warning) in line for line in follow.log)
    before = Target(time_ms=parse_time_ms(re.search(r"--to-time=(\S+)\. ", warning)[1], 0))
    await (await following(world, 8, retention_ms=4000, confirmed_token="mistyped")).stop()
    assert await world.exported_keys(before, tmp_path) == (real, [warning])

    await (await following(world, 8, retention_ms=4000, confirmed_token=token_in(warning))).stop()
    assert await world.exported_keys(Target(), tmp_path) == (keys, [])
    assert await world.periods("") == [(13, 13)]


@pytest.mark.slow
@simulated
async def test_gap_after_a_compaction_needs_no_confirmation_if_an_old_key_remains(new_cluster, clusters, tmp_path):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    world.write("", b"stable")
    for _ in range(2):
        world.compact_at("", [world.write("", b"hot") for _ in range(12)][-1])
        await (await following(world)).stop()
    assert await world.periods("") == [(14, 14), (26, 26)]
    assert (await world.exported_keys(Target(), tmp_path))[1] == []


@pytest.mark.slow
@simulated
async def test_confirmation_accepts_one_wipe_and_no_later_one(new_cluster, clusters, tmp_path):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "a")
    fill(world, 5)
    await wipe(world, await following(world), new_cluster(1), is_running=False)
    fill(world, 3, b"second")
    follow = await following(world, 8, confirmed_token=token_in(await rejection(Follow(world))))
    assert await world.exported_keys(Target(), tmp_path) == (world.records[""].keys[4], [])
    await wipe(world, follow, new_cluster(1), is_running=True)
    await rejection(follow)


@is_running
@pytest.mark.parametrize("cluster_id", [1, 9], ids=["the same ID", "a new ID"])
@simulated
async def test_repeated_first_write_does_not_excuse_the_loss_of_the_named_keyspaces(
    new_cluster, clusters, tmp_path, is_running, cluster_id
):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "ab")
    world.write("", b"first", b"same")
    await wipe(world, follow := await following(world), new_cluster(cluster_id), is_running)
    world.write("", b"first", b"same")
    if not is_running:
        follow = Follow(world)
    await asyncio.wait([follow.task], timeout=10)
    with pytest.raises(WrongBackup, match="another cluster"):
        follow.task.result()
    assert await world.export_cluster(Target(), tmp_path) == (["a", "b"], [])


@pytest.mark.slow
@simulated
async def test_stranger_that_repeats_the_first_write_is_rejected_before_the_takeover(new_cluster, clusters):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    for _ in range(20):
        world.write("", b"first", b"same")
    await wipe(world, await following(world), new_cluster(9), is_running=False)
    world.write("", b"first", b"same")
    before, follow = dict(world.bucket.objects), await following(world)
    with pytest.raises(WrongBackup, match="another cluster"):
        follow.task.result()
    assert world.bucket.objects == before


@pytest.mark.slow
@is_running
@simulated
async def test_source_that_is_ahead_and_shares_only_the_first_write_is_in_doubt(
    new_cluster, clusters, tmp_path, is_running
):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    world.write("", b"first", b"same")
    fill(world, 20)
    await wipe(world, follow := await following(world), new_cluster(1), is_running)
    world.write("", b"first", b"same")
    world.compact_at("", [world.write("", b"hot") for _ in range(30)][-1])
    if not is_running:
        follow = Follow(world)
    await asyncio.sleep(5)
    await follow.stop()
    _, (warning,) = await world.exported_keys(Target(), tmp_path)
    assert token_in(warning)


@pytest.mark.slow
@simulated
async def test_source_that_was_compacted_at_the_last_revision_is_compared_by_its_keys(new_cluster, clusters, tmp_path):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    world.compact_at("", revision := fill(world, 10))
    real = world.records[""].keys[revision]
    await (await following(world)).stop()
    await wipe(world, await following(world), new_cluster(1), is_running=False)
    assert await world.periods("") == [(revision, revision)]
    world.compact_at("", fill(world, 10, b"other"))
    await rejection(Follow(world))
    assert await world.exported_keys(Target(), tmp_path) == (real, [])


@pytest.mark.slow
@is_running
@simulated
async def test_equal_write_after_different_ones_proves_no_restore(new_cluster, clusters, tmp_path, is_running):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    start_application(world, "rrrrrc")
    real = world.records[""].keys[fill(world, 200)]
    await wipe(world, follow := await following(world), new_cluster(1), is_running)
    start_application(world, "rrrrrc")
    await rejection(follow if is_running else Follow(world))
    assert await world.exported_keys(Target(), tmp_path) == (real, [])


@pytest.mark.slow
@pytest.mark.parametrize("is_ahead", [False, True])
@simulated
async def test_equal_first_writes_do_not_permit_pruning_the_lost_keys(new_cluster, clusters, tmp_path, is_ahead):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    start_application(world, "c" * 10)
    head = fill(world, 3)
    await wipe(world, await following(world), new_cluster(1), is_running=False)
    start_application(world, "c" * 10)
    if is_ahead:
        world.compact_at("", [world.write("", b"hot") for _ in range(9)][-1])
    await (await following(world, 12, retention_ms=4000)).stop()
    assert (await world.periods(""))[0] == (head, head)
    assert token_in(*(await world.exported_keys(Target(), tmp_path))[1])


@pytest.mark.slow
@pytest.mark.parametrize("later", ["no write", "a write", "a compacted write", "a compacted deletion"])
@simulated
async def test_restart_after_large_transactions_and_a_compaction_is_no_gap(new_cluster, clusters, tmp_path, later):
    world = BackupWorld([source := new_cluster(1), *clusters[1:]])
    follow = await following(world)
    for batch in range(10):
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=b"%d/%d" % (batch, key))) for key in range(500)]
        source.call(b"", rpc.TxnRequest(success=puts))
    await asyncio.sleep(2)
    await follow.stop()
    if later != "no write":
        source.call(b"", (rpc.DeleteRangeRequest if "deletion" in later else rpc.PutRequest)(key=b"0/0"))
    source.call(b"", rpc.CompactionRequest(revision=12 if "compacted" in later else 11))
    await (await following(world, 4)).stop()
    assert await world.periods("") == [(1, 11 if later == "no write" else 12)]
    assert (await world.backup()).warnings() == []


@pytest.mark.slow
@simulated
async def test_wipe_of_a_second_cluster_is_not_taken_for_the_deletion_of_its_keyspaces(new_cluster, clusters):
    world = BackupWorld([new_cluster(1), *clusters[1:]])
    fill(world, 5)
    world.create("a", world.target)
    follow = await following(world, endpoints="01")
    world.endpoints["1"] = new_cluster(world.target.id)
    assert "never had the named keyspaces" in await rejection(follow)
