"""One standby for all keyspaces: following, the rules for deletion, and each command with a fault at every step."""

import asyncio
from contextlib import ExitStack

import pytest

from kvorum.node.apply.keyspaces.metrics import KeyspaceMetrics
from kvorum.node.apply.machine import named
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest, Description, ListRequest, Progress, Settings
from kvorum.tools.replication import pipeline
from kvorum.tools.replication.standby import keyspace
from kvorum.tools.replication.standby.plan import LOST, SourceCluster, plan_keyspace
from kvorum.tools.source.interfaces import ReplicationError, TransientError, WrongRole
from tests.kvorum.tools.replication.fleet import READS, Cluster, KeyspaceWire, now
from tests.kvorum.tools.replication.harness import ROUNDS, simulated
from tests.kvorum.tools.replication.standby_world import SETTINGS, Operator, StandbyWorld, address_of
from tests.kvorum.tools.replication.world import simulate, wait_finished

SETTLE_S = 3
RESTART_S = 7
"""A new replicator first waits for the previous one's heartbeat."""


async def following(world, wait_s=SETTLE_S, **options):
    operator = Operator(world)
    operator.follow(**options)
    await asyncio.sleep(wait_s)
    return operator


def changes(operator):
    return [request for _, _, request in operator.calls if type(request) not in READS]


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [True, False], ids=["running", "stopped"])
@simulated
async def test_standby_follows_created_restored_moved_deleted_and_recreated_keyspaces(
    clusters, monkeypatch, is_running
):
    monkeypatch.setattr(named, "PAGE_ENTRIES", 4)
    world = StandbyWorld(clusters, "abcdef")
    world.compact("b")  # so it needs a snapshot
    operator = await following(world)
    world.assert_replicated("abcdef")
    if not is_running:
        await operator.stop()
    world.change("a", "UPDATE", settings=Settings(quota_bytes=5 << 20))
    world.call("a", rpc.AuthRoleAddRequest(name="role"))
    world.restore("b")
    for name in "cd":
        world.change(name, "DELETE")
    for name in "dg":
        world.create(name)
    await Operator(world, target=world.third)._mover("e", operator.host).run(keep_source=False)
    for name in "abff":
        world.put(name)
    world.compact("f")  # past a stopped replica
    if not is_running:
        operator = await following(world, RESTART_S)
    await asyncio.sleep(2 * SETTLE_S)
    world.assert_replicated("abdfg")
    assert [len(world.target.entries(name, tombstones=True)) for name in "ce"] == [0, 1], "only a move leaves one"
    (replica,) = world.target.entries("a")
    assert world.target.describe(address_of(replica)).users.revision == 2
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_idle_keyspaces_get_no_calls_of_their_own_and_are_reported_as_caught_up(clusters):
    world = StandbyWorld(clusters, [f"k{number}" for number in range(12)])
    operator = await following(world, 2 * SETTLE_S)
    operator.calls.clear()
    await asyncio.sleep(4)
    addressed = [name for scope, name, _ in operator.calls if scope.id]
    assert set(addressed) == {"Replicate"} and len(addressed) <= 9, "only the shared report"
    assert all(request.changed_since for _, name, request in operator.calls if name == "List")
    assert max(map(world.lag_s, world.acknowledged)) < 1.5
    metrics = KeyspaceMetrics(world.target.machine.keyspaces.named).snapshot(0)
    assert now() - metrics["kvorum_keyspaces_caught_up_timestamp_seconds"] < 1.5
    world.down.add(world.source)
    await asyncio.sleep(5)
    assert min(map(world.lag_s, world.acknowledged)) > 4.9
    assert now() - operator.follower.summary.caught_up_ms / 1000 > 4.9
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_standby_of_members_without_partial_lists_reads_whole_catalogs(clusters, monkeypatch):
    def list_as_before(self, body, free_bytes, list_page=named.Keyspaces.list_page):
        request = ListRequest.FromString(body)
        request.ClearField("changed_since")
        return list_page(self, request.SerializeToString(), free_bytes) + b"\x50\0\x60\0"  # no index or total

    monkeypatch.setattr(named.Keyspaces, "list_page", list_as_before)
    world = StandbyWorld(clusters)
    operator = await following(world)
    world.change("a", "DELETE")
    world.put("b")
    await asyncio.sleep(SETTLE_S)
    world.assert_replicated("bc")
    await operator.stop()


