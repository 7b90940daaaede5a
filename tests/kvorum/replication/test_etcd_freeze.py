"""What a frozen or stopping etcd can still do, on simulated clusters. All sleeps take simulated time."""

import asyncio

import pytest

from kvorum import errors
from kvorum.pb.operator_pb2 import Attempt
from kvorum.replication.cutover import Cutover
from kvorum.replication.interfaces import ReplicationError, TransientError
from tests.kvorum.replication.test_commands import quiet_world, simulated
from tests.kvorum.replication.world import Etcd, Process, ended


def after(seconds, target, name, value):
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


async def sealed(world):
    process = Process(world)
    process.stop_source = lambda _: asyncio.sleep(60)
    process.cutover()
    await asyncio.sleep(2)
    assert world.replica.entry.attempt.phase == Attempt.SEALED
    return process


@pytest.mark.parametrize("drain_s", [7, 20])
@simulated
async def test_promotion_waits_for_open_streams_after_the_ports_close(drain_s):
    world = quiet_world(Etcd)
    process = Process(world)

    def terminate():
        world.source.closed_ports = {"member", "member:2380"}
        after(drain_s, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@simulated
async def test_promotion_waits_for_the_peer_port_while_another_listener_drains():
    world = quiet_world(Etcd)
    process = Process(world)

    def terminate():
        world.source.closed_ports, world.source.serves_streams = {"member"}, False
        after(14, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@simulated
async def test_promotion_waits_for_a_second_listener_if_the_peer_port_is_unreachable():
    world = quiet_world(Etcd)
    world.source.closed_ports = {"member:2380"}
    process = Process(world)

    def terminate():
        world.source.closed_ports.add("member")
        after(7, world.source, "serves_streams", False)
        after(14, world.source, "running", False)

    on_stop(process, terminate)
    await process.cutover()
    assert world.replica.active and not world.violations


@pytest.mark.parametrize("closed_ports", [set(), {"member:2380"}])
@simulated
async def test_unreachable_peer_port_is_logged_and_does_not_delay_a_kill(closed_ports):
    world = quiet_world(Etcd)
    world.source.closed_ports = closed_ports
    process = Process(world)
    mover = process.mover()
    await mover.dry_run()
    assert any("peer port" in line for line in process.log) == bool(closed_ports)
    await mover.run()
    assert mover.delay_s < 0.5


@simulated
async def test_rerun_that_cannot_open_a_stream_waits_for_the_drain():
    world = quiet_world(Etcd)
    (await sealed(world)).crash()
    world.source.closed_ports = {"member", "member:2380"}
    after(7, world.source, "running", False)
    rerun = Process(world)
    on_stop(rerun, lambda: None)
    await rerun.cutover()
    assert world.replica.active and not world.violations


@pytest.mark.parametrize("is_learner", [False, True])
@simulated
async def test_killed_member_is_not_waited_for(is_learner):
    world = quiet_world(Etcd)
    process = Process(world)
    watch = process.source.watch

    async def rejected():
        raise TransientError("rejected", errors.NOT_SUPPORTED_FOR_LEARNER)
        yield

    if is_learner:
        process.source.watch = lambda *args, endpoint=None: rejected() if endpoint else watch(*args)
    mover = process.mover()
    await mover.run()
    assert mover.delay_s < 0.5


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
async def test_new_alarm_at_the_prompt_counts_as_a_thaw():
    world = quiet_world(Etcd)
    process = await sealed(world)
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
async def test_change_during_the_final_copy_aborts_the_cutover(name, value, delay_s, text):
    world = quiet_world(Etcd)
    on_freeze(world, lambda: after(delay_s, world.source, name, value))
    with pytest.raises(ReplicationError, match=text):
        await Process(world).cutover()
    assert not world.source.alarms and not world.replica.active


@simulated
async def test_users_changed_after_a_crash_in_the_freeze_fail_the_rerun_once():
    world = quiet_world(Etcd)
    first = Process(world)
    on_freeze(world, first.crash)
    await ended(first.cutover())
    world.source.auth_revision += 1
    with pytest.raises(ReplicationError, match="users or roles changed during the freeze"):
        await Process(world).cutover()
    await Process(world).cutover()


@simulated
async def test_unreadable_quota_is_logged():
    world = quiet_world(Etcd)
    world.source.quota_bytes = None
    process = Process(world)
    await process.mover().dry_run()
    assert any("Cannot check the quota" in line for line in process.log)


@simulated
async def test_signal_at_the_prompt_prints_the_abort_command():
    process = await sealed(quiet_world(Etcd))
    process.task.cancel()
    await ended(process.task)
    assert "frozen" in process.log[-1] and "kvorumctl replica abort" in process.log[-1]


@simulated
async def test_freeze_that_an_abort_could_not_end_is_named_by_the_dry_run_and_a_failed_rerun():
    world = quiet_world(Etcd)
    (await sealed(world)).crash()
    world.source.running = False
    await ended(Process(world).abort())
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
            await command(process.mover())
        assert "kvorumctl replica abort" in "".join(process.log)
