"""A backup of format 2 stays readable, and `backup follow` continues one of format 1.

The fixture has 60 puts of the key "k" by two writers, and then the keyspace "alpha" with a quota. The second writer's
clock was 30 days ahead for three seconds. `test_commands.py` reads the fixture of format 1.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.pb.backup_pb2 import Index, Manifest
from kvorum.tools.backup import layout
from kvorum.tools.backup.reader import Target
from kvorum.tools.backup.stores.objects import Objects
from loadtest.harness.launcher import server_environment
from tests.archives import unpack
from tests.kvorum.tools.backup.live import TIMEOUTS, following, offline, periods, wait_for_revision
from tests.kvorum.tools.backup.snapshots import live_keys, opened
from tests.kvorum.tools.backup.world import DAY_MS, Access, BackupWorld, inline, load, now_ms
from tests.kvorum.tools.backup.world import following as simulated_following
from tests.kvorum.tools.replication.harness import simulated
from tests.servers import start_kvorum
from tests.upgrade.releases import export_source_tree

pytestmark = pytest.mark.live

FORMAT_1_COMMIT = "b92d90c"
AT_REVISION_31 = "2026-12-27T00:39:03.278Z"


@pytest.mark.smoke
def test_fixture_of_format_2_verifies_and_has_its_times_and_settings(tmp_path):
    unpack(Path(__file__).with_name("format_2.tar.xz"), tmp_path)
    source = f"--from={tmp_path}/backup"
    (warning,) = offline(f"verify {source} -w json")["warnings"]
    assert "720h0m0s ahead" in warning and periods(tmp_path / "backup") == [(1, 61)]
    assert "revision 31," in offline(f"export {source} --to-time={AT_REVISION_31} {tmp_path}/all.db")
    offline(f"export {source} --keyspace=alpha {tmp_path}/alpha.db")
    with opened(tmp_path / "alpha.db") as file:
        assert file.original.settings.quota_bytes == 9 << 20


async def rewrite_in_format_1(bucket, last_time_error_ms):
    """A single writer's backup times are Unix times, so only the additions of format 2 have to go."""
    objects = Objects(Access(bucket), None, offload=inline)
    for name in list(bucket.objects):
        if name.startswith((layout.SIGNPOSTS, layout.RESERVE)):
            del bucket.objects[name]
        elif name.startswith((layout.MANIFESTS, layout.INDEXES)):
            is_manifest = name.startswith(layout.MANIFESTS)
            message = (Manifest if is_manifest else Index).FromString(await objects.read(name))
            message.ClearField("clock_ms" if is_manifest else "eras")
            if is_manifest:
                message.format, message.current_ms = 1, message.current_ms + last_time_error_ms
            del bucket.objects[name]
            await objects.write(name, message.SerializeToString())


@pytest.mark.slow
@pytest.mark.parametrize("error_ms", [0, 30 * DAY_MS], ids=["right clock", "it ended with a wrong clock"])
@simulated
async def test_format_1_is_continued_and_pruned_on_time(clusters, tmp_path, error_ms):
    world = BackupWorld(clusters, "a")
    follow = await simulated_following(world, retention_ms=40_000)
    await load(world, ["a"], 28, per_second=3)
    revision = world.write("a")
    await asyncio.sleep(1)
    before = Target(time_ms=now_ms() - 700)
    await follow.stop()
    await rewrite_in_format_1(world.bucket, error_ms)
    follow = await simulated_following(world, retention_ms=40_000)
    await load(world, ["a"], 5, seed=1, per_second=3)
    assert (await world.periods("a"))[0][0] == 2 and now_ms() - follow.follower.writer.restorable_ms < 3000
    assert (await world.assert_exports("a", before, tmp_path)).revision == revision
    await asyncio.sleep(40)
    await follow.stop()
    ((first, last),) = await world.periods("a")
    assert first > 2 and last == world.records["a"].revision
    assert layout.manifest_name(1) not in world.bucket.objects and len(world.bucket.names(layout.MANIFESTS)) < 60
    await world.assert_verifies()


@pytest.mark.full
@pytest.mark.always
def test_running_writer_of_the_previous_release_is_taken_over_and_its_backup_exports(tmp_path):
    backup, tree = tmp_path / "backup", export_source_tree(FORMAT_1_COMMIT, tmp_path)
    old = [sys.executable, "-c", "from kvorum.ctl.command import main; main()", "backup"]
    options = {"env": {**server_environment(), "PYTHONPATH": str(tree)}, "cwd": tree}

    def exported(flags=""):
        offline(f"export --from={backup} {flags} {tmp_path}/export.db")
        with opened(tmp_path / "export.db") as file:
            return [kv.value for kv in live_keys(file)]

    with start_kvorum() as server, server.client() as db:
        endpoints = f"--endpoints={server.address}"
        with subprocess.Popen([*old, "follow", f"--to={backup}", endpoints, *TIMEOUTS], **options) as previous:
            try:
                wait_for_revision(backup, 1)
                wait_for_revision(backup, db.put("k", "format 1").revision)
                assert exported() == [b"format 1"] and not (backup / layout.RESERVE).exists()
                with following(backup, endpoints):
                    assert previous.wait(120) == 6
                    wait_for_revision(backup, db.put("k", "format 2").revision)
            finally:
                previous.kill()
    assert (periods(backup), exported(), exported("--to-revision=2")) == ([(1, 3)], [b"format 2"], [b"format 1"])
    offline(f"verify --from={backup}")
    listed = subprocess.run([*old, "list", f"--from={backup}"], capture_output=True, text=True, **options)
    assert listed.returncode == 1 and "upgrade kvorum" in listed.stderr
