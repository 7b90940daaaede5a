"""Moves of a named keyspace with a fault at every step, and races between movers. The checks are in `tenants.py`."""

import asyncio
from contextlib import ExitStack

import pytest

from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.machine.replica import Replica
from kvorum.node.links.requests import ADDRESS, Op
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.operator_pb2 import CatalogEntry, ChangeRequest
from kvorum.tools.replication import importing, move
from kvorum.tools.replication.claim import Claim
from kvorum.tools.replication.cutover import Cutover, CutoverOptions
from kvorum.tools.source.catalog import CatalogClient
from kvorum.tools.source.interfaces import WrongRole
from kvorum.tools.source.operator_client import OperatorClient
from tests.kvorum.tools.replication.fleet import NAME, READS, Cluster, Mover
from tests.kvorum.tools.replication.harness import ROUNDS
from tests.kvorum.tools.replication.tenants import Tenants
from tests.kvorum.tools.replication.world import simulate, wait_finished

pytestmark = pytest.mark.slow


@pytest.fixture
def clusters(tmp_path_factory):
    with ExitStack() as stack:
        found = [Cluster(tmp_path_factory.mktemp("cluster"), number) for number in (1, 2, 3)]
        for cluster in found:
            stack.callback(cluster.shell.close)
        yield found


async def recover(world, abort_first):
    """Reruns or aborts. Delayed requests arrive again after each command."""
    world.verify()
    world.has_background_changes = False
    source = world.source

    def promoted():
        return next((scope.cluster for scope in world.active() if scope.cluster is not source), None)

    if abort_first:
        for target in world.targets:
            await wait_finished(Mover(world, source, target).abort())
        # No member can tell a delayed creation from a new one. The next run or abort deletes its empty copy.
        if not promoted() and all(name != "Create" for _, name, _ in world.delayed):
            world.deliver_delayed()
            world.verify_only_at(source)
        world.deliver_delayed()
    home = promoted() or world.targets[0]
    if world.delayed:  # one of them may fence this run
        await wait_finished(Mover(world, source, home).move())
        world.deliver_delayed()
    await Mover(world, source, home).move()
    world.deliver_delayed()
    world.delayed.clear()
    for loser in world.targets:
        if loser is not home and loser.entries(NAME):
            await Mover(world, home, loser).abort()
    await world.finish(home)


async def crash_after(world, target, action):
    """Runs a move until this change is applied. The mover's next call is at least 2 ms away."""
    mover = Mover(world, world.source, target)
    task = mover.move()
    while not task.done() and not calls_of(mover.calls, action):
        await asyncio.sleep(0.0019)
    mover.crash()
    await wait_finished(task)


async def faulty_move(clusters, seed, faults, abort_first=False, is_full=False):
    world = Tenants(clusters, seed, is_full)
    mover = Mover(world, world.source, world.targets[0], faults)
    await wait_finished(mover.move())
    await recover(world, abort_first)
    return mover.calls


async def faulty_move_over_quota(*arguments):
    return await faulty_move(*arguments, is_full=True)


async def faulty_abort(clusters, seed, faults, abort_first=False):
    world = Tenants(clusters, seed)
    await crash_after(world, world.targets[0], ChangeRequest.SEAL)
    mover = Mover(world, world.source, world.targets[0], faults)
    await wait_finished(mover.abort())
    await recover(world, abort_first)
    return mover.calls


def sweep(clusters, scenario, fault):
    """A fault at each write. Further rounds alternate the recovery, and add a tenth of the reads each."""
    for seed in range(ROUNDS):
        calls = simulate(scenario(clusters, seed, {}))
        assert seed or calls_of(calls, ChangeRequest.ABORT if scenario is faulty_abort else ChangeRequest.RETIRE)
        for step, (_, _, request) in enumerate(calls):
            if type(request) not in READS or (ROUNDS > 1 and step % 10 == seed % 10):
                abort_first = (step + seed + Mover.FAULTS.index(fault)) % 2
                print(f"{seed=} {step=} {abort_first=}")
                simulate(scenario(clusters, seed, {step: fault}, abort_first))


