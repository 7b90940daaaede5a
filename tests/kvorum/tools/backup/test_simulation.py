"""`backup follow` on the simulated clock: faults at every step, times, gaps, fencing and retention."""

import asyncio
import random
from contextlib import suppress

import pytest

from kvorum.ctl.text.backup_reports import keyspace_fields
from kvorum.errors import Code, Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest, ListRequest, ReplicateRequest, Settings
from kvorum.tools.backup import bases, layout, manifests, writer
from kvorum.tools.backup.interfaces import BackupError, WrongBackup
from kvorum.tools.backup.reader import NotInBackup, Target
from kvorum.tools.backup.verify import verify
from kvorum.tools.source.interfaces import ReplicationError
from tests.kvorum.tools.backup.snapshots import live_keys, opened
from tests.kvorum.tools.backup.world import Access, BackupWorld, Follow, following, load, now_ms
from tests.kvorum.tools.replication.harness import simulated
from tests.kvorum.tools.replication.standby_world import Operator
from tests.kvorum.tools.replication.world import simulate
from tests.seeds import rounds

pytestmark = pytest.mark.rounds

SETTLE_S = 3
STEPS = 46
STORE_STEPS = 236
"""A run makes about this many calls to the source, and to the store."""


async def run_with_fault(clusters, directory, seed, **faults):
    """A run takes several bases and prunes. Another process then resumes. Returns the first."""
    world, rng = BackupWorld(clusters, "a", seed), random.Random(seed)
    first = Follow(world, retention_ms=1600, **faults)
    await load(world, ["", "a"], 2.5, seed, per_second=8)
    await first.stop()
    second = Follow(world)
    await load(world, ["", "a"], 0.5, seed + 1, per_second=8)
    await asyncio.sleep(0.5)
    await second.stop()
    for name in ("", "a"):
        ((oldest, newest),) = await world.periods(name)
        assert newest == world.records[name].revision
        for revision in {oldest, rng.randint(oldest, newest), newest}:
            await world.assert_exports(name, Target(revision=revision), directory)
    await world.assert_verifies()
    world.compact_at("", world.write(""))  # or each run would have more history to copy
    return first


def steps(count=STEPS):
    """All in `make test-full`."""
    return sorted(random.Random(1).sample(range(count), rounds(count, in_make_test=1)))


@pytest.mark.slow
@pytest.mark.parametrize("fault", Access.FAULTS)
def test_backup_is_complete_after_a_store_fault_at_any_step(clusters, tmp_path, fault):
    for step in steps(STORE_STEPS):
        first = simulate(run_with_fault(clusters, tmp_path, step, store_faults={step: fault}))
        assert first.crashed or STORE_STEPS / 2 < first.store.calls < 2 * STORE_STEPS


@pytest.mark.slow
def test_backup_is_complete_after_a_lost_response_of_the_source_at_any_step(clusters, tmp_path):
    for step in steps():
        first = simulate(run_with_fault(clusters, tmp_path, step, faults={step: "lost response"}))
        assert STEPS / 2 < len(first.calls) < 2 * STEPS


@pytest.mark.slow
@simulated
async def test_follower_sends_only_reads_and_idle_keyspaces_cost_no_calls(clusters):
    world = BackupWorld(clusters, [f"k{number}" for number in range(8)])
    follow = await following(world, 30)
    before, objects = len(follow.calls), world.bucket.names(layout.CHANGES)
    await asyncio.sleep(20)
    assert not [scope for scope, _, _ in follow.calls[before:] if scope.id]
    assert world.bucket.names(layout.CHANGES) == objects
    assert not [call for call in follow.calls if isinstance(call[2], ChangeRequest | CreateRequest | ReplicateRequest)]
    assert len((await world.backup()).index.bases) == 1
    assert now_ms() - follow.follower.writer.restorable_ms < 3000
    await follow.stop()


