"""Origin IDs tell a wipe, a restore and a reverted disk apart."""

import asyncio
import itertools
import os

import pytest

from kvorum import API_VERSION
from kvorum.node.apply.machine import origin
from kvorum.node.capabilities import THIS_RELEASE, published_version
from kvorum.node.links.requests import Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.internal_pb2 import Publish
from kvorum.tools.backup.interfaces import WrongBackup
from kvorum.tools.backup.reader import Target
from tests.kvorum.tools.backup.wipes import fill, is_running, start_application, token_in, wipe
from tests.kvorum.tools.backup.world import BackupWorld, Follow, following
from tests.kvorum.tools.replication.harness import simulated
from tests.kvorum.tools.replication.standby_world import propose
from tests.node.apply.entries import MEMBER

EARLIER = THIS_RELEASE._replace(capabilities=THIS_RELEASE.capabilities - {"origin"})
ORIGIN_IDS = itertools.count(1000)


def started(cluster, release=THIS_RELEASE, origin_id=0):
    version = published_version(API_VERSION, release)
    cluster.write(b"", Publish(member_id=MEMBER, version=version, origin_id=origin_id or next(ORIGIN_IDS)))
    return cluster


def restored_from(source, cluster):
    cluster.machine.default.store.database.pending[origin.ROW] = origin.restored(
        source.machine.cluster.read_origin(), None, None
    )
    return started(cluster)


async def outlast_retention(world, follow, is_running, directory):
    """Returns the warnings of an export."""
    follow = follow if is_running else Follow(world, retention_ms=4000)
    await asyncio.sleep(12)
    await follow.stop()
    return (await world.export_cluster(Target(), directory))[1]


@simulated
async def test_origin_survives_restarts_and_is_renewed_after_an_earlier_release_has_run(new_cluster):
    cluster = started(new_cluster(1), EARLIER)
    assert not cluster.machine.cluster.read_origin().id
    first = started(cluster).machine.cluster.read_origin()
    assert first.id and not first.began_empty and started(cluster).machine.cluster.read_origin() == first
    assert started(started(cluster, EARLIER)).machine.cluster.read_origin().ancestors == [first.id]


@is_running
@pytest.mark.parametrize("cluster_id", [1, 9], ids=["the same ID", "a new ID"])
@pytest.mark.parametrize("writes", ["its start", "the same last writes", "ahead and compacted"])
@simulated
async def test_wiped_source_is_rejected_whatever_it_repeats(
    new_cluster, clusters, tmp_path, is_running, writes, cluster_id
):
    world = BackupWorld([started(new_cluster(1)), *clusters[1:]])
    start_application(world, "cccccr")
    real = world.records[""].keys[fill(world, 10)]
    await wipe(world, follow := await following(world), started(new_cluster(cluster_id)), is_running)
    start_application(world, "cccccr")
    if writes != "its start":
        fill(world, 10)
    if writes == "ahead and compacted":
        world.compact_at("", fill(world, 10))
    follow = follow if is_running else Follow(world)
    with pytest.raises(WrongBackup, match="another cluster"):
        await asyncio.wait_for(follow.task, 10)
    assert await world.exported_keys(Target(), tmp_path) == (real, [])


@pytest.mark.slow
@is_running
@pytest.mark.parametrize("cluster_id", [1, 9], ids=["the same ID", "a new ID"])
@simulated
async def test_restored_source_needs_no_confirmation_but_the_return_of_its_old_disk_does(
    new_cluster, clusters, tmp_path, is_running, cluster_id
):
    world = BackupWorld([started(new_cluster(1)), *clusters[1:]])
    fill(world, 5)
    follow = await following(world, retention_ms=4000)
    await wipe(world, follow, restored_from(world.source, new_cluster(cluster_id)), is_running)
    world.write("", b"older than the backup")
    assert await outlast_retention(world, follow, is_running, tmp_path) == []
    assert await world.periods("") == [(2, 2)]
    world.endpoints["0"] = world.source
    assert token_in(*await outlast_retention(world, None, False, tmp_path))
    assert await world.periods("") == [(2, 2), (6, 6)]


@pytest.mark.slow
@is_running
@pytest.mark.parametrize("state", ["behind", "ahead", "compacted at the head", "compacted past it"])
@simulated
async def test_reverted_disk_is_a_gap_and_suspends_pruning(new_cluster, clusters, tmp_path, is_running, state):
    world = BackupWorld([started(new_cluster(1), origin_id=7), *clusters[1:]])
    fill(world, 8)
    head = fill(world, 3, b"lost")
    follow = await following(world, retention_ms=4000)
    await wipe(world, follow, started(new_cluster(1), origin_id=7), is_running)
    fill(world, 8)
    revision = fill(world, {"behind": 1, "compacted at the head": 3}.get(state, 6), b"new")
    if state.startswith("compacted"):
        world.compact_at("", revision)
    assert token_in(*await outlast_retention(world, follow, is_running, tmp_path))
    assert await world.periods("") == [(head, head), (revision, revision)]


