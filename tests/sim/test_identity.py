"""Disks and memberships that disagree, in simulated clusters with --join and no other faults (invariant 15)."""

from dataclasses import replace
from random import Random

import pytest

from kvorum.node.eligibility import Fence, FenceCause
from kvorum.node.join.rules import Change
from kvorum.node.links.requests import Op
from kvorum.pb.internal_pb2 import Cause, MemberChange
from tests.node.identity_tables import documented_table
from tests.sim.clock import Scheduler
from tests.sim.join_cluster import JoinCluster
from tests.sim.limits import small_limits
from tests.sim.member import base_config
from tests.sim.run import check_put_succeeds, random_settings

pytestmark = pytest.mark.slow

TABLE = documented_table("membership")

REMOVALS = {
    "removed by an operator": Cause.BARRED,
    "removed with `--may-rejoin`": Cause.RELEASED,
    "removed for damage": Cause.DAMAGED,
    "removed as a learner that was down": Cause.ABANDONED,
    "removed by `--force-new-cluster`": Cause.NO_CAUSE,
    "removed, and its address added again": Cause.BARRED,
}


class Scenario:
    """Three voters that have been connected for long enough to count as healthy."""

    def __init__(self):
        settings = replace(random_settings(Random(1)), pre_vote=True, quota_bytes=None, auto_compaction_revisions=0)
        self.cluster = JoinCluster(Scheduler(1), settings, base_config(), 3, traced=False)
        self.cluster.start_all()
        self.run(6.0)
        self.leader = self.cluster.machine_of(self.cluster.leader())
        self.first, self.second = (machine for machine in self.cluster.machines.values() if machine is not self.leader)

    def run(self, seconds, until=lambda: False):
        return self.cluster.scheduler.run_until(self.cluster.scheduler.now_s + seconds, until)

    def write(self):
        check_put_succeeds(self.cluster)
        self.run(0.5)

    @property
    def membership(self):
        return self.leader.member.generation.driver.membership

    def change(self, op, **fields):
        generation = self.leader.member.generation
        driver, change = generation.driver, Change(op, MemberChange(**fields))
        generation.raft.post(lambda: driver._joining._propose(driver._lifecycle.node, change))
        self.run(0.5)

    def add_learner(self, *, by_operator):
        machine = self.cluster.add_machine()
        if by_operator:
            machine.power_off()
            self.change(Op.MEMBER_ADD, ID=0x77, peerURLs=[machine.url], isLearner=True)
            machine.power_on()
        assert self.run(20.0, lambda: is_serving(machine))
        assert self.membership.get(machine.member.id).isLearner
        return machine

    def is_repaired(self, machine, old_id, seconds=30.0):
        return self.run(seconds, lambda: is_serving(machine) and machine.member.id != old_id)


def is_serving(machine):
    return bool(machine.member and machine.member.generation and machine.member.generation.serving)


@pytest.fixture
def scenario():
    with small_limits(Random(1), fast_syncs=False, v2=False):
        yield Scenario()


@pytest.mark.parametrize(
    ("membership", "disk"),
    [
        pytest.param(membership, disk, marks=() if row % len(cells) == column else pytest.mark.full)
        for row, (membership, cells) in enumerate(TABLE.items())
        for column, disk in enumerate(cells)
    ],
)
def test_every_disk_and_membership_has_the_documented_outcome(scenario, membership, disk):
    machine = scenario.first
    if "learner" in membership:
        machine = scenario.add_learner(by_operator=membership == "operator's learner")
    machine.power_off()
    member, image = machine.member, machine.take_image()
    if membership in REMOVALS:
        scenario.change(Op.MEMBER_REMOVE, ID=member.id, cause=REMOVALS[membership])
        if "added again" in membership:
            scenario.change(Op.MEMBER_ADD, ID=0x77, peerURLs=[machine.url])
    elif membership == "replaced at its address":
        machine.wipe()
        machine.power_on()
        assert scenario.is_repaired(machine, member.id) and scenario.run(20.0, scenario.cluster.is_settled)
        machine.power_off()
        machine.member, machine.identity, machine.membership = member, image[0], image[2]
    elif membership.startswith("voter "):
        scenario.second.power_off()
        if membership == "voter without a running peer":
            scenario.leader.power_off()

    if disk == "empty":
        machine.wipe()
    elif disk.startswith("damaged"):
        machine.damage_fatally(disk.split()[1])
    elif disk == "fenced":
        machine.save_fence(Fence(FenceCause.BEHIND, member.id))
    elif disk == "at another address":
        machine = scenario.cluster.add_machine()
        machine.boot_from(image)
    machine.power_on()

    if scenario.is_repaired(machine, member.id, 12.0):
        outcome = "new ID"
        assert (machine.member.id in scenario.membership.join.joining) == (membership != "operator's learner")
    else:
        outcome = "waits" if machine.waiting else "witness" if machine.witness else machine.member.alive and "runs"
        assert machine.identity == (None if disk == "empty" else image[0])
    assert outcome == TABLE[membership][disk], machine.waiting and machine.waiting.reason