@pytest.mark.slow
@simulated
async def test_time_selects_no_later_write_and_states_what_may_be_missing(clusters, tmp_path):
    world, rng, written = BackupWorld(clusters, "a"), random.Random(1), {2: 0}
    follow = await following(world)
    started_ms = now_ms()
    for number in range(60):
        if number == 30:
            follow.crash()
        elif number == 40:
            follow = Follow(world)
        await asyncio.sleep(rng.choice((0.001, 0.03, 0.3, 1.5)))
        written[world.write("a", value=b"%d" % number)] = now_ms()
    await asyncio.sleep(SETTLE_S)
    await follow.stop()
    for time_ms in [ms + offset for ms in written.values() if ms > started_ms for offset in (0, rng.randint(1, 700))]:
        moment = await world.assert_exports("a", Target(time_ms=time_ms), tmp_path)
        assert written[moment.revision] < moment.committed_ms < time_ms
        assert written.get(moment.revision + 1, moment.current_ms) >= moment.current_ms
        assert ("uncertainty 0 s" in moment.explanation) == (moment.current_ms >= time_ms)
        if not written[31] <= time_ms <= written[43] + 2000:  # the backup was running
            assert time_ms - moment.current_ms < 500
            assert written.get(moment.revision + 1, time_ms) > time_ms - 100
    for revision in range(33, 43):
        await world.assert_exports("a", Target(revision=revision), tmp_path)
    for target in (Target(time_ms=started_ms - 5000), Target(time_ms=now_ms() + 1), Target(revision=63)):
        with pytest.raises(NotInBackup, match='outside the backup of keyspace "a", which has revisions 2 to 62'):
            await world.export("a", target, tmp_path)