def calls_of(calls, action):
    return [request for _, name, request in calls if name == "Change" and request.action == action]


@pytest.mark.full
@pytest.mark.parametrize("fault", Mover.FAULTS)
@pytest.mark.parametrize("scenario", [faulty_move, faulty_abort])
def test_keyspace_move_and_abort_recover_from_a_fault_at_every_step(clusters, scenario, fault):
    sweep(clusters, scenario, fault)


@pytest.mark.full
def test_move_of_over_quota_keyspace_recovers_from_a_crash_at_every_step(clusters):
    sweep(clusters, faulty_move_over_quota, "crash")


def test_move_does_not_report_its_own_cutover_as_a_takeover(clusters):
    async def scenario(seed):
        world = Tenants(clusters, seed)
        world.has_background_changes = False
        mover = Mover(world, world.source, world.targets[0])
        await mover.move()
        await world.finish(world.targets[0])
        return mover.log

    for seed in range(5):
        log = "\n".join(simulate(scenario(seed)))
        assert "Another command" not in log and "Waiting for a cutover" not in log


def test_move_keeps_its_new_copy_if_a_concurrent_move_has_promoted_it(clusters, monkeypatch):
    async def scenario():
        world = Tenants(clusters, 0)
        world.has_background_changes = False
        target, change = world.targets[0], Claim.change

        async def pause_after_seeding(claim, action, *arguments, **fields):
            await change(claim, action, *arguments, **fields)
            if action == ChangeRequest.FINISH_SEED:
                await Mover(world, world.source, target).move()

        monkeypatch.setattr(Claim, "change", pause_after_seeding)
        with pytest.raises(WrongRole, match="is active, not a replica"):
            await Mover(world, world.source, target).move()
        assert [entry.state for entry in target.entries(NAME)] == [CatalogEntry.ACTIVE]
        await world.finish(target)

    simulate(scenario())


def test_failed_abort_of_a_frozen_move_prints_the_abort_command(clusters):
    async def scenario():
        world = Tenants(clusters, 0)
        world.has_background_changes = False
        await crash_after(world, world.targets[0], ChangeRequest.SEAL)
        mover = Mover(world, world.source, world.targets[0], {2: "signal"})
        await wait_finished(mover.abort())
        await recover(world, abort_first=True)
        return mover.log

    assert f"kvorumctl keyspace move {NAME} --abort" in simulate(scenario())[-1]


def test_frozen_move_finishes_without_a_check_of_the_proxies(clusters):
    async def scenario():
        world = Tenants(clusters, 0)
        world.has_background_changes = False
        await crash_after(world, target := world.targets[0], ChangeRequest.SEAL)
        await Mover(world, world.source, target).move(check_proxies=pytest.fail)
        await world.finish(target)

    simulate(scenario())


async def race(clusters, seed):
    world = Tenants(clusters, seed)
    rng = world.random

    async def command(name, target, within_s):
        await asyncio.sleep(rng.uniform(0, within_s))
        mover = Mover(world, world.source, target, {rng.randrange(120): rng.choice(Mover.FAULTS)})
        await wait_finished(getattr(mover, name)())

    commands = [("move", 0.03), ("move", rng.choice((0.03, 1))), ("abort", 1.5)]
    await asyncio.gather(
        *(command(name, cluster, within_s) for name, within_s in commands for cluster in world.targets)
    )
    await recover(world, abort_first=True)


@pytest.mark.full
def test_concurrent_moves_and_aborts_to_two_targets_leave_one_active_copy(clusters):
    for seed in range(10 * ROUNDS):
        print(f"{seed=}")
        simulate(race(clusters, seed))


