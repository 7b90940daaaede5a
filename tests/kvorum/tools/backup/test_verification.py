"""The backup's own verification: its schedule on virtual time, its verdicts, and the real process."""

import asyncio
import json
import os
import shutil
from types import SimpleNamespace

import pytest

from kvorum.ctl.subcommands.copying.own_verification import read_result, verify_newest
from kvorum.pb.backup_pb2 import Base, Index, Timeline
from kvorum.pb.operator_pb2 import BackupVerification
from kvorum.tools.backup import layout, verification
from kvorum.tools.backup.verification import MARGIN_BYTES, Outcome, Result, Schedule, needed_bytes
from kvorum.tools.backup.verify import verify
from tests.kvorum.ctl.in_process import ctl
from tests.kvorum.tools.backup import live
from tests.kvorum.tools.backup.world import BackupWorld, following, simulated_long
from tests.servers import start_in_process
from tests.waiting import wait_for

INTERVAL_S = 20
RETRY_S = 5


@pytest.fixture(autouse=True)
def short_retries(monkeypatch):
    monkeypatch.setattr(verification, "RETRY_MS", RETRY_S * 1000)


class Checks:
    """Verifies as the real process does, unless it has an obstacle."""

    def __init__(self, world):
        self._world = world
        self.obstacle = None
        self.outcomes = []
        self.schedule = Schedule(INTERVAL_S * 1000, self._verify)

    async def _verify(self, _needed_bytes):
        outcome = self.obstacle
        if outcome is None:
            backup = await self._world.backup()
            verdicts = await verify(backup, backup.names, None, only_newest=True)
            assert all(verdict.problems or verdict.bases == 1 for verdict in verdicts)
            outcome = Outcome.DAMAGED if any(verdict.problems for verdict in verdicts) else Outcome.PASSED
        self.outcomes.append(outcome)
        return Result(outcome)


def report(follow):
    return follow.follower.own_verifier.report()


@pytest.mark.slow
@simulated_long
async def test_restart_neither_repeats_nor_postpones_a_verification(clusters):
    world = BackupWorld(clusters)
    checks = Checks(world)
    follow = await following(world, 10, verification=checks.schedule)
    await follow.stop()
    await asyncio.sleep(10 * INTERVAL_S)
    follow = await following(world, 5, verification=checks.schedule)
    assert checks.outcomes == [Outcome.PASSED]
    assert not report(follow).is_overdue and report(follow).passed_age_ms > 10 * INTERVAL_S * 1000
    await asyncio.sleep(10)
    assert checks.outcomes == [Outcome.PASSED] * 2
    await follow.stop()


@pytest.mark.slow
@simulated_long
async def test_damage_is_reported_until_a_new_base_has_passed(clusters):
    world = BackupWorld(clusters, "a")
    world.write("")
    checks = Checks(world)
    follow = await following(world, 10, verification=checks.schedule)
    del world.bucket.objects[layout.base_name(follow.follower.writer.index.bases[-1], 0)]
    while len(checks.outcomes) == 1:
        await asyncio.sleep(1)
    assert report(follow).is_damaged
    await asyncio.sleep(RETRY_S + 2)
    assert checks.outcomes == [Outcome.PASSED, Outcome.DAMAGED, Outcome.PASSED]
    assert not report(follow).is_damaged
    backup = await world.backup()
    assert any(verdict.problems for verdict in await verify(backup, backup.names, None)), "the old base stays damaged"
    await follow.stop()


@pytest.mark.slow
@simulated_long
async def test_lasting_damage_takes_one_base_per_interval_and_outlives_an_obstacle_and_a_restart(clusters):
    world = BackupWorld(clusters)
    checks = Checks(world)
    checks.obstacle = Outcome.DAMAGED
    follow = await following(world, INTERVAL_S - 2, verification=checks.schedule)
    assert len(checks.outcomes) > 2 and follow.follower.writer.index.last_base == 2
    await follow.stop()
    checks.obstacle = Outcome.ERROR
    follow = await following(world, 3, verification=checks.schedule)
    assert (report(follow).is_damaged, report(follow).obstacle) == (True, BackupVerification.ERROR)
    await follow.stop()


@pytest.mark.slow
@pytest.mark.parametrize("verifies_between", [True, False])
@simulated_long
async def test_verification_is_overdue_across_restarts_unless_a_writer_without_it_has_run(clusters, verifies_between):
    world = BackupWorld(clusters)
    checks = Checks(world)
    checks.obstacle = Outcome.NO_SPACE
    follow = await following(world, INTERVAL_S - 5, verification=checks.schedule)
    assert (report(follow).is_overdue, report(follow).obstacle) == (False, BackupVerification.NO_SPACE)
    await follow.stop()
    await (await following(world, 10, verification=checks.schedule if verifies_between else None)).stop()
    follow = await following(world, 3, verification=checks.schedule)
    assert report(follow).is_overdue == verifies_between
    checks.obstacle = None
    await asyncio.sleep(RETRY_S + 1)
    assert (report(follow).is_overdue, report(follow).obstacle) == (False, BackupVerification.NONE)
    await follow.stop()


def test_space_covers_the_replay_and_a_concurrent_base_of_the_current_source():
    bases = [
        Base(cluster_id=1, size_bytes=9000),
        Base(cluster_id=2, size_bytes=5000),
        Base(cluster_id=2, size_bytes=100, changes_bytes=30),
        Base(cluster_id=2, size_bytes=1, changes_bytes=35, timeline=7),
    ]
    assert needed_bytes(Index(timelines=[Timeline(cluster_ids=[1, 2])], bases=bases), 40) == MARGIN_BYTES + 210


def test_lack_of_space_starts_nothing(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=999))
    result = asyncio.run(verify_newest(None, None, 1000))
    assert result.outcome is Outcome.NO_SPACE and "TMPDIR" in result.detail


def periods(*verdicts):
    return json.dumps({"periods": [{"bases": bases, "problems": problems} for bases, problems in verdicts]})


@pytest.mark.parametrize(
    ("exit_code", "output", "errors", "expected"),
    [
        (0, periods((1, []), (1, [])), "", (Outcome.PASSED, "")),
        (1, periods((1, []), (0, ["missing"])), "Error: damaged", (Outcome.DAMAGED, "missing")),
        (0, periods((1, []), (0, [])), "", (Outcome.ERROR, "it has not replayed every keyspace")),
        (1, "", "Warning: slow\nError: unreachable\n", (Outcome.ERROR, "unreachable")),
        (-9, "", "", (Outcome.ERROR, "its process has exited with -9")),
    ],
)
def test_only_a_replay_of_every_keyspace_passes(exit_code, output, errors, expected):
    assert read_result(exit_code, output, errors) == expected


@pytest.mark.timed  # A verification has the lowest priority, so it gets almost no CPU beside the parallel stages.
def test_status_shows_a_real_verification_and_its_damage(tmp_path):
    location = tmp_path / "backup"
    (tmp_path / "keys").write_text(os.urandom(32).hex())
    flags = [f"--encryption-key-file={tmp_path}/keys", "--verify-interval=1s"]

    def status():
        return json.loads(ctl(server, "cluster status -w json").out)

    def is_damaged():
        for part in location.glob("bases/*/0"):  # The backup replaces each damaged base.
            part.unlink(missing_ok=True)
        return [problem["kind"] for problem in status()["problems"]] == ["backup_damaged"]

    with start_in_process() as server, live.following(location, f"--endpoints={server.address}", *flags):
        wait_for(lambda: ", and was verified " in status()["readiness"]["restore"]["text"])
        wait_for(is_damaged)
