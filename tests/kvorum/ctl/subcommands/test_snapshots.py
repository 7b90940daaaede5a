"""`snapshot save`: a file that the reference's tool takes for its own."""

import json
import os
import subprocess

import pytest

from loadtest.harness.launcher import etcd_tool
from tests.kvorum.ctl.side_by_side import OURS, THEIRS, run
from tests.servers import start_kvorum, start_reference


@pytest.mark.parametrize("start", [start_reference, start_kvorum])
def test_the_reference_reads_it(start, tmp_path):
    path = tmp_path / "s.db"
    with start() as server:
        for number in range(3):
            run(THEIRS, server, f"put k{number} {number}")
        said = run(OURS, server, f"snapshot save {path}")
    assert (said.status, said.out.split("\n")[0]) == (0, f"Snapshot saved at {path}")
    assert path.stat().st_mode & 0o777 == 0o600
    tool = [etcd_tool("etcdutl"), "snapshot", "status", path, "-w", "json"]
    assert json.loads(subprocess.check_output(tool))["revision"] == 4


def test_what_fails(tmp_path):
    with start_reference() as server:
        for line in (
            "snapshot save",
            f"snapshot save {tmp_path}/a/b",
            f"snapshot save --endpoints={server.address},{server.address} {tmp_path}/s.db",
        ):
            assert run(OURS, server, line).status == run(THEIRS, server, line).status, line
        address = server.address
    gone = f"snapshot save --command-timeout=300ms --endpoints={address} {tmp_path}/s.db"
    assert run(OURS, server, gone)[::2] == (5, "Error: context deadline exceeded")
    assert list(tmp_path.iterdir()) == []


def test_what_is_no_file_stays(tmp_path):
    """A device would be replaced by the snapshot."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "pipe")
    with start_reference() as server:
        for name in ("pipe", "folder", "link"):
            said = run(OURS, server, f"snapshot save {tmp_path}/{name}")
            why = f"Error: could not save the snapshot: {tmp_path}/{name}: not a regular file"
            assert (said.status, said.error) == (5, why)
        assert sorted(path.name for path in tmp_path.iterdir()) == ["folder", "link", "pipe"]
        assert (tmp_path / "pipe").is_fifo()


def test_a_link_leads_to_the_file(tmp_path):
    (tmp_path / "latest").symlink_to(tmp_path / "s.db")
    with start_reference() as server:
        assert run(OURS, server, f"snapshot save {tmp_path}/latest").status == 0
    assert (tmp_path / "latest").is_symlink()
    assert (tmp_path / "s.db").stat().st_size % 512 == 32
