"""Plants bugs in the code that freezes, promotes and deletes, and checks that an assertion stops each in time."""

import asyncio

import pytest

from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Description, Progress
from kvorum.tools.replication import cutover, recovery, seed
from kvorum.tools.replication.standby import keyspace, plan, switch
from kvorum.tools.replication.standby.results import DEFAULT, Results
from tests.kvorum.tools.replication.harness import quiet_world, simulated, start_sealed_cutover, write_calls
from tests.kvorum.tools.replication.standby_world import Operator, StandbyWorld
from tests.kvorum.tools.replication.world import Etcd, Kvorum, Process

Cutover, Stage = cutover.Cutover, cutover._Stage


def changed(entry, **fields):
    copy = CatalogEntry()
    copy.CopyFrom(entry)
    for name in fields:
        copy.ClearField(name)
    copy.MergeFrom(CatalogEntry(**fields))
    return copy


def states(world):
    return [(entry.id, entry.state) for cluster in world.clusters for entry in cluster.entries()]


async def replicated_world(clusters):
    """The source has the keyspace "a", and the target a replica of it without a follower."""
    world = StandbyWorld(clusters, "a")
    operator = Operator(world)
    operator.follow()
    await asyncio.sleep(1.5)
    await operator.stop()
    return world


@pytest.mark.parametrize(
    ("step", "field", "value", "message", "source_state"),
    [
        ("_freeze_and_copy_rest", "_stage", Stage.PREPARING, "record the attempt before", CatalogEntry.ACTIVE),
        ("_freeze_and_copy_rest", "_attempt", None, "able to undo the freeze", CatalogEntry.ACTIVE),
        ("_promote", "_stage", Stage.OPEN, "only a sealed replica", CatalogEntry.FROZEN),
    ],
)
@simulated
async def test_cutover_step_out_of_order_changes_neither_side(monkeypatch, step, field, value, message, source_state):
    run = getattr(Cutover, step)

    def with_wrong_state(self, *arguments):
        setattr(self, field, value)
        return run(self, *arguments)

    monkeypatch.setattr(Cutover, step, with_wrong_state)
    world = quiet_world(Kvorum)
    with pytest.raises(AssertionError, match=message):
        await Process(world).cutover()
    assert (world.source.entry.state, world.replica.entry.state) == (source_state, CatalogEntry.REPLICA)


@simulated
async def test_replica_is_not_promoted_without_a_way_to_stop_etcd(monkeypatch):
    world = quiet_world(Etcd)
    (await start_sealed_cutover(world)).crash()
    monkeypatch.setattr(Cutover, "_stop_etcd", lambda *_: asyncio.sleep(0))
    process = Process(world)
    process.stop_source = None
    with pytest.raises(AssertionError, match="etcd must be stopped"):
        await process.cutover()
    assert world.replica.entry.state == CatalogEntry.REPLICA


@simulated
async def test_source_is_not_retired_before_the_promotion(monkeypatch):
    monkeypatch.setattr(Cutover, "_promote", lambda self, replica: self._retire(replica.entry.attempt))
    world = quiet_world(Kvorum)
    with pytest.raises(AssertionError, match="retired only after the promotion"):
        await Process(world).cutover()
    assert world.source.entry.state == CatalogEntry.FROZEN


@simulated
async def test_source_is_not_thawed_while_the_attempt_can_be_promoted(monkeypatch):
    world = quiet_world(Etcd)
    (await start_sealed_cutover(world)).crash()
    monkeypatch.setattr(recovery, "close_attempt", lambda *_: asyncio.sleep(0, world.replica.entry))
    with pytest.raises(AssertionError, match="the attempt must be closed"):
        await Process(world).abort()
    assert not world.source.writable


@simulated
async def test_forced_promotion_without_a_bump_and_second_retirement_send_nothing():
    world = quiet_world(Kvorum)
    process, entry = Process(world), world.replica.entry
    with pytest.raises(AssertionError, match="may have issued revisions"):
        await recovery.force_promotion(process.target, entry, 0, False, 1)
    with pytest.raises(AssertionError, match="not retired again"):
        await recovery.retire(process.target, changed(entry, state=CatalogEntry.RETIRED))
    assert not write_calls(process)


async def promote(operator, entry):
    inventory = await switch.Inventory.read(operator.target)
    await switch.promote_all(inventory, [Description(entry=entry)], 1000, operator.results)


def clean_up_replica(operator, _origin, replica):
    return operator._importer("a")._delete_abandoned(replica)


def replace_in_an_import(operator, origin, replica):
    importer = operator._importer("a")
    return importer._fill_or_delete(Description(entry=replica), None, ChangeRequest.FINISH_IMPORT, 0, origin.id)


