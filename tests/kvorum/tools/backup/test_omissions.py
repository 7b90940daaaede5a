"""A backup or export that lacks data must say so. These tests run on the simulated clock."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from kvorum import errors
from kvorum.node.links.requests import Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ChangeRequest
from kvorum.tools.backup.export import moment_ms, older_data, replay_cluster
from kvorum.tools.backup.interfaces import BackupError
from kvorum.tools.backup.reader import Omission, Target
from kvorum.tools.backup.verify import verify
from kvorum.tools.source.interfaces import ReplicationError
from tests.kvorum.tools.backup.snapshots import opened
from tests.kvorum.tools.backup.world import BackupWorld, Follow, fail_snapshots, following, load, now_ms
from tests.kvorum.tools.replication.fleet import KeyspaceWire
from tests.kvorum.tools.replication.harness import simulated
from tests.kvorum.tools.replication.standby_world import propose


@pytest.mark.slow
@pytest.mark.parametrize("stopped_s", [0, 30])
@simulated
async def test_export_at_the_time_of_a_deletion_has_the_keyspace(clusters, tmp_path, stopped_s):
    world = BackupWorld(clusters, "ab")
    follow = await following(world)
    if stopped_s:
        await follow.stop()
        await asyncio.sleep(stopped_s)
    deleted = Target(time_ms=now_ms())
    world.change("a", "DELETE")
    follow = Follow(world) if stopped_s else follow
    await asyncio.sleep(8)
    await follow.stop()
    assert await world.export_cluster(deleted, tmp_path) == (["a", "b"], [])
    assert "may be missing" in (await world.export("a", deleted, tmp_path)).explanation
    assert await world.export_cluster(Target(time_ms=now_ms() - 3000), tmp_path) == (["b"], [])


@pytest.mark.slow
@simulated
async def test_export_of_the_cluster_names_a_keyspace_without_a_base(clusters, tmp_path, monkeypatch):
    world, expected = BackupWorld(clusters, "a"), (["a"], ['keyspace "b" is missing, since it had no base yet'])
    follow = await following(world)
    fail_snapshots(monkeypatch)
    world.create("b")
    await asyncio.sleep(5)
    before_base = Target(time_ms=now_ms())
    for target in (Target(), Target(revision=world.records[""].revision)):
        names, warnings = await world.export_cluster(target, tmp_path)
        assert (names, warnings) == expected and isinstance(warnings[0], Omission)
    monkeypatch.undo()
    await asyncio.sleep(5)
    await follow.stop()
    assert await world.export_cluster(before_base, tmp_path) == expected
    assert await world.export_cluster(Target(), tmp_path) == (["a", "b"], [])


@pytest.mark.slow
@simulated
async def test_export_of_the_cluster_warns_of_an_expired_keyspace(clusters, tmp_path, monkeypatch):
    world = BackupWorld(clusters, "ab")
    follow = await following(world, retention_ms=8000)
    fail_snapshots(monkeypatch)  # so that the others retain their first base
    before = Target(time_ms=now_ms())
    world.change("a", "DELETE")
    await asyncio.sleep(16)
    await follow.stop()
    names, (warning,) = await world.export_cluster(before, tmp_path)
    assert names == ["b"] and "has expired" in warning and isinstance(warning, Omission)
    assert await world.export_cluster(Target(time_ms=now_ms() - 8000), tmp_path) == (["b"], [])


@pytest.mark.slow
@simulated
async def test_newest_moment_before_a_gap_is_retained_until_the_next_base(clusters, tmp_path, monkeypatch):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=4000)
    fail_snapshots(monkeypatch)
    world.restore("a")
    await asyncio.sleep(12)
    assert (await world.export("a", Target(), tmp_path)).revision == 2
    monkeypatch.undo()
    await asyncio.sleep(6)
    await follow.stop()
    assert [first for first, _ in await world.periods("a") if first <= 2] == []


@pytest.mark.slow
@simulated
async def test_restore_that_only_undoes_a_change_of_users_is_a_gap(new_cluster, clusters, tmp_path):
    world, restored = BackupWorld([new_cluster(1), *clusters[1:]]), new_cluster(1)
    for cluster in (world.source, restored):
        cluster.call(b"", rpc.PutRequest(key=b"k"))
        cluster.call(b"", rpc.AuthRoleAddRequest(name="app"))
    follow = await following(world)
    world.call("", rpc.AuthRoleDeleteRequest(role="app"))
    await asyncio.sleep(2)
    world.endpoints["0"] = restored
    await asyncio.sleep(5)
    await follow.stop()
    await world.export("", Target(), tmp_path)
    with opened(tmp_path / "export.db") as file:
        assert [role.name for role in file.users.roles] == [b"app"] and follow.follower.gaps == 1


@pytest.mark.slow
@simulated
async def test_export_has_nothing_newer_than_its_moment_and_names_what_is_older(clusters, tmp_path, monkeypatch):
    world = BackupWorld(clusters, "ab")
    follow = await following(world)
    revision = world.write("a")
    fail_snapshots(monkeypatch)
    world.restore("b")  # it stays at its last moment before the gap
    await asyncio.sleep(5)
    role_ms = now_ms()
    world.call("a", rpc.AuthRoleAddRequest(name="later"))
    await asyncio.sleep(3)
    await follow.stop()
    assert (await world.export("a", Target(revision=revision), tmp_path)).committed_ms > role_ms
    with opened(tmp_path / "export.db") as file:
        assert [role.name for role in file.users.roles] == [b"later"]
    warnings = []
    async with replay_cluster(await world.backup(), Target(), tmp_path, warnings.append) as moments:
        at_ms = moment_ms(moments, Target())
        older = older_data(moments, True, at_ms)
    (warning,) = warnings
    assert isinstance(warning, Omission) and 'keyspace "b" lacks its writes since a gap' in warning
    assert [one.subject for one in older] == ["v2 keys and v2 users, if any", 'keyspace "b"']
    assert role_ms < at_ms <= now_ms() and all(one.as_of_ms < role_ms - 4000 for one in older)


@pytest.mark.slow
@simulated
async def test_v2_keys_are_dated_before_the_download_of_their_base(clusters, tmp_path, monkeypatch):
    snapshot, taken_ms = KeyspaceWire.snapshot, []

    @asynccontextmanager
    async def slow_snapshot(self):
        async with snapshot(self) as file:
            taken_ms.append(now_ms())
            await asyncio.sleep(20)
            yield file

    monkeypatch.setattr(KeyspaceWire, "snapshot", slow_snapshot)
    world = BackupWorld(clusters)
    follow = Follow(world)
    await asyncio.sleep(25)
    await follow.stop()
    async with replay_cluster(await world.backup(), Target(), tmp_path, pytest.fail) as moments:
        (older,) = older_data(moments, True, moment_ms(moments, Target()))
    assert taken_ms[0] - 1000 < older.as_of_ms <= taken_ms[0]


@pytest.mark.slow
@simulated
async def test_follower_that_cannot_log_in_is_not_ready_counts_that_and_recovers(clusters, monkeypatch):
    def reject(*_call):
        raise ReplicationError(errors.AUTH_FAILED.message, errors.AUTH_FAILED)

    world = BackupWorld(clusters, "a")
    follow = Follow(world)
    assert "cannot read the source" in follow.follower.problem
    await asyncio.sleep(2)
    assert (follow.follower.problem, follow.follower.rejected_logins) == ("", 0)
    with monkeypatch.context() as patch:
        patch.setattr(world, "deliver", reject)
        await asyncio.sleep(60)
        assert "authentication failed" in follow.follower.problem and follow.follower.rejected_logins
    revision = world.write("a")
    await asyncio.sleep(5)
    assert not follow.follower.problem and await world.periods("a") == [(2, revision)]
    await follow.stop()


@simulated
async def test_proxy_among_the_endpoints_is_rejected(clusters):
    world = BackupWorld(clusters, "a")
    world.proxied.add(world.target)
    follow = await following(world, endpoints="01")
    with pytest.raises(BackupError, match="1 is a proxy"):
        follow.task.result()
    assert not world.bucket.objects


@pytest.mark.slow
@simulated
async def test_keyspace_of_the_second_cluster_is_followed_once_its_name_is_free(clusters):
    world = BackupWorld(clusters, "a")
    follow = await following(world, endpoints="01")
    world.create("a", world.target)
    await asyncio.sleep(1)
    world.change("a", "DELETE")
    await asyncio.sleep(6)
    await follow.stop()
    assert [(one.cluster_ids, one.is_removed) for one in (await world.backup()).timelines("a")] == [
        ([world.source.id], True),
        ([world.target.id], False),
    ]


@simulated
async def test_retired_keyspaces_are_reported(new_cluster, clusters, tmp_path):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "a")
    follow = await following(world)
    world.source.call(b"", ChangeRequest(action="LINK", new_id=7, lineage=8))
    propose(world.source, Op.RETIRE_ALL, b"")
    await asyncio.sleep(5)
    await follow.stop()
    assert any("the default keyspace has no active copy" in line for line in follow.log)
    names, (warning,) = await world.export_cluster(Target(), tmp_path)
    assert not names and 'keyspace "a" is missing, since it was not active' in warning


@pytest.mark.slow
@simulated
async def test_verify_ignores_objects_that_are_pruned_meanwhile(clusters):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=4000)
    await load(world, ["a"], 4, per_second=3)
    backup = await world.backup()
    await load(world, ["a"], 5, per_second=3)
    await follow.stop()
    assert (await world.backup()).index.bases[0].number > backup.index.bases[0].number
    assert [one.problems for one in await verify(backup, backup.names, None)] == [[], []]
