"""Data that a cutover would leave behind: what is reported and what needs `--leave-behind`. On simulated clusters."""

import pytest

from kvorum.pb.operator_pb2 import Catalog, CatalogEntry, Description, Progress, Settings, V2Summary
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.replication.leftovers import LeftoverChecker, stranded_keyspaces
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import ReplicationError
from tests.kvorum.tools.logs import log_into
from tests.kvorum.tools.replication.harness import (
    before_freeze,
    quiet_world,
    simulated,
    start_sealed_cutover,
    write_calls,
)
from tests.kvorum.tools.replication.world import Etcd, Kvorum, Process


def entry(**fields):
    return CatalogEntry(**{"name": "alpha", "lineage": 7, "epoch": 2, **fields})


@pytest.mark.parametrize(
    ("source_entry", "target_entries", "text", "needs_consent"),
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
def test_cutover_needs_leave_behind_flag_for_keyspace_without_a_healthy_replica(
    source_entry, target_entries, text, needs_consent
):
    (found,) = stranded_keyspaces([source_entry], target_entries)
    assert text in found.text and "alpha" in found.text and found.needs_consent == needs_consent


def test_keyspace_already_moved_to_target_is_not_reported_as_left_behind():
    assert stranded_keyspaces([entry(state="RETIRED")], [entry(epoch=3)]) == []


@simulated
async def test_cutover_of_one_keyspace_needs_leave_behind_flag_for_a_revocation_that_the_replica_lacks():
    revoked = Settings(revoked_certificates=[{"digest": b"d", "serial_number": "1f"}])
    source = Description(entry=entry(settings=revoked))
    log = []
    checker = LeftoverChecker(None, None, log_into(log), consent=False)
    await checker.check(None, source, source)
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await checker.check(None, source, Description(entry=entry(state="REPLICA")))
    assert "would be valid again: 1f" in log[0]


def make_cutover(world, *, consent, summary=None, listing=None):
    """`summary` is the v2 summary of a kvorum source, and `listing` the result of its v2 API."""
    process = Process(world)
    describe = world.source.Describe

    async def v2_nodes():
        if isinstance(listing, Exception):
            raise listing
        return listing

    def describe_with_v2(request=None):
        description = describe(request)
        description.MergeFrom(Description(v2=summary))
        return description

    process.source.count_v2_nodes = v2_nodes
    world.source.Describe = describe_with_v2
    world.source.List = lambda _: Catalog()
    sides = (CatalogClient(wire, process.host) for wire in (process.source, process.connect(world.replica)))
    options = CutoverOptions(
        2.0, process.stop_source, leftovers=LeftoverChecker(*sides, log_into(process.log), consent=consent)
    )
    return process, Cutover(process.source, process.target, process.host, options)


@pytest.mark.parametrize(
    ("kind", "v2", "text"),
    [
        (Kvorum, {"summary": V2Summary(nodes=3)}, "3 v2 keys"),
        (Etcd, {"listing": 2}, "v2 keys under 2 top-level names"),
        (Etcd, {"listing": ReplicationError("requires user authentication")}, "cannot be listed"),
    ],
)
@simulated
async def test_cutover_needs_leave_behind_flag_if_source_has_v2_keys(kind, v2, text):
    world = quiet_world(kind)
    process, cutover = make_cutover(world, consent=False, **v2)
    for command in (cutover.dry_run, cutover.run):
        with pytest.raises(ReplicationError, match="--leave-behind"):
            await command()
    assert not write_calls(process) and text in process.log[0]
    process, cutover = make_cutover(world, consent=True, **v2)
    await cutover.run()
    assert world.replica.active and text in process.log[0]


@pytest.mark.parametrize(
    ("kind", "v2", "text"),
    [(Kvorum, {"summary": V2Summary(accounts=1)}, "v2 users"), (Etcd, {"listing": 0}, "hidden v2 keys")],
)
@simulated
async def test_cutover_reports_v2_users_without_needing_leave_behind_flag(kind, v2, text):
    process, cutover = make_cutover(quiet_world(kind), consent=False, **v2)
    await cutover.run()
    assert text in process.log[0]


@simulated
async def test_v2_key_written_just_before_the_freeze_aborts_the_cutover():
    world = quiet_world(Kvorum)
    summary = V2Summary()
    before_freeze(world, lambda: setattr(summary, "nodes", 1))
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await make_cutover(world, consent=False, summary=summary)[1].run()
    assert world.source.active


@simulated
async def test_cutover_rerun_needs_leave_behind_flag_for_newly_written_v2_keys():
    world = quiet_world(Etcd)
    (await start_sealed_cutover(world)).crash()
    process, cutover = make_cutover(world, consent=False, listing=1)
    with pytest.raises(ReplicationError, match="--leave-behind"):
        await cutover.run()
    assert "v2 keys under 1" in process.log[0] and "replica abort" in process.log[-1] and world.source.running
    await make_cutover(world, consent=True, listing=1)[1].run()
    assert world.replica.active


@simulated
async def test_cutover_reports_keyspace_settings_that_differ_at_the_replica():
    origin, replica = (Description(entry=entry(settings=Settings(quota_bytes=quota))) for quota in (1, 2))
    (found,) = await LeftoverChecker(None, None, log_into([]), consent=False).find(None, origin, replica)
    assert "quota" in found.text