def delete_active_source(operator, origin, replica):
    successor = changed(replica, attempt=Attempt(source_id=origin.id))
    return operator._mover("a", operator.host)._delete_source(origin, successor)


def delete_unrelated_source(operator, origin, replica):
    return operator._mover("a", operator.host)._delete_source(changed(origin, state=CatalogEntry.RETIRED), replica)


def delete_successor_as_spare(operator, _origin, replica):
    return seed._delete_spare(operator.target, changed(replica), replica)


def delete_active_copy_as_spare(operator, origin, replica):
    return seed._delete_spare(operator.source, origin, replica)


def promote_retired_copy(operator, _origin, replica):
    return promote(operator, changed(replica, state=CatalogEntry.RETIRED))


def promote_moved_replica(operator, _origin, replica):
    return promote(operator, changed(replica, progress=Progress(source_moved=True)))


@pytest.mark.parametrize(
    ("wrong_call", "message"),
    [
        (clean_up_replica, "cleans up only unfinished imports"),
        (replace_in_an_import, "only a restore deletes an active copy"),
        (delete_active_source, "only after the retirement"),
        (delete_unrelated_source, "only the copy that it has replaced"),
        (delete_successor_as_spare, "only a spare replica"),
        (delete_active_copy_as_spare, "only a spare replica"),
        (promote_retired_copy, "only a replica is promoted"),
        (promote_moved_replica, "active in another cluster"),
    ],
)
@simulated
async def test_wrong_copy_is_neither_deleted_nor_promoted(clusters, wrong_call, message):
    world = await replicated_world(clusters)
    operator, before = Operator(world), states(world)
    with pytest.raises(AssertionError, match=message):
        await wrong_call(operator, *world.source.entries(), *world.target.entries())
    assert not write_calls(operator) and states(world) == before


def in_cutover(entry):
    return changed(entry, attempt=Attempt(id=1, phase=Attempt.SEALED))


def of_another_source(entry):
    return changed(entry, progress=Progress(source_cluster_id=99, source_id=99))


@pytest.mark.parametrize(
    ("module", "wrong_plan", "message"),
    [
        (plan, lambda _, replica: plan.Plan(deleted=[in_cutover(replica.entry)]), "not deletable"),
        (plan, lambda _, replica: plan.Plan(deleted=[of_another_source(replica.entry)]), "may have lost"),
        (plan, lambda origin, replica: plan.Plan(origin, superseded=[in_cutover(replica.entry)]), "not deletable"),
        (plan, lambda _, replica: plan.Plan(superseded=[replica.entry]), "needs a successor"),
        (plan, lambda origin, replica: plan.Plan(origin, replica, superseded=[replica.entry]), "itself must stay"),
        (plan, lambda origin, replica: plan.Plan(origin, superseded=[of_another_source(replica.entry)]), "another"),
        (keyspace, lambda _, replica: plan.Plan(deleted=[in_cutover(replica.entry)]), "deletes only replicas"),
        (keyspace, lambda origin, replica: plan.Plan(origin, replica, superseded=[replica.entry]), "being followed"),
    ],
)
@simulated
async def test_standby_stops_at_an_unsafe_plan_and_deletes_nothing(clusters, monkeypatch, module, wrong_plan, message):
    """A bug in `plan` meets the planner's assertions. One in `keyspace` bypasses those, and meets the follower's."""
    world = StandbyWorld(clusters, "a")
    operator = Operator(world)
    operator.follow()
    await asyncio.sleep(3)
    before, standby = states(world), operator.follower._standby

    def planner(*_arguments):
        return wrong_plan(*standby.source.copies("a"), *standby.target.copies("a"))

    monkeypatch.setattr(module, "plan_actions" if module is plan else "plan_keyspace", planner)
    world.put("a")
    with pytest.raises(AssertionError, match=message):
        await operator.task
    assert states(world) == before


@simulated
async def test_default_keyspace_is_not_cut_over_before_a_named_one(clusters, monkeypatch):
    def match_with_default(self, source, target, match=switch.ClusterCutover._match):
        pairs, _ = match(self, source, target)
        return pairs | {DEFAULT: pairs["a"]}, []

    world = await replicated_world(clusters)
    operator, before, unfinished = Operator(world), states(world), iter([["a"], []])
    monkeypatch.setattr(switch.ClusterCutover, "_match", match_with_default)
    monkeypatch.setattr(Results, "run", lambda *_: asyncio.sleep(0))
    monkeypatch.setattr(Results, "unfinished", property(lambda _: next(unfinished)))
    with pytest.raises(AssertionError, match="the default is last"):
        await operator.cutover(consent=True)
    assert states(world) == before