@pytest.mark.slow
@pytest.mark.parametrize("side", ["source", "target"])
@simulated
async def test_failing_keyspace_is_never_reported_as_caught_up_and_stops_no_other(clusters, monkeypatch, side):
    world = StandbyWorld(clusters)
    operator = await following(world)
    if side == "target":
        world.down.add(world.target.entries("a")[0].id)
    else:  # its watch hangs
        events, origin = world.source.events, address_of(world.source.entries("a")[0])
        monkeypatch.setattr(world.source, "events", lambda at, start: events(at, start + 99 * (at == origin)))
    world.put("a")
    for elapsed_s in range(1, 6):
        world.put("b")
        await asyncio.sleep(1)
        assert world.lag_s("a") >= elapsed_s - 0.01
        assert world.revisions(world.target, "b") == world.acknowledged["b"]
    assert side == "target" or world.lag_s("b") < 2, "a replica that can be written to leaves the shared report"
    world.down.clear()
    monkeypatch.undo()
    await asyncio.sleep(keyspace.BACKOFF_MAX_S)
    world.assert_replicated("abc")
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_write_that_the_polled_member_has_parked_counts_as_lag(clusters, monkeypatch):
    def deliver(scope, name, request, deliver=StandbyWorld.deliver):
        response = deliver(world, scope, name, request)
        for copy in getattr(response, "keyspaces", ()):
            if copy.entry.id == origin.id:
                copy.header.revision, copy.queued_writes = world.acknowledged["a"][0], 1
        return response

    world = StandbyWorld(clusters)
    operator = await following(world)
    events, (origin,) = world.source.events, world.source.entries("a")
    with monkeypatch.context() as patch:
        patch.setattr(world.source, "events", lambda at, start: events(at, start + 99 * (at == address_of(origin))))
        world.deliver = deliver
        world.put("a")  # another member has acknowledged it
        await asyncio.sleep(5)
        assert world.lag_s("a") > 4.9 and world.lag_s("b") < 2
    await asyncio.sleep(SETTLE_S)
    world.assert_replicated("abc")  # although its queue is never empty
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_restarted_replicator_reports_the_stored_lag_of_a_replica_that_it_cannot_follow(clusters):
    world = StandbyWorld(clusters)
    await (await following(world)).stop()
    world.put("a")
    world.down.add(world.target.entries("a")[0].id)
    await asyncio.sleep(100)
    operator = await following(world, RESTART_S)
    assert now() - operator.follower.summary.caught_up_ms / 1000 > 100
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_long_queue_of_the_default_keyspace_delays_no_named_one(clusters):
    def deliver(scope, name, request, deliver=StandbyWorld.deliver):
        if (scope.id, name) == (0, "Describe") and not request.immediate:
            raise TransientError("timed out")
        return deliver(world, scope, name, request)

    world = StandbyWorld(clusters)
    operator = await following(world)
    world.deliver = deliver
    world.create("d")
    await asyncio.sleep(SETTLE_S)
    world.assert_replicated("abcd")
    await operator.stop()


@simulated
async def test_large_seeds_are_bounded_and_delay_no_small_keyspace(clusters, monkeypatch):
    started = []

    def hanging_snapshot(self):
        started.append(self)
        return asyncio.Semaphore(0)

    monkeypatch.setattr(keyspace, "SMALL_BYTES", 2000)
    monkeypatch.setattr(KeyspaceWire, "snapshot", hanging_snapshot)
    world = StandbyWorld(clusters, "abcz")
    for name in "abc":
        world.put(name, bytes(5000))
    operator = await following(world)
    world.assert_replicated("z")
    assert len(started) == operator.follower.summary.activities["seeding"] == keyspace.LARGE_SEEDS
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_backlog_beyond_the_shared_limit_closes_watches_and_is_copied_later(clusters, monkeypatch):
    admitted = []

    def admit(self, one, admit=pipeline.SharedBacklog.admit):
        admit(self, one)
        admitted.append(len(self.pipelines))

    monkeypatch.setattr(pipeline, "BACKLOG_BYTES", 1)
    monkeypatch.setattr(pipeline, "BATCH_BYTES", 1000)
    monkeypatch.setattr(pipeline.SharedBacklog, "admit", admit)
    world = StandbyWorld(clusters)
    operator = await following(world)
    for name in "abc":
        world.put(name)
    await asyncio.sleep(0.05)  # the writers linger now
    for name in "abc":
        world.put(name, bytes(2000))
    await asyncio.sleep(2 * SETTLE_S)
    assert max(admitted) == 1 and operator.follower.summary.retries
    world.assert_replicated("abc")
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_replica_of_a_full_keyspace_follows_and_gets_its_quota_at_a_failover(clusters):
    world = StandbyWorld(clusters, "")
    world.create("a", settings=Settings(quota_bytes=1000))
    operator = await following(world)
    world.put("a", bytes(2000))
    await asyncio.sleep(SETTLE_S)
    assert world.revisions(world.target, "a") == world.acknowledged["a"]
    assert not world.target.entries("a")[0].settings.quota_bytes
    world.down.add(world.source)
    await Operator(world).promote()
    assert world.target.entries("a")[0].settings.quota_bytes == 1000
    await operator.task
    assert operator.log[-1] == "All replicas were promoted"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["follow", "cutover"])