@pytest.mark.parametrize("is_follower_removed", [False, True])
def test_two_unusable_stores_of_three_keep_the_quorum_and_are_repaired(scenario, is_follower_removed):
    old_ids = {machine: machine.member.id for machine in (scenario.first, scenario.leader)}
    scenario.first.damage_store()
    if is_follower_removed:
        assert scenario.run(20.0, lambda: scenario.membership.is_removed(old_ids[scenario.first]))
    scenario.leader.damage_store()
    scenario.write()
    assert all(scenario.is_repaired(machine, old_id) for machine, old_id in old_ids.items())
    assert scenario.run(20.0, scenario.cluster.is_settled)
    scenario.cluster.check_stores_equal()


def test_witness_with_the_only_copy_of_a_write_replicates_it_and_transfers_leadership(scenario):
    scenario.second.power_off()
    scenario.write()
    revision = scenario.leader.member.generation.store.revision
    scenario.first.power_off()
    scenario.leader.damage_store()
    scenario.second.power_on()
    assert scenario.run(20.0, lambda: scenario.cluster.leader() is scenario.second.member)
    assert scenario.leader.witness and scenario.second.member.generation.store.revision == revision
    scenario.write()


def test_reverted_member_does_not_vote_after_a_restart_and_is_repaired(scenario):
    machine = scenario.first
    old_id, image = machine.member.id, machine.take_image()
    scenario.second.power_off()
    scenario.write()
    machine.boot_from(image)
    machine.start()
    assert scenario.run(5.0, lambda: bool(machine.fences))
    scenario.leader.power_off()
    machine.reboot()
    scenario.second.power_on()
    assert not scenario.run(10.0, scenario.cluster.has_leader)
    scenario.leader.power_on()
    assert scenario.is_repaired(machine, old_id)


def test_clone_that_has_seen_its_original_is_fenced(scenario):
    clone = scenario.cluster.add_machine()
    clone.boot_from(scenario.first.take_image())
    scenario.run(5.0)
    assert clone.fences == ((FenceCause.COPY, scenario.first.member.id),) and is_serving(scenario.first)
    assert "empty the data directory" in clone.waiting.reason


@pytest.mark.parametrize("by_operator", [False, True])
def test_dead_learner_blocks_no_repair_and_is_removed_only_if_it_was_joining(scenario, by_operator):
    learner = scenario.add_learner(by_operator=by_operator)
    learner.power_off()
    scenario.first.damage_latently()
    assert scenario.is_repaired(scenario.first, scenario.first.member.id, 20.0)
    assert scenario.membership.is_removed(learner.member.id) != by_operator
    learner.power_on()
    assert scenario.run(20.0, lambda: is_serving(learner))


def test_learner_has_joined_only_as_a_voter_unless_an_operator_has_added_it(scenario):
    learner = scenario.add_learner(by_operator=False)
    driver = learner.member.generation.driver
    assert not driver.has_joined
    assert scenario.run(10.0, lambda: driver.has_joined) and not driver.state()["is_learner"]
    driver = scenario.add_learner(by_operator=True).member.generation.driver
    assert scenario.run(1.0, lambda: driver.has_joined) and driver.state()["is_learner"]