@pytest.mark.slow
@is_running
@simulated
async def test_gap_after_a_restore_with_a_bump_names_the_restore(new_cluster, clusters, tmp_path, is_running):
    world = BackupWorld([started(new_cluster(1)), *clusters[1:]])
    fill(world, 5)
    follow = await following(world)
    await wipe(world, follow, restored_from(world.source, new_cluster(1)), is_running)
    world.compact_at("", fill(world, 20))
    follow = follow if is_running else Follow(world)
    await asyncio.sleep(10)
    await follow.stop()
    (gap,) = [line for line in follow.log if "Gap in" in line]
    assert gap.endswith("the source was restored")


@pytest.mark.slow
@is_running
@pytest.mark.parametrize("lost", ["nothing", "a new key", "an update", "a key and its deletion"])
@simulated
async def test_forced_revision_bump_suspends_pruning_only_if_writes_were_lost(
    new_cluster, clusters, tmp_path, is_running, lost
):
    world = BackupWorld([started(new_cluster(1), origin_id=7), *clusters[1:]])
    survived = fill(world, 8)
    if lost != "nothing":
        world.write("", b"000" if lost == "an update" else b"lost")
    if lost == "a key and its deletion":
        world.source.write(b"", rpc.DeleteRangeRequest(key=b"lost"))
    follow = await following(world, retention_ms=4000)
    await wipe(world, follow, survivor := started(new_cluster(1), origin_id=7), is_running)
    fill(world, 8)
    propose(survivor, Op.BUMP_REVISION, (1000).to_bytes(8))
    warnings = await outlast_retention(world, follow, is_running, tmp_path)
    assert (await world.periods(""))[-1] == (survived + 1000, survived + 1000)
    assert warnings == [] if lost == "nothing" else token_in(*warnings)


@pytest.mark.slow
@simulated
async def test_reverted_named_keyspaces_suspend_pruning_until_one_confirmation(new_cluster, clusters, tmp_path):
    current, reverted = (started(new_cluster(1), origin_id=7) for _ in range(2))
    world = BackupWorld([current, *clusters[1:]])
    for name in "ab":
        reverted.create(name)
        current.write(current.create(name), rpc.PutRequest(key=b"lost"))
    await wipe(world, follow := await following(world, retention_ms=4000), reverted, is_running=True)
    token = token_in(*await outlast_retention(world, follow, True, tmp_path))
    assert {token_in(line) for line in follow.log if "--confirm-source" in line} == {token}
    assert await world.periods("a") == [(2, 2), (1, 1)]
    await (await following(world, 8, retention_ms=4000, confirmed_token=token)).stop()
    assert await world.periods("a") == [(1, 1)]


@pytest.mark.slow
@simulated
async def test_source_that_has_replaced_all_keys_during_an_outage_needs_no_confirmation(
    new_cluster, clusters, tmp_path
):
    world = BackupWorld([started(new_cluster(1)), *clusters[1:]])
    fill(world, 5)
    await (await following(world)).stop()
    world.call("", rpc.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    world.compact_at("", revision := fill(world, 3, os.urandom(8)))
    assert await outlast_retention(world, None, False, tmp_path) == []
    assert await world.periods("") == [(revision, revision)]


@pytest.mark.slow
@is_running
@simulated
async def test_backup_adopts_the_origin_after_an_upgrade_without_a_gap(new_cluster, clusters, tmp_path, is_running):
    world = BackupWorld([started(new_cluster(1), EARLIER), *clusters[1:]])
    fill(world, 5)
    follow = await following(world)
    if not is_running:
        await follow.stop()
    started(world.source, origin_id=7)
    world.write("")
    assert await outlast_retention(world, follow, is_running, tmp_path) == []
    assert [(one.id, one.head.revision, one.origin.id) for one in (await world.backup()).timelines("")] == [(1, 7, 7)]


@pytest.mark.slow
@pytest.mark.parametrize("is_reverted", [False, True], ids=["deleted keys", "reverted"])
@pytest.mark.parametrize("hot_key", [b"000", b"new"])
@simulated
async def test_versions_reveal_a_reverted_disk_after_all_its_other_writes_are_compacted(
    new_cluster, clusters, tmp_path, hot_key, is_reverted
):
    world = BackupWorld([started(new_cluster(1), origin_id=7), *clusters[1:]])
    head = fill(world, 10)
    await (follow := await following(world)).stop()
    if is_reverted:
        await wipe(world, follow, started(new_cluster(1), origin_id=7), is_running=True)
        fill(world, 2)
    else:
        world.call("", rpc.DeleteRangeRequest(key=b"002", range_end=b"1"))
    world.compact_at("", [world.write("", hot_key) for _ in range(20)][-1])
    assert bool(await outlast_retention(world, None, False, tmp_path)) == is_reverted
    assert ((head, head) in await world.periods("")) == is_reverted