@pytest.mark.slow
@simulated
async def test_export_has_the_leases_users_and_settings_of_its_time(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    for lease in (1, 2, 3):
        world.call("a", rpc.LeaseGrantRequest(ID=lease, TTL=lease * 1000))
    world.write("a", b"leased", lease=1)
    revision = world.write("a", b"brief", lease=3)
    world.call("a", rpc.LeaseRevokeRequest(ID=3))  # before the backup can read its TTL
    world.call("a", rpc.AuthRoleAddRequest(name="kept"))
    world.change("a", "UPDATE", settings=Settings(quota_bytes=5 << 20))
    await asyncio.sleep(12)
    before_ms = now_ms()
    world.call("a", rpc.AuthRoleDeleteRequest(role="kept"))
    world.change("a", "UPDATE", settings=Settings(quota_bytes=6 << 20))
    for lease in (1, 2):
        world.call("a", rpc.LeaseRevokeRequest(ID=lease))
    await asyncio.sleep(12)
    await follow.stop()

    async def exported(target):
        await world.export_cluster(target, tmp_path)
        with opened(tmp_path / "all.db", "a") as file:
            leases = {lease.ID: lease.TTL for lease in file.leases}
            return leases, [role.name for role in file.users.roles], file.entry.settings.quota_bytes >> 20

    assert await exported(Target(time_ms=before_ms)) == ({1: 1000, 2: 2000}, [b"kept"], 5)
    assert await exported(Target()) == ({}, [], 6)
    assert (await world.export("a", Target(revision=revision), tmp_path)).leases() == {1: 1000, 3: 60}


@pytest.mark.slow
@simulated
async def test_source_history_buffers_an_outage_of_the_store_in_bounded_memory(clusters, tmp_path, monkeypatch):
    monkeypatch.setattr(writer, "BUFFER_BYTES", 20_000)
    world = BackupWorld(clusters, "ab")
    follow = await following(world)
    world.bucket.is_down = True
    for number in range(100):
        world.write("ab"[number % 2], b"%d" % (number % 3), bytes(3000))
        await asyncio.sleep(0.2)
    timelines = follow.follower.writer.index.timelines
    assert sum(timeline.head.revision for timeline in timelines if timeline.name) < 20
    assert now_ms() - follow.follower.writer.restorable_ms > 20_000
    world.bucket.is_down = False
    await asyncio.sleep(10)
    assert [await world.periods(name) for name in "ab"] == [[(2, 52)]] * 2
    await world.assert_exports("a", Target(revision=40), tmp_path)
    assert [line for line in follow.log if "store responds" in line or "refused" in line] == [
        "Retrying: connection refused",
        "The store responds again",
    ]
    await follow.stop()


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@simulated
async def test_backup_follows_created_restored_moved_deleted_and_recreated_keyspaces(clusters, tmp_path, is_running):
    world = BackupWorld(clusters, "abcdefg")
    follow = await following(world, SETTLE_S, endpoints="01")
    before_ms = now_ms() - 2500
    if not is_running:
        await follow.stop()
    world.restore("b")
    for name in "cd":
        world.change(name, "DELETE")
    world.create("d")
    world.create("h")
    await Operator(world)._mover("e", follow.host).run(keep_source=False)
    await Operator(world, target=world.third)._mover("f", follow.host).run(keep_source=False)
    for name in "aegg":
        world.put(name)
    world.compact("g")  # past a stopped backup
    if not is_running:
        follow = Follow(world, "01")
    await asyncio.sleep(3 * SETTLE_S)
    await follow.stop()

    backup = await world.backup()
    listed = {name: keyspace_fields(backup, name) for name in backup.names}
    assert {name for name, fields in listed.items() if fields["gaps"]} == set("bdg")
    assert {name for name, fields in listed.items() if fields["removed"]} == set("cf")
    assert [await world.periods(name) for name in "aeh"] == [[(2, 3)], [(2, 3)], [(2, 2)]]
    assert now_ms() - follow.follower.writer.restorable_ms < 1000
    await world.assert_exports("e", Target(revision=3), tmp_path)
    await world.assert_verifies()
    for target, names in ((Target(time_ms=before_ms), "abcdefg"), (Target(), "abdegh")):
        assert await world.export_cluster(target, tmp_path) == (list(names), [])
    await world.export("c", Target(), tmp_path)  # a deleted keyspace can be restored
    with opened(tmp_path / "export.db") as file:
        assert [kv.key for kv in live_keys(file)] == [b"000000"]
    gap_ms = backup.timelines("g")[1].first_ms
    with pytest.raises(NotInBackup, match=r'outside the backup of keyspace "[bdg]"'):
        await world.export_cluster(Target(time_ms=gap_ms), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("writes", "cluster_id"), [(1, 1), (2, 1), (3, 1), (2, 9)])
@simulated
async def test_source_restored_without_a_revision_bump_gets_a_new_base(
    new_cluster, clusters, tmp_path, writes, cluster_id
):
    world, restored = BackupWorld([new_cluster(1), *clusters[1:]]), new_cluster(cluster_id)
    follow = await following(world)
    for value in (b"in the snapshot", b"lost", b"lost"):
        world.write("", value=value)
    await asyncio.sleep(SETTLE_S)
    before_ms, lost = now_ms() - 2500, world.records.pop("")
    world.endpoints["0"] = restored
    for value in [b"in the snapshot", *[b"new"] * writes]:
        world.write("", value=value)
    await asyncio.sleep(2 * SETTLE_S)
    world.write("", value=b"last")
    await asyncio.sleep(1)
    await follow.stop()
    assert await world.periods("") == [(1, 4), (2 + writes, 3 + writes)]
    assert follow.follower.gaps == 1 and any("Gap in the default keyspace after revision 4" in x for x in follow.log)
    await world.assert_exports("", Target(), tmp_path)
    await world.export("", Target(time_ms=before_ms), tmp_path)
    lost.assert_matches(tmp_path / "export.db", 4)
    if writes == 2:
        assert "an earlier history" in (await world.assert_exports("", Target(revision=4), tmp_path)).explanation


@pytest.mark.parametrize("writes", [0, 1, 5])
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@simulated
async def test_cluster_that_has_lost_its_data_cannot_replace_the_backup(new_cluster, clusters, writes, is_running):
    world = BackupWorld([new_cluster(1), *clusters[1:]], "a")
    follow = await following(world)
    for value in (b"1", b"2"):
        world.write("", value=value)
    await asyncio.sleep(1)
    world.down.add(world.source)
    await asyncio.sleep(1)
    if not is_running:
        await follow.stop()
    world.endpoints["0"] = new_cluster(1)
    for _ in range(writes):
        world.write("", value=b"new")
    follow = follow if is_running else Follow(world)
    await asyncio.sleep(2 * SETTLE_S)
    with pytest.raises(WrongBackup, match="the same ID but other data"):
        follow.task.result()
    timelines = (await world.backup()).index.timelines
    assert sorted((one.name, one.head.revision, one.ended_ms) for one in timelines) == [("", 3, 0), ("a", 2, 0)]


@pytest.mark.slow
@simulated
async def test_another_cluster_is_rejected_without_a_change_to_the_backup(clusters):
    world = BackupWorld(clusters, "abc")
    world.write("", value=b"only here")
    world.third.call(b"", rpc.PutRequest(key=b"k", value=b"other"))
    follow = await following(world)
    await Operator(world, target=world.third)._mover("a", follow.host).run(keep_source=False)
    stranger = await following(world, endpoints="2")
    with pytest.raises(WrongBackup, match="the backup is of another cluster than the one at 2"):
        stranger.task.result()
    await follow.stop()
    assert len((await world.backup()).index.runs) == 1


@pytest.mark.slow
@simulated
async def test_new_writer_fences_the_old_one_at_any_time(clusters, tmp_path):
    world, rng = BackupWorld(clusters, "a"), random.Random(2)
    writing = asyncio.create_task(load(world, ["a"], 30, per_second=5))
    old = await following(world)
    for _ in range(8):
        new = await following(world, SETTLE_S + rng.random())
        with pytest.raises(WrongBackup, match="taken over"):
            old.task.result()
        old = new
    await writing
    await asyncio.sleep(1)
    await old.stop()
    assert [newest for _, newest in await world.periods("a")] == [world.records["a"].revision]
    await world.assert_exports("a", Target(), tmp_path)
    await world.assert_verifies()


@pytest.mark.full
@simulated
async def test_writer_that_was_cut_off_cannot_commit_or_prune_after_a_takeover(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    zombie = await following(world, retention_ms=4000)
    zombie.store.has_crashed = True  # only its calls fail
    for _ in range(2):  # the second successor deletes the first one's manifests
        successor = await following(world, 1, retention_ms=4000)
        await load(world, ["a"], 10, per_second=3)
        await successor.stop()
    zombie.store.has_crashed = False
    await asyncio.sleep(10)
    with pytest.raises(WrongBackup, match="taken over"):
        zombie.task.result()
    await world.assert_exports("a", Target(revision=world.records["a"].revision), tmp_path)
    await world.assert_verifies()


@pytest.mark.slow
@simulated
async def test_writer_stops_when_its_location_is_emptied(clusters):
    world = BackupWorld(clusters)
    follow = await following(world)
    world.bucket.objects.clear()
    await asyncio.sleep(10)
    with pytest.raises(BackupError, match="manifests/000000000001 has disappeared"):
        follow.task.result()


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_locked", [pytest.param(False, marks=pytest.mark.full), True], ids=["unlocked", "object lock"]
)
@simulated
async def test_pruning_keeps_every_retained_moment_and_nothing_older(clusters, tmp_path, is_locked):
    world, retention_ms = BackupWorld(clusters, ["busy", "idle", "deleted"]), 10_000
    world.bucket.is_locked = is_locked
    follow = await following(world, retention_ms=retention_ms)
    world.change("deleted", "DELETE")
    await load(world, ["busy"], 10, per_second=3)
    for round_number in range(12):
        await load(world, ["busy"], 2.3, round_number, per_second=3)
        for name in ("busy", "idle"):
            await world.assert_exports(name, Target(time_ms=now_ms() - retention_ms), tmp_path)
    assert any("may be locked" in line for line in follow.log) == is_locked
    world.bucket.is_locked = False
    await asyncio.sleep(8)
    await follow.stop()
    backup = await world.backup()
    assert backup.names == ["", "busy", "idle"]
    assert now_ms() - backup.timelines("idle")[0].first_ms < 2 * retention_ms
    assert len({name.split("/")[1] for name in world.bucket.names(layout.BASES)}) <= 5
    assert len(world.bucket.names(layout.CHANGES)) < 30
    assert len(world.bucket.names(layout.MANIFESTS)) < 25 + manifests.FLOOR_STEP
    await world.assert_verifies()


@pytest.mark.slow
@simulated
async def test_backup_that_was_stopped_for_longer_than_its_retention_keeps_its_last_moments(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world, retention_ms=10_000)
    revision = world.write("a")
    await asyncio.sleep(1)
    await follow.stop()
    await asyncio.sleep(60)
    world.change("a", "DELETE")
    follow = await following(world, 8, retention_ms=10_000)
    await follow.stop()
    await world.assert_exports("a", Target(revision=revision), tmp_path)


@pytest.mark.slow
@simulated
async def test_new_base_is_due_when_changes_outweigh_the_last(clusters, monkeypatch):
    monkeypatch.setattr(bases, "MIN_CHANGES_BYTES", 10 * bases.OBJECT_COST_BYTES)
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    await load(world, ["a"], 20, per_second=5)
    await follow.stop()
    assert 3 <= len((await world.backup()).index.bases) <= 6
    assert all(verdict.bases >= 3 for verdict in await world.assert_verifies())


@pytest.mark.slow
@simulated
async def test_each_missing_or_altered_object_is_named_and_never_yields_a_wrong_export(clusters, tmp_path):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    for number in range(4):
        world.write("a", b"%d" % number)
        await asyncio.sleep(0.5)
    await follow.stop()
    intact, stranger = dict(world.bucket.objects), BackupWorld(clusters, "a", seed=5)
    await (await following(stranger)).stop()
    backup = await world.backup()
    newest = await layout.load_newest(backup.objects)
    used = [newest.manifest.index, *world.bucket.names(layout.BASES), *world.bucket.names(layout.CHANGES)]
    for name in used:
        data = intact[name]
        for damaged in (
            None,
            data[:-1],
            data[:-9] + bytes([data[-9] ^ 1]) + data[-8:],
            stranger.bucket.objects.get(name),
        ):
            world.bucket.objects = {**intact, name: damaged}
            if damaged is None:
                del world.bucket.objects[name]
            with pytest.raises(BackupError, match=name):
                backup = await world.backup()
                raise BackupError(str([one.problems for one in await verify(backup, backup.names, None)]))
            with suppress(BackupError):
                await world.assert_exports("a", Target(), tmp_path)
    assert not list(tmp_path.glob("*.part"))


@pytest.mark.slow
@simulated
async def test_verify_reports_an_event_that_differs_from_the_source(clusters):
    world = BackupWorld(clusters, "a")
    follow = await following(world)
    world.write("a", value=b"original")
    await asyncio.sleep(10)
    await follow.stop()
    (verdict,) = [one for one in await world.assert_verifies() if one.timeline.name]
    assert verdict.verified_revision == 3
    backup = await world.backup()
    for name in world.bucket.names(layout.CHANGES):
        data = await backup.objects.read(name)
        del world.bucket.objects[name]
        await backup.objects.write(name, data.replace(b"original", b"replaced"))
    (verdict,) = await verify(backup, ["a"], None)
    assert len(verdict.problems) == 1 and "HashKV at revision 3" in verdict.problems[0]


@pytest.mark.slow
@simulated
async def test_release_without_named_keyspaces_is_backed_up(clusters, tmp_path, monkeypatch):
    world, deliver = BackupWorld(clusters), BackupWorld.deliver
    rejected = []

    def without_catalog(self, scope, name, request):
        if isinstance(request, ListRequest):
            rejected.append(name)
            raise ReplicationError("unknown method", Status(Code.UNIMPLEMENTED, "unknown method"))
        return deliver(self, scope, name, request)

    monkeypatch.setattr(BackupWorld, "deliver", without_catalog)
    follow = await following(world)
    revision = world.write("")
    await asyncio.sleep(1)
    await follow.stop()
    assert rejected and (await world.assert_exports("", Target(), tmp_path)).revision == revision