@pytest.mark.parametrize(
    ("target", "action"), [(0, "FINISH_SEED"), (0, "UPDATE"), (1, "OPEN")], ids=["seeded", "full", "overtaken"]
)
def test_keyspace_move_rerun_after_crash_keeps_settings_updated_in_between(clusters, target, action):
    async def scenario():
        world = Tenants(clusters, 0, is_full=action == "UPDATE")
        world.has_background_changes = False
        await crash_after(world, world.targets[target], ChangeRequest.Action.Value(action))
        world.update()
        await recover(world, abort_first=False)

    simulate(scenario())


async def thaws_instead_of_retiring(self, attempt):
    await OperatorClient(self._connection).thaw(attempt)


def reads_in_any_state(self, user, op, find=Keyspaces.find):
    found = self.named.get(ADDRESS.unpack_from(user)[0])
    if found is None or op != Op.RANGE:
        return find(self, user, op)
    found.check_read = lambda *_: None
    return found


async def shortens_leases(self, attempt, freeze=OperatorClient.freeze):
    final = await freeze(self, attempt)
    for lease in final.leases:
        lease.TTL = 1
    return final


def promotes_without_history(self, body, change=Replica.change_entry):
    reply = change(self, body)
    if ChangeRequest.FromString(body).action == ChangeRequest.PROMOTE:
        self._store.compact_to(self._store.revision)
    return reply


def revokes_in_all_keyspaces(self, user, op, body, execute=Keyspaces.execute):
    if op == Op.LEASE_REVOKE:
        for keyspace in self.serving_copies("neighbour"):
            if keyspace.lessor.exists(rpc.LeaseRevokeRequest.FromString(body).ID):
                execute(self, keyspace.address, op, body)
    return execute(self, user, op, body)


async def deletes_nothing(*_arguments):
    pass


def keeps_the_seeded_settings(*arguments, **_options):
    return CutoverOptions(*arguments)


@pytest.mark.parametrize(
    ("owner", "name", "bug", "symptom"),
    [
        (Cutover, "_retire", thaws_instead_of_retiring, "two copies are active"),
        (Keyspaces, "find", reads_in_any_state, "not linearizable"),
        (OperatorClient, "freeze", shortens_leases, "the lock is held twice"),
        (Replica, "change_entry", promotes_without_history, "an event was lost"),
        (Keyspaces, "execute", revokes_in_all_keyspaces, "a neighbour has changed"),
        (CatalogClient, "delete", deletes_nothing, "an unfinished copy remains"),
        (move, "CutoverOptions", keeps_the_seeded_settings, "an update was lost"),
    ],
)
@pytest.mark.full
def test_move_simulation_detects_each_planted_bug(monkeypatch, clusters, owner, name, bug, symptom):
    def failure(seed):
        try:
            simulate(faulty_move(clusters, seed, {}))
        except AssertionError as error:
            return str(error)
        return ""

    monkeypatch.setattr(owner, name, bug)
    assert any(symptom in failure(seed) for seed in range(100))


@pytest.mark.parametrize("fault", [None, "lost response", "duplicate"])
def test_keyspace_import_pipelines_chunks_over_a_slow_link(clusters, monkeypatch, fault):
    monkeypatch.setattr(importing, "CHUNK_ROWS", 1)
    monkeypatch.setattr(importing, "CHUNK_S", 0.0005)
    write, in_flight = importing._write_chunk, [0]

    async def counted(*arguments):
        in_flight.append(in_flight[-1] + 1)
        try:
            await write(*arguments)
        finally:
            in_flight.append(in_flight[-1] - 1)

    async def scenario(faults):
        world = Tenants(clusters, 0)
        world.has_background_changes = False
        for number in range(12):
            world.clients[number % 2].step(world.clients[number % 2].write)
        mover = Mover(world, world.source, world.targets[0], faults)
        await mover.move()
        await world.finish(world.targets[0])
        return mover.calls

    monkeypatch.setattr(importing, "_write_chunk", counted)
    steps = [step for step, (_, name, _) in enumerate(simulate(scenario({}))) if name == "Replicate"]
    assert max(in_flight) > 2
    for step in steps[:4] if fault else ():
        simulate(scenario({step: fault}))
