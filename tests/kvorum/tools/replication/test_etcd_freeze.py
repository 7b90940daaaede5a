"""What a frozen or stopping etcd can still do, on simulated clusters. All sleeps take simulated time."""

import asyncio

import pytest

from kvorum import errors
from kvorum.pb.operator_pb2 import Attempt
from kvorum.tools.replication.cutover import Cutover
from kvorum.tools.source.interfaces import ReplicationError, TransientError
from tests.kvorum.tools.replication.harness import quiet_world, simulated, start_sealed_cutover
from tests.kvorum.tools.replication.world import Etcd, Process, wait_finished


def set_after(seconds, target, name, value):
    asyncio.get_running_loop().call_later(seconds, setattr, target, name, value)


def on_stop(process, action):
    async def stop(_endpoints):
        action()

    process.stop_source = stop


def on_freeze(world, action):
    alarm = world.source.Alarm

    def activated(request):
        response = alarm(request)
        if request.action == request.ACTIVATE:
            action()
        return response

    world.source.Alarm = activated


@pytest.mark.parametrize("drain_s", [7, 20])
@simulated
async def test_promotion_waits_for_etcd_to_drain_open_streams_after_its_ports_close(drain_s):
    world = quiet_world(Etcd)
    process = Process(world)

    def terminate():
        world.source.closed_ports = {"member", "member:2380"}
        set_after(drain_s, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@pytest.mark.slow
@simulated
async def test_promotion_waits_for_etcd_peer_port_while_another_listener_drains():
    world = quiet_world(Etcd)
    process = Process(world)

    def terminate():
        world.source.closed_ports, world.source.serves_streams = {"member"}, False
        set_after(14, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@simulated
async def test_promotion_waits_for_second_etcd_listener_if_peer_port_is_unreachable():
    world = quiet_world(Etcd)
    world.source.closed_ports = {"member:2380"}
    process = Process(world)

    def terminate():
        world.source.closed_ports.add("member")
        set_after(7, world.source, "serves_streams", False)
        set_after(14, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@pytest.mark.parametrize("closed_ports", [set(), {"member:2380"}])
@simulated
async def test_unreachable_etcd_peer_port_is_logged_and_does_not_delay_the_cutover(closed_ports):
    world = quiet_world(Etcd)
    world.source.closed_ports = closed_ports
    process = Process(world)
    mover = process.make_cutover()
    await mover.dry_run()
    assert any("peer port" in line for line in process.log) == bool(closed_ports)
    await mover.run()
    assert mover.pause_s < 0.5


@simulated
async def test_cutover_rerun_waits_for_etcd_to_drain_even_if_it_cannot_open_a_stream():
    world = quiet_world(Etcd)
    (await start_sealed_cutover(world)).crash()
    world.source.closed_ports = {"member", "member:2380"}
    set_after(7, world.source, "running", False)
    rerun = Process(world)
    on_stop(rerun, lambda: None)
    await rerun.cutover()
    assert world.replica.active and not world.violations


@pytest.mark.parametrize("is_learner", [False, True])
@simulated
async def test_cutover_does_not_wait_for_a_killed_etcd_member(is_learner):
    world = quiet_world(Etcd)
    process = Process(world)
    watch = process.source.watch

    async def rejected():
        raise TransientError("rejected", errors.NOT_SUPPORTED_FOR_LEARNER)
        yield

    if is_learner:
        process.source.watch = lambda *args, endpoint=None: rejected() if endpoint else watch(*args)
    mover = process.make_cutover()
    await mover.run()
    assert mover.pause_s < 0.5


@simulated
async def test_write_just_before_etcd_is_killed_prevents_the_promotion():
    world = quiet_world(Etcd)
    process = Process(world)

    def write_and_kill():
        world.source.put()
        world.source.running = False

    on_stop(process, write_and_kill)
    with pytest.raises(ReplicationError, match="accepted a write during the freeze"):
        await process.cutover()
    assert world.replica.entry.attempt.phase == Attempt.ABORTED


@simulated
async def test_new_etcd_alarm_while_waiting_for_its_stop_aborts_the_cutover():
    world = quiet_world(Etcd)
    process = await start_sealed_cutover(world)
    world.source.no_space = True
    with pytest.raises(ReplicationError, match="was thawed"):
        await process.task
    assert world.replica.entry.attempt.phase == Attempt.ABORTED


@pytest.mark.parametrize(
    ("name", "value", "delay_s", "text"),
    [
        ("no_space", True, 0, "an alarm interfered"),
        ("size_bytes", 2 << 30, 0, "0 bytes of its quota free"),
        ("auth_revision", 2, 0, "users or roles changed during the freeze"),
        ("auth_revision", 2, 0.05, "users or roles changed during the freeze"),
    ],
)
@simulated
async def test_alarm_quota_or_auth_change_during_final_copy_aborts_the_cutover(name, value, delay_s, text):
    world = quiet_world(Etcd)
    on_freeze(world, lambda: set_after(delay_s, world.source, name, value))
    with pytest.raises(ReplicationError, match=text):
        await Process(world).cutover()
    assert not world.source.alarms and not world.replica.active


@simulated
async def test_auth_change_after_crash_during_freeze_fails_only_the_first_cutover_rerun():
    world = quiet_world(Etcd)
    first = Process(world)
    on_freeze(world, first.crash)
    await wait_finished(first.cutover())
    world.source.auth_revision += 1
    with pytest.raises(ReplicationError, match="users or roles changed during the freeze"):
        await Process(world).cutover()
    await Process(world).cutover()


@simulated
async def test_dry_run_logs_that_etcd_quota_is_unreadable():
    world = quiet_world(Etcd)
    world.source.quota_bytes = None
    process = Process(world)
    await process.make_cutover().dry_run()
    assert any("Cannot check the quota" in line for line in process.log)


@simulated
async def test_interrupting_cutover_while_source_is_frozen_prints_the_abort_command():
    process = await start_sealed_cutover(quiet_world(Etcd))
    process.task.cancel()
    await wait_finished(process.task)
    assert "frozen" in process.log[-1] and "kvorumctl replica abort" in process.log[-1]


@simulated
async def test_dry_run_and_failed_rerun_print_abort_command_if_source_is_still_frozen():
    world = quiet_world(Etcd)
    (await start_sealed_cutover(world)).crash()
    world.source.running = False
    await wait_finished(Process(world).abort())
    world.source.running = True
    assert world.replica.entry.attempt.phase == Attempt.ABORTED and not world.source.writable

    def unavailable(request):
        if request.action == request.DEACTIVATE:
            raise TransientError("timed out")
        return alarm(request)

    alarm, world.source.Alarm = world.source.Alarm, unavailable
    for command in (Cutover.dry_run, Cutover.run):
        process = Process(world)
        with pytest.raises(ReplicationError):
            await command(process.make_cutover())
        assert "kvorumctl replica abort" in "".join(process.log)
