"""A wrong clock at `backup follow` must neither prune history nor spoil its times."""

import asyncio

import pytest

from kvorum.pb.backup_pb2 import Era
from kvorum.tools.backup.clock import Calendar
from kvorum.tools.backup.reader import Target
from tests.kvorum.tools.backup.world import DAY_MS, BackupWorld, Follow, following, now_ms
from tests.kvorum.tools.replication.harness import simulated

HOUR_MS = 3_600_000
MONTH_MS = 30 * DAY_MS


async def write_each_second(world, count, times):
    for _ in range(count):
        revision = world.write("a")
        await asyncio.sleep(1)
        times[revision] = now_ms() - 500


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("error_ms", [MONTH_MS, -MONTH_MS], ids=["ahead", "behind"])
@pytest.mark.parametrize("restarts", ["", "before", "after", "before and after"])
@simulated
async def test_wrong_clock_prunes_nothing_and_times_are_right_after_its_correction(
    clusters, tmp_path, error_ms, restarts
):
    world, right, wrong = BackupWorld(clusters, "ab"), {}, {}
    follow, log = await following(world, retention_ms=40_000), []

    async def set_clock(error_ms, is_restarted):
        nonlocal follow
        if is_restarted:
            await follow.stop()
            log.extend(follow.log)
        world.clock_error_ms = error_ms
        if is_restarted:
            follow = await following(world, 0.5, retention_ms=40_000)

    world.change("b", "DELETE")
    await write_each_second(world, 21, right)  # long enough for a second base
    await set_clock(error_ms, "before" in restarts)
    await write_each_second(world, 11, wrong)
    await set_clock(0, "after" in restarts)
    await write_each_second(world, 3, right)
    assert 0 <= now_ms() - follow.follower.writer.restorable_ms < 3000
    await follow.stop()
    assert any("clock has jumped" in line for line in log + follow.log)
    assert [await world.periods(name) for name in "ab"] == [[(2, 37)], [(2, 2)]]
    for revision in (3, 23, 35, 37):
        assert (await world.export("a", Target(time_ms=right[revision]), tmp_path)).revision == revision
    assert (await world.export_cluster(Target(time_ms=right[36]), tmp_path))[1] == []
    # A process that never saw the right clock is placed just before its successor, so the restart shifts its times.
    assert (await world.export("a", Target(time_ms=wrong[30]), tmp_path)).revision in (29, 30)
    _, (warning,) = await world.export_cluster(Target(time_ms=wrong[30]), tmp_path)
    assert "the clock of `backup follow` was" in warning


@pytest.mark.slow
@simulated
async def test_time_without_a_running_writer_expires_nothing(clusters):
    world = BackupWorld(clusters, "a")
    follow = await following(world, 7, retention_ms=10_000)
    await follow.stop()
    await asyncio.sleep(100)
    follow = Follow(world, retention_ms=10_000)
    await asyncio.sleep(4)
    assert (await world.backup()).index.bases[0].number == 1
    await asyncio.sleep(10)
    await follow.stop()
    assert (await world.backup()).index.bases[0].number > 1


@pytest.mark.parametrize(
    ("eras", "expected"),
    [
        pytest.param([(DAY_MS, 0, False), (DAY_MS, HOUR_MS, False)], [0, HOUR_MS], id="downtime"),
        pytest.param([(DAY_MS, 0, False), (DAY_MS, HOUR_MS, True)], [0, HOUR_MS], id="suspended machine"),
        pytest.param([(DAY_MS, -n * 60_000, n > 0) for n in range(3)], [0, -60_000, -120_000], id="daily drift"),
        pytest.param([(HOUR_MS, 0, False), (DAY_MS, -3000, True), (1, 0, True)], [0, 0, 0], id="wrong step back"),
        pytest.param(
            [(DAY_MS, 0, False), (DAY_MS, HOUR_MS, True), (1, -2000, True)], [0, 0, -2000], id="a jump and drift"
        ),
        pytest.param([(13_000, -MONTH_MS, False), (1, 0, True)], [0, 0], id="started behind"),
        pytest.param([(DAY_MS, MONTH_MS, False), (1, 0, True)], [0, 0], id="ahead from the start"),
        pytest.param(
            [(DAY_MS, 0, False), (13_000, HOUR_MS, True), (DAY_MS, 0, True), (1, DAY_MS, False)],
            [0, 0, 0, DAY_MS],
            id="a later downtime does not excuse a step",
        ),
        pytest.param(
            [(DAY_MS, 0, False), *[(2000, -MONTH_MS + n, False) for n in range(3)], (1, HOUR_MS, False)],
            [0, *[HOUR_MS] * 4],
            id="many restarts with a clock that is behind",
        ),
    ],
)
def test_calendar_replaces_the_offsets_of_wrong_eras(eras, expected):
    start_ms, built = 1_800_000_000_000, []
    for duration_ms, offset_ms, is_step in eras:
        built.append(Era(start_ms=start_ms, offset_ms=offset_ms, is_step=is_step))
        start_ms += duration_ms
    calendar = Calendar(built)
    assert [calendar.unix_ms(era.start_ms) - era.start_ms for era in built] == expected


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("is_monotonic_fast", [True, False], ids=["both clocks are fast", "only the wall clock"])
@simulated
async def test_fast_clock_that_is_stepped_back_exports_nothing_newer_than_the_time(
    clusters, tmp_path, is_monotonic_fast, is_restarted
):
    world, true_times, ahead_ms = BackupWorld(clusters, "a"), {}, 0
    follow, revision = await following(world, 4), world.write("a")
    await asyncio.sleep(3)
    for second in range(30):
        await asyncio.sleep(1)
        ahead_ms += 300
        world.clock_error_ms += 0 if is_monotonic_fast else 300
        if ahead_ms == 1500:
            world.clock_error_ms, ahead_ms = world.clock_error_ms - 1500, 0
        if is_restarted and second % 7 == 6:
            await follow.stop()
            follow = await following(world, 0.5)
        true_times[revision] = now_ms() + world.clock_error_ms - ahead_ms
        revision = world.write("a")
    await asyncio.sleep(3)
    await follow.stop()
    for revision, time_ms in true_times.items():
        assert revision - 3 <= (await world.export("a", Target(time_ms=time_ms), tmp_path)).revision <= revision
    if is_monotonic_fast:
        assert "stepped back by 1.5 s" in (await world.export_cluster(Target(time_ms=true_times[5]), tmp_path))[1][0]
