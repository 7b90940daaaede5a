"""Cutovers with a fault at every step, and races between commands: at most one side is active, and nothing is lost."""

import asyncio

import pytest

from kvorum.errors import Code, Status
from kvorum.pb.operator_pb2 import Attempt, CatalogEntry, ChangeRequest, Description
from kvorum.tools.replication import cutover, recovery
from kvorum.tools.source import etcd
from kvorum.tools.source.interfaces import TransientError
from kvorum.tools.source.operator_client import OperatorClient
from tests.kvorum.tools.replication.harness import ROUNDS, quiet_world, simulated
from tests.kvorum.tools.replication.world import Etcd, Kvorum, Process, World, simulate, wait_finished

pytestmark = pytest.mark.slow

both_sources = pytest.mark.parametrize("kind", [Kvorum, Etcd])


async def abort_all(world):
    for replica in world.replicas:
        await wait_finished(Process(world, replica=replica).abort())
    if not world.source.running and not any(replica.active for replica in world.replicas):
        world.source.running = True
        await abort_all(world)


async def finish(world, abort_first):
    """Recovers as the manual says. Delayed requests arrive again after each command."""
    world.changes_users = isinstance(world.source, Kvorum)  # at etcd, a change near the freeze aborts the cutover
    if not any(replica.active for replica in world.replicas):
        if abort_first:
            await abort_all(world)
            world.deliver_delayed()
            assert world.source.active or any(one.active for one in world.replicas), "the source stays frozen"
        await wait_finished(Process(world).cutover())
    world.deliver_delayed()
    world.delayed.clear()
    if isinstance(world.source, Etcd) and not any(replica.active for replica in world.replicas):
        # etcd cannot reject a delayed alarm, which blocks writes until `abort --force`.
        await abort_all(world)
        source = etcd.EtcdSource(Process(world).source)
        for attempt in await source.freezing_attempts():
            await source.thaw(attempt)
    winner = next((replica for replica in world.replicas if replica.active), world.replica)
    assert not world.violations, world.violations
    await Process(world, replica=winner).cutover()
    assert not world.violations, world.violations
    assert (winner.active, winner.entry.epoch) == (True, 1)
    assert isinstance(world.source, Etcd) or world.source.entry.state == CatalogEntry.RETIRED


async def faulty_cutover(kind, seed, faults, abort_first=False):
    world = World(kind, seed)
    process = Process(world, faults)
    await wait_finished(process.cutover())
    is_frozen = world.source.running and not world.source.writable and not world.replica.active
    if is_frozen and not process.crashed:
        assert "kvorumctl replica abort" in process.log[-1], "the exit does not mention the freeze"
    await finish(world, abort_first)
    return process.calls


async def faulty_abort(kind, seed, faults, abort_first=False):
    world = World(kind, seed)
    first = Process(world)
    first.cutover()
    while world.source.writable:
        await asyncio.sleep(0.005)
    first.crash()
    process = Process(world, faults)
    await wait_finished(process.abort())
    await finish(world, abort_first)
    return process.calls


def sweep(scenario, kind, fault):
    for seed in range(ROUNDS):
        for step, (_, name, request) in enumerate(simulate(scenario(kind, seed, {}))):
            changes_state = name in ("Change", "Alarm") and request.action
            # After a read, the other faults leave the same state as a crash, or as no fault.
            if changes_state or name == "Replicate" or fault in ("crash", "lost response"):
                for abort_first in (False, True) if changes_state else (step % 2,):
                    simulate(scenario(kind, seed, {step: fault}, abort_first))


@pytest.mark.rotating
@both_sources
@pytest.mark.parametrize("fault", Process.FAULTS)
@pytest.mark.parametrize("scenario", [faulty_cutover, faulty_abort])
def test_cutover_and_abort_recover_from_a_fault_at_every_step(scenario, kind, fault):
    sweep(scenario, kind, fault)


async def race(kind, seed):
    world = World(kind, seed)
    rng = world.random

    async def command(name, replica, within_s):
        await asyncio.sleep(rng.uniform(0, within_s))
        process = Process(world, {rng.randrange(120): rng.choice(Process.FAULTS)}, replica)
        task = getattr(process, name)()
        if not (await asyncio.wait([task], timeout=2))[0]:
            process.crash()
        await wait_finished(task)

    commands = [("follow", 0.01), ("cutover", 0.1), ("cutover", 0.5), ("abort", 0.7)]
    await asyncio.gather(*(command(name, one, within_s) for name, within_s in commands for one in world.replicas))
    await finish(world, abort_first=True)


@both_sources
def test_concurrent_cutovers_and_aborts_to_two_replicas_leave_one_active_cluster(kind):
    for seed in range(15 * ROUNDS):
        simulate(race(kind, seed))


async def thaws_before_deciding(source, target, attempt, abort=recovery.abort_attempt):
    await source.thaw(attempt)
    await asyncio.sleep(5)
    await abort(source, target, attempt)


async def skips_stopping_etcd(*_arguments):
    return []


async def reads_before_freezing(self, attempt, freeze=OperatorClient.freeze):
    leases = (await self.describe(leases=True)).leases
    self._connection._cluster.leases[99] = 10
    final = await freeze(self, attempt)
    del final.leases[:]
    final.leases.extend(leases)
    return final


async def ignores_a_delayed_freeze(self, attempt):
    entry = (await self.describe()).entry
    if entry.state == CatalogEntry.FROZEN:
        await self.change(entry, ChangeRequest.THAW, bool, attempt=attempt)


@pytest.mark.parametrize(
    ("kind", "owner", "name", "bug", "symptom"),
    [
        (Kvorum, recovery, "abort_attempt", thaws_before_deciding, "two clusters are active"),
        (Kvorum, OperatorClient, "freeze", reads_before_freezing, "a write was lost"),
        (Kvorum, OperatorClient, "thaw", ignores_a_delayed_freeze, "the source stays frozen"),
        (Etcd, cutover.Cutover, "_stop_etcd", skips_stopping_etcd, "two clusters are active"),
    ],
)
def test_cutover_simulation_detects_each_planted_bug(monkeypatch, kind, owner, name, bug, symptom):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match=symptom):
        sweep(faulty_cutover, kind, "crash in flight")


@simulated
async def test_cutover_thaws_a_source_whose_freeze_is_parked_for_longer_than_all_retries():
    world = quiet_world(Kvorum)
    process, now = Process(world), asyncio.get_running_loop().time
    call, drained_at = process.source.call, 0.0

    async def call_behind_queue(method, request, timeout=5.0, endpoint=None):
        nonlocal drained_at
        if getattr(request, "action", 0) == ChangeRequest.FREEZE and not drained_at:
            drained_at = now() + 60
            asyncio.get_running_loop().call_at(drained_at - 0.01, world.source.Change, request)
        if getattr(request, "immediate", False):
            return Description(queued_writes=int(now() < drained_at))
        await asyncio.sleep(min(timeout or 999, drained_at - now()))
        if now() < drained_at - 0.001:
            raise TransientError("timed out", Status(Code.DEADLINE_EXCEEDED, ""))
        return await call(method, request)

    process.source.call = call_behind_queue
    with pytest.raises(TransientError, match="--freeze-timeout"):
        await process.cutover()
    assert now() > drained_at and world.source.active and world.source.entry.attempt.phase == Attempt.ABORTED
