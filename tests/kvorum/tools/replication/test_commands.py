"""Following, takeovers and bad input, on simulated clusters. All sleeps take simulated time."""

import asyncio

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.subcommands.copying.replica import _can_abort_normally
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry
from kvorum.tools.source import etcd
from kvorum.tools.source.interfaces import Diverged, ReplicationError
from tests.kvorum.tools.replication.harness import before_freeze, quiet_world, simulated, write_calls
from tests.kvorum.tools.replication.world import Etcd, Kvorum, Process, World

both_sources = pytest.mark.parametrize("kind", [Kvorum, Etcd])


def diverge_history(world, compacted=-1):
    world.source.history.pop()
    world.source.put(b"other")
    world.source.compacted = compacted


def compact_past_replica(world):
    world.source.put(keys=2)
    world.source.compacted = world.source.revision


BAD_INPUT = [
    ("HashKV at revision 3", diverge_history),
    ("revisions 3 to 3 differ", lambda world: diverge_history(world, 2)),
    ("not seeded from this source", lambda world: diverge_history(world, 3)),
    ("past the replica", compact_past_replica),
    ("revision 2 is below the replica's 3", lambda world: world.source.history.pop()),
    ("active, not a replica", lambda world: world.replica.entry.Clear()),
    ("quota of 1 bytes", lambda world: setattr(world.replica, "quota_bytes", 1)),
    ("the same cluster", lambda world: setattr(world, "source", world.replica)),
    ("must be the active cluster", lambda world: setattr(world, "source", world.replicas[1])),
    ("connection refused", lambda world: setattr(world.source, "running", False)),
]
BAD_KVORUM = [
    ("another lineage", lambda world: setattr(world.replica.entry, "lineage", 5)),
    ("replaced at epoch 2", lambda world: setattr(world.replica.entry, "epoch", 2)),
]
BAD_ETCD = [
    ("CORRUPT alarm", lambda world: world.source.alarms.add(1)),
    ("member lost is unreachable", lambda world: world.source.members.append(rpc.Member(ID=2, name="lost"))),
    ("NOSPACE alarm: resolve", lambda world: setattr(world.source, "no_space", True)),
    ("has 1000 bytes of its quota free", lambda world: setattr(world.source, "size_bytes", (2 << 30) - 1000)),
    ("is a proxy", lambda world: world.source.members[0].ClearField("ID")),
]


@pytest.mark.parametrize(
    ("kind", "text", "prepare"),
    [(Kvorum, *case) for case in BAD_INPUT + BAD_KVORUM] + [(Etcd, *case) for case in BAD_INPUT + BAD_ETCD],
)
@simulated
async def test_failed_precheck_of_follow_or_cutover_writes_to_neither_cluster(kind, text, prepare):
    world = quiet_world(kind)
    prepare(world)
    process = Process(world)
    commands = [process.cutover, process.make_cutover().dry_run]
    if text not in dict(BAD_ETCD):
        commands.append(process.follow)
    for command in commands:
        with pytest.raises(ReplicationError, match=text):
            await command()
    assert not write_calls(process)


@both_sources
@simulated
async def test_second_replicator_takes_over_only_after_the_first_has_died(kind):
    world = World(kind)
    first, second = Process(world), Process(world)
    first.follow()
    await asyncio.sleep(1)
    with pytest.raises(ReplicationError, match="another replicator is running: follow on host"):
        await second.follow()
    await second.make_cutover().dry_run()
    assert not write_calls(second)
    first.crash()
    second.follow()
    await asyncio.sleep(4)
    world.has_client_load = False
    await asyncio.sleep(11)
    assert (world.replica.history, world.replica.auth_revision) == (world.source.history, world.source.auth_revision)


@pytest.mark.slow
@simulated
async def test_replicator_resumes_after_aborted_cutover_and_exits_after_promotion():
    world = quiet_world(Etcd)
    follower, careless = Process(world).follow(), Process(world)
    await asyncio.sleep(1)
    careless.stop_source = lambda _: asyncio.sleep(0)
    with pytest.raises(ReplicationError, match="still accepts connections at member"):
        await careless.cutover()
    assert not world.source.writable and not world.replica.active
    await Process(world).abort()
    world.source.put()
    await asyncio.sleep(5)
    assert world.replica.history == world.source.history
    await Process(world).cutover()
    await follower
    with pytest.raises(ReplicationError, match="cannot abort"):
        await Process(world).abort()


