"""What a cutover names and requires consent for, on simulated clusters."""

import pytest

from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, Description, Progress, Settings, V2Summary
from kvorum.replication.catalog import CatalogClient
from kvorum.replication.cutover import Cutover, CutoverOptions
from kvorum.replication.interfaces import ReplicationError
from kvorum.replication.leftovers import LeftoverChecker, stranded_keyspaces
from tests.kvorum.replication.test_commands import before_freeze, quiet_world, simulated, writes
from tests.kvorum.replication.test_etcd_freeze import sealed
from tests.kvorum.replication.world import Etcd, Kvorum, Process


def entry(**fields):
    return CatalogEntry(**{"name": "alpha", "lineage": 7, "epoch": 2, **fields})


@pytest.mark.parametrize(
    ("here", "there", "text", "needs_consent"),
    [
        (entry(), [], "without a replica", True),
        (entry(state="FROZEN"), [entry(state="IMPORTING")], "without a replica", True),
        (entry(), [entry(state="REPLICA", lineage=8)], "without a replica", True),
        (entry(), [entry(state="REPLICA", epoch=1)], "without a replica", True),
        (entry(), [entry(state="REPLICA", progress=Progress(error="diverged"))], "without a replica", True),
        (entry(), [entry(state="REPLICA", name="renamed")], "until its own cutover", False),
        (entry(state="RETIRED"), [], "that the target lacks", False),
    ],
)
def test_keyspace_needs_consent_unless_a_replica_can_follow_it(here, there, text, needs_consent):
    (found,) = stranded_keyspaces([here], there)
    assert text in found.text and "alpha" in found.text and found.needs_consent == needs_consent


def test_keyspace_that_has_moved_to_the_target_is_not_named():
    assert stranded_keyspaces([entry(state="RETIRED")], [entry(epoch=3)]) == []


def mover(world, *, consent, summary=None, listing=None):
    """`summary` is what a kvorum source describes, and `listing` the result of its v2 API."""
    process, describe = Process(world), world.source.Describe

    async def v2_nodes():
        if isinstance(listing, Exception):
            raise listing
        return listing

    def described(request=None):
        description = describe(request)
        description.MergeFrom(Description(v2=summary))
        return description

    process.source.count_v2_nodes, world.source.Describe, world.source.List = v2_nodes, described, lambda _: Catalog()
    sides = (CatalogClient(wire, process.host) for wire in (process.source, process.connect(world.replica)))
    options = CutoverOptions(
        2.0, process.stop_source, leftovers=LeftoverChecker(*sides, process.log.append, consent=consent)
    )
    return process, Cutover(process.source, process.target, process.host, options)


@pytest.mark.parametrize(
    ("kind", "v2", "text"),
    [
        (Kvorum, {"summary": V2Summary(nodes=3, all_members_stop=True)}, "3 v2 keys"),
        (Etcd, {"listing": 2}, "v2 keys under 2 top-level names"),
        (Etcd, {"listing": ReplicationError("requires user authentication")}, "cannot be listed"),
    ],
)
@simulated
async def test_v2_keys_need_consent(kind, v2, text):
    world = quiet_world(kind)
    process, cutover = mover(world, consent=False, **v2)
    for command in (cutover.dry_run, cutover.run):
        with pytest.raises(ReplicationError, match="--leave-behind"):
            await command()
    assert not writes(process) and text in process.log[0]
    process, cutover = mover(world, consent=True, **v2)
    await cutover.run()
    assert world.replica.active and text in process.log[0]


@pytest.mark.parametrize("v2", [{"summary": V2Summary(nodes=1)}, {"listing": 1}], ids=["mixed", "earlier"])
@simulated
async def test_source_that_would_go_on_serving_v2_keys_is_rejected_despite_consent(v2):
    process, cutover = mover(quiet_world(Kvorum), consent=True, **v2)
    with pytest.raises(ReplicationError, match="upgrade it"):
        await cutover.run()
    assert not writes(process)


@pytest.mark.parametrize(
    ("kind", "v2", "text"),
    [(Kvorum, {"summary": V2Summary(accounts=1)}, "v2 users"), (Etcd, {"listing": 0}, "hidden v2 keys")],
)
@simulated
async def test_v2_users_are_named_without_needing_consent(kind, v2, text):
    process, cutover = mover(quiet_world(kind), consent=False, **v2)
    await cutover.run()
    assert text in process.log[0]


@simulated
async def test_v2_key_written_just_before_the_freeze_aborts_the_cutover():
    world, summary = quiet_world(Kvorum), V2Summary(all_members_stop=True)
    before_freeze(world, lambda: setattr(summary, "nodes", 1))
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await mover(world, consent=False, summary=summary)[1].run()
    assert world.source.active


@simulated
async def test_rerun_of_a_sealed_cutover_needs_consent_for_v2_keys_written_since():
    world = quiet_world(Etcd)
    (await sealed(world)).crash()
    process, cutover = mover(world, consent=False, listing=1)
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await cutover.run()
    assert "v2 keys under 1" in process.log[0] and "replica abort" in process.log[-1] and world.source.running
    await mover(world, consent=True, listing=1)[1].run()
    assert world.replica.active


@simulated
async def test_changed_settings_of_a_named_keyspace_are_named():
    origin, replica = (Description(entry=entry(settings=Settings(quota_bytes=quota))) for quota in (1, 2))
    (found,) = await LeftoverChecker(None, None, print, consent=False).find(None, origin, replica)
    assert "quota" in found.text