@simulated
async def test_identities_swapped_between_two_polls_reach_the_replicas(clusters, command):
    def name(**common_names):
        for keyspace_name, common_name in common_names.items():
            world.change(keyspace_name, "UPDATE", settings=Settings(common_names=[common_name], watches=5))

    world = StandbyWorld(clusters, "ab")
    name(a="x", b="y")
    operator = await following(world)
    world.assert_replicated("ab")
    if command == "cutover":
        await operator.stop()
    name(a="y", b="x")
    if command == "cutover":
        await Operator(world).cutover()
    else:
        await asyncio.sleep(SETTLE_S)
        await operator.stop()
        assert any("Cannot copy all settings yet" in line for line in operator.log)
    assert [world.target.entries(one)[0].settings.common_names for one in "ab"] == [["y"], ["x"]]


@pytest.mark.slow
@simulated
async def test_identity_of_a_foreign_keyspace_is_left_out_and_retried_rarely(clusters):
    world = StandbyWorld(clusters, "")
    world.create("foreign", world.target, Settings(common_names=["x"]))
    world.create("a", settings=Settings(common_names=["x"], watches=5))
    operator = await following(world, 12)
    assert world.target.entries("a")[0].settings == Settings(watches=5) and world.lag_s("a") < 2
    assert [name for _, name, _ in operator.calls].count("Configure") < 10
    world.change("foreign", "DELETE", world.target)
    await asyncio.sleep(keyspace.BACKOFF_MAX_S + 1)
    world.assert_replicated("a")
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_source_restored_from_an_older_backup_deletes_no_replica_until_reseed(clusters):
    world = StandbyWorld(clusters)
    await (await following(world)).stop()
    before = {name: list(world.acknowledged[name]) for name in "abc"}, {entry.id for entry in world.target.entries()}
    for name in "bc":  # the backup predates them
        world.change(name, "DELETE")
    world.restore_cluster()
    world.change("a", "FORCE", epoch=10**12, bump_revision=1000)
    world.create("c")
    operator = await following(world, RESTART_S)
    replicas = world.target.entries()
    assert before == ({name: world.revisions(world.target, name) for name in "abc"}, {entry.id for entry in replicas})
    assert {entry.name for entry in replicas if entry.progress.error == LOST} == {"b", "c"}
    assert operator.follower.summary.activities["failed"] == 3
    await operator.stop()

    operator = await following(world, RESTART_S + SETTLE_S, reseed=True)
    world.change("b", "DELETE", world.target)  # it has no source, so only the operator deletes it
    await asyncio.sleep(1)
    world.assert_replicated("ac")
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_source_replaced_by_an_empty_cluster_with_its_id_deletes_no_replica(clusters, monkeypatch, tmp_path):
    world = StandbyWorld(clusters)
    operator = await following(world)
    with ExitStack() as stack:
        empty = Cluster(tmp_path, world.source.id)
        stack.callback(empty.shell.close)
        for name in ("call", "events"):
            monkeypatch.setattr(world.source, name, getattr(empty, name))
        with pytest.raises(WrongRole, match="another cluster now responds"):
            await operator.task
        operator = await following(world, RESTART_S)
        await operator.stop()
    assert [(entry.name, entry.progress.error) for entry in world.target.entries()].count(("a", LOST)) == 1
    assert all(world.revisions(world.target, name) == world.acknowledged[name] for name in "abc")


@pytest.mark.slow
@simulated
async def test_source_cut_over_to_another_cluster_keeps_replicas_which_are_not_promoted(clusters):
    world = StandbyWorld(clusters)
    operator = await following(world)
    await Operator(world, target=world.third).move(keep_source=True)
    await asyncio.sleep(SETTLE_S)
    await Operator(world).promote()
    assert world.states(world.target) == [(name, "replica") for name in "abc"]
    await operator.stop()
    world.source = world.third
    operator = await following(world, RESTART_S)
    world.assert_replicated("abc")
    assert not any(entry.progress.source_moved for entry in world.target.entries())
    await operator.stop()