@pytest.mark.slow
@both_sources
@simulated
async def test_replica_lag_grows_during_source_outage_and_backlog_is_copied_afterwards(kind):
    world = quiet_world(kind)
    Process(world).follow()
    await asyncio.sleep(1)
    world.source.running = False
    await asyncio.sleep(10)
    progress = world.replica.entry.progress
    assert progress.reported_ms - progress.caught_up_ms > 9000
    for _ in range(3500):
        world.source.put()
    world.source.running = True
    await asyncio.sleep(15)
    assert world.replica.history == world.source.history
    assert progress.reported_ms - progress.caught_up_ms < 500 and progress.verified_revision == 3503


@both_sources
@simulated
async def test_event_missed_at_compact_revision_stops_replication_as_diverged(kind):
    world = quiet_world(kind)
    follower = Process(world).follow()
    await asyncio.sleep(1)
    compact_past_replica(world)
    with pytest.raises(Diverged, match="HashKV at revision 4"):
        await follower
    assert "HashKV at revision 4" in world.replica.entry.progress.error


@simulated
async def test_event_missed_just_before_the_freeze_aborts_the_cutover():
    world = quiet_world(Kvorum)
    before_freeze(world, lambda: compact_past_replica(world))
    with pytest.raises(Diverged):
        await Process(world).cutover()
    assert world.source.active and not world.replica.active


@simulated
async def test_final_copy_exceeding_freeze_timeout_aborts_the_cutover():
    world = quiet_world(Kvorum)
    before_freeze(world, lambda: world.source.put(b"x" * 200_000))
    with pytest.raises(ReplicationError, match="--freeze-timeout"):
        await Process(world).cutover()
    assert world.source.active and world.replica.entry.attempt.phase == Attempt.ABORTED


@simulated
async def test_disarming_etcd_freeze_alarm_before_it_is_stopped_aborts_the_cutover():
    world = quiet_world(Etcd)
    process = Process(world)
    process.stop_source = lambda _: asyncio.sleep(60)
    process.cutover()
    await asyncio.sleep(2)
    world.source.alarms.clear()
    with pytest.raises(ReplicationError, match="has changed since the final copy"):
        await process.task
    assert world.replica.entry.attempt.phase == Attempt.ABORTED


@both_sources
@simulated
async def test_replica_is_not_promoted_after_source_was_forcibly_unfrozen(kind):
    world = quiet_world(kind)
    process = Process(world)
    process.cutover()
    while world.replica.entry.attempt.phase != Attempt.SEALED:
        await asyncio.sleep(0.001)
    process.crash()
    source = await etcd.open_source(Process(world).source)
    (attempt,) = await source.freezing_attempts()
    await source.thaw(attempt)
    with pytest.raises(ReplicationError, match="was thawed"):
        await Process(world).cutover()
    assert world.source.writable and world.replica.entry.state == CatalogEntry.REPLICA
    assert world.replica.entry.attempt.phase == Attempt.ABORTED


@simulated
async def test_cutover_aborts_if_etcd_stops_right_after_a_change_was_detected(monkeypatch):
    world = quiet_world(Etcd)
    process = Process(world)
    described, describe = asyncio.Event(), etcd.EtcdSource.describe

    async def observed(self):
        description = await describe(self)
        described.set()
        return description

    async def stop(_endpoints):
        world.source.alarms.clear()
        monkeypatch.setattr(etcd.EtcdSource, "describe", observed)
        await described.wait()
        world.source.running = False

    process.stop_source = stop
    with pytest.raises(ReplicationError, match="has changed since the final copy"):
        await process.cutover()
    assert world.replica.entry.attempt.phase == Attempt.ABORTED


@simulated
async def test_forced_unfreeze_of_source_is_rejected_after_forced_replica_promotion():
    world = quiet_world(Kvorum)
    world.replica.entry.state = CatalogEntry.ACTIVE
    with pytest.raises(CommandFailed, match="was promoted"):
        await _can_abort_normally(asyncio.sleep(0, Process(world).target), [5])


@both_sources
@simulated
async def test_unrelated_source_with_same_compact_revision_is_detected_as_diverged(kind):
    world = quiet_world(kind)
    world.replica.compacted = world.replica.revision
    diverge_history(world, compacted=world.replica.revision)
    world.source.put()
    process = Process(world)
    with pytest.raises(Diverged):
        await process.follow()
    assert not write_calls(process)


@simulated
async def test_forced_unfreeze_selects_only_freeze_alarms_not_real_corruption_alarms():
    world = quiet_world(Etcd)
    world.source.alarms = {0, 1, 77}
    assert await etcd.EtcdSource(Process(world).source).freezing_attempts() == [Attempt(id=77)]
