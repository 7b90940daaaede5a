"""`snapshot save` writes a file that etcdutl accepts."""

import json
import os
import subprocess

import pytest

from loadtest.harness.launcher import etcd_tool
from tests.kvorum.ctl.side_by_side import ETCDCTL, KVORUMCTL, UNUSED_ADDRESS, run
from tests.servers import start_etcd, start_kvorum

pytestmark = pytest.mark.live


@pytest.mark.smoke
@pytest.mark.parametrize("start", [start_etcd, start_kvorum])
def test_saved_snapshot_is_private_and_readable_by_etcdutl(start, tmp_path):
    path = tmp_path / "s.db"
    with start() as server:
        for number in range(3):
            run(ETCDCTL, server, f"put k{number} {number}")
        result = run(KVORUMCTL, server, f"snapshot save {path}")
    assert (result.status, result.out.split("\n")[0]) == (0, f"Snapshot saved at {path}")
    assert path.stat().st_mode & 0o777 == 0o600
    tool = [etcd_tool("etcdutl"), "snapshot", "status", path, "-w", "json"]
    assert json.loads(subprocess.check_output(tool))["revision"] == 4


@pytest.mark.slow
def test_failed_snapshot_save_exits_like_etcdctl_and_leaves_no_file(tmp_path):
    with start_etcd() as server:
        for line in (
            "snapshot save",
            f"snapshot save {tmp_path}/a/b",
            f"snapshot save --endpoints={server.address},{server.address} {tmp_path}/s.db",
        ):
            assert run(KVORUMCTL, server, line).status == run(ETCDCTL, server, line).status, line
    unreachable_line = f"snapshot save --command-timeout=300ms --endpoints={UNUSED_ADDRESS} {tmp_path}/s.db"
    assert run(KVORUMCTL, server, unreachable_line)[::2] == (5, "Error: context deadline exceeded")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_snapshot_save_does_not_overwrite_pipes_or_directories(tmp_path):
    """Otherwise the snapshot would replace a device file."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "pipe")
    with start_etcd() as server:
        for name in ("pipe", "folder", "link"):
            result = run(KVORUMCTL, server, f"snapshot save {tmp_path}/{name}")
            message = f"Error: could not save the snapshot: {tmp_path}/{name}: not a regular file"
            assert (result.status, result.error) == (5, message)
        assert sorted(path.name for path in tmp_path.iterdir()) == ["folder", "link", "pipe"]
        assert (tmp_path / "pipe").is_fifo()


@pytest.mark.slow
def test_snapshot_save_follows_a_symlink(tmp_path):
    (tmp_path / "latest").symlink_to(tmp_path / "s.db")
    with start_etcd() as server:
        assert run(KVORUMCTL, server, f"snapshot save {tmp_path}/latest").status == 0
    assert (tmp_path / "latest").is_symlink()
    assert (tmp_path / "s.db").stat().st_size % 512 == 32