@pytest.mark.slow
@simulated
async def test_foreign_keyspaces_at_the_target_are_left_alone(clusters):
    world = StandbyWorld(clusters, "")
    for name in "bx":
        world.create(name, world.third)
    world.source, source = world.third, world.source
    await (await following(world)).stop()  # replicas of another source
    world.source = source
    world.create("a", world.target)
    foreign = [entry.SerializeToString() for entry in world.target.entries()]
    for name in "abc":
        world.create(name)
    operator = await following(world, RESTART_S, reseed=True)
    assert [entry.SerializeToString() for entry in world.target.entries() if entry.name != "c"] == foreign
    assert "a: Not followed: the target serves an unrelated keyspace of this name" in operator.log
    assert "b: Not followed: the target has an unrelated replica of this name" in operator.log

    cutover = Operator(world)
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await cutover.cutover()
    assert not changes(cutover) and "without a replica at the target: a, b." in cutover.log[0]
    await cutover.cutover(consent=True)
    assert cutover.outcomes == {"a": "left behind", "b": "left behind", "c": "promoted", "(default)": "left behind"}
    await operator.stop()


@pytest.mark.parametrize(
    ("source", "error", "is_deleted"),
    [
        (SourceCluster(1, 7, 100), "", True),
        (SourceCluster(1, 7, 0), "", False),
        (SourceCluster(1, 7, 99), "", False),
        (SourceCluster(1, 8, 100), "", False),
        (SourceCluster(1, 0, 100), "", False),
        (SourceCluster(2, 7, 100), "", False),
        (SourceCluster(1, 7, 100), "HashKV differs", False),
    ],
    ids=["deleted", "unknown index", "disk rollback", "restored", "unlinked", "other cluster", "diverged"],
)
def test_replica_of_a_missing_keyspace_is_deleted_only_if_its_source_is_intact(source, error, is_deleted):
    progress = Progress(source_cluster_id=1, source_id=5, source_fingerprint=7, source_index=100, error=error)
    replica = Description(entry=CatalogEntry(id=9, name="a", state=CatalogEntry.REPLICA, progress=progress))
    assert bool(plan_keyspace(source, [], [replica], {}, ()).deleted) == is_deleted


@pytest.mark.slow
@simulated
async def test_second_replicator_and_bad_clusters_are_rejected_without_a_change(clusters):
    world = StandbyWorld(clusters)
    first = await following(world)
    second = Operator(world)
    with pytest.raises(ReplicationError, match="another replicator is running: follow --all-keyspaces on host"):
        await second.follow()
    await first.stop()
    same = Operator(world, target=world.source)
    for name in ("follow", "cutover", "abort", "move", "abort_moves"):
        with pytest.raises(ReplicationError, match="name the same cluster"):
            await getattr(same, name)()
        for cluster in (world.source, world.target):
            world.down = {cluster}
            with pytest.raises(ReplicationError, match="connection refused"):
                await getattr(second, name)()
        world.down = set()
    await second.cutover(dry_run=True)
    assert [second.outcomes[name] for name in "abc"] == ["ready"] * 3
    assert not changes(second) and not changes(same)


@pytest.mark.slow
@simulated
async def test_cutover_continues_past_a_failing_keyspace_and_replicator_exits_after_the_rerun(clusters):
    world = StandbyWorld(clusters)
    follower = await following(world)
    world.has_load = True
    world.down.add(world.target.entries("b")[0].id)
    first, second = Operator(world), Operator(world)
    await first.cutover()
    assert [first.outcomes[name] for name in "abc"] == ["promoted", "failed", "promoted"]
    assert world.states(world.source) == [("a", "retired"), ("b", "active"), ("c", "retired")]
    world.down.clear()
    await asyncio.sleep(2 * SETTLE_S)
    assert not follower.task.done()
    await second.cutover()
    assert [second.outcomes[name] for name in "abc"] == ["already promoted", "promoted", "already promoted"]
    await follower.task
    world.assert_served_by(world.target)


async def seeded(clusters, seed):
    world = StandbyWorld(clusters, "ab", seed)
    await (await following(world, 1.5)).stop()
    world.has_load = True
    return world


async def rerun(world, command):
    """A delayed request of the interrupted run may fail the first rerun."""
    for _ in range(1 + bool(world.delayed)):
        operator = Operator(world)
        await getattr(operator, command)()
        world.deliver_delayed()
        world.delayed.clear()
    assert not operator.results.unfinished, operator.results.by_name


async def faulty_follow(clusters, seed, faults):
    world = StandbyWorld(clusters, "ab", seed)
    world.compact("b")
    operator = Operator(world, faults)
    operator.follow()
    await asyncio.sleep(1.5)
    world.change("a", "DELETE")
    await asyncio.sleep(1.5)
    calls = list(operator.calls)
    world.put("b")
    for _ in range(2):  # The fault may strike only now, at the write that replicates this put.
        if faults and operator.task.done():
            operator = await following(world, RESTART_S)
        await asyncio.sleep(SETTLE_S)
    # A copy whose creation was interrupted is empty and names no source. The next seed of its name deletes it.
    # It can also lie beside a replica, if the crashed process's request arrives after its successor has seeded one.
    unnamed = [entry for name in "ab" for entry in world.target.entries(name) if not entry.progress.source_id]
    assert len(unnamed) <= len(faults)
    for entry in unnamed:
        assert entry.state == CatalogEntry.IMPORTING
        world.target.change(address_of(entry), "DELETE")
    world.assert_replicated("b")
    await operator.stop()
    return calls


async def faulty_cutover(clusters, seed, faults):
    world = await seeded(clusters, seed)
    operator = Operator(world, faults)
    await wait_finished(operator.cutover())
    if (seed + sum(faults)) % 2:
        await Operator(world).abort()
        frozen = [entry.name for entry in world.source.entries() if entry.state == CatalogEntry.FROZEN]
        assert all(world.active(name) for name in frozen), "only a promoted keyspace stays frozen"
    await rerun(world, "cutover")
    assert world.states(world.source) == [("a", "retired"), ("b", "retired")]
    world.assert_served_by(world.target)
    return operator.calls


async def faulty_abort(clusters, seed, faults):
    world = await seeded(clusters, seed)
    cutover = Operator(world)
    task = cutover.cutover()
    while not any(getattr(request, "action", 0) == ChangeRequest.SEAL for request in changes(cutover)):
        await asyncio.sleep(0.0019)
    cutover.crash()
    await wait_finished(task)
    operator = Operator(world, faults)
    await wait_finished(operator.abort())
    await rerun(world, "abort")
    world.assert_served_by(world.source)
    return operator.calls


async def faulty_promotion(clusters, seed, faults):
    world = await seeded(clusters, seed)
    world.has_load = False
    world.down.add(world.source)
    operator = Operator(world, faults)
    await wait_finished(operator.promote())
    await rerun(world, "promote")
    for entry in world.target.entries():
        assert (entry.state, entry.settings) == (CatalogEntry.ACTIVE, SETTINGS)
        assert world.target.describe(address_of(entry)).header.revision == world.acknowledged[entry.name][-1] + 1000
    return operator.calls


async def faulty_drain(clusters, seed, faults):
    world = StandbyWorld(clusters, "ab", seed)
    world.has_load = True
    operator = Operator(world, faults)
    await wait_finished(operator.move())
    if (seed + sum(faults)) % 2:
        await Operator(world).abort_moves()
    await rerun(world, "move")
    assert not world.source.entries()
    for entry in world.target.entries():  # no member can tell a delayed creation from a new one
        if entry.state == CatalogEntry.IMPORTING and "crash in flight" in faults.values():
            world.target.change(address_of(entry), "DELETE")
    world.assert_served_by(world.target)
    return operator.calls


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [pytest.param(fault, marks=() if fault == "crash" else pytest.mark.full) for fault in Operator.FAULTS]
)
@pytest.mark.parametrize(
    "scenario",
    [
        faulty_cutover,
        faulty_abort,
        faulty_promotion,
        *(pytest.param(one, marks=pytest.mark.full) for one in (faulty_follow, faulty_drain)),
    ],
)
def test_command_for_all_keyspaces_recovers_from_a_fault_at_each_write(clusters, scenario, fault):
    """Each round takes every fourth write."""
    for seed in range(ROUNDS):
        calls = simulate(scenario(clusters, seed, {}))
        writes = [step for step, (_, _, request) in enumerate(calls) if type(request) not in READS]
        assert writes
        for step in writes[(seed + Operator.FAULTS.index(fault)) % min(4, len(writes)) :: 4]:
            print(f"{seed=} {step=}")
            simulate(scenario(clusters, seed, {step: fault}))


@pytest.mark.slow
@simulated
async def test_standby_gets_the_tombstone_of_a_keyspace_that_moved_before_it_was_seeded(clusters):
    world = StandbyWorld(clusters, "ab")
    mover = Operator(world, target=world.third)
    await mover._mover("b", mover.host).run(keep_source=False)
    operator = await following(world)
    world.assert_replicated("a")
    assert not world.target.entries("b") and len(world.target.entries("b", tombstones=True)) == 1
    await operator.stop()
