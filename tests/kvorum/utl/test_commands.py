"""The `kvorumutl` commands that can be tested without etcd."""

import os
import random
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from kvorum.base.cli.commands import Command, load_handler
from kvorum.base.cli.main import run
from kvorum.base.etcd_files.writer import write_database
from kvorum.node.apply.mvcc.database import Cursor, Database, Position
from kvorum.node.apply.mvcc.message import encode_key_value
from kvorum.node.apply.mvcc.rows import encode_revision_mark
from kvorum.node.datadir import lock
from kvorum.utl.command import ROOT
from loadtest.harness.launcher import Kind
from tests.crash.small_disk import SmallDisk
from tests.kvorum.utl.commands import TOOLS

pytestmark = pytest.mark.live


def commands(group: Command = ROOT) -> list[Command]:
    found = [leaf for command in group.commands for leaf in commands(command)]
    return found or [group]


@pytest.mark.parametrize("command", commands(), ids=lambda command: command.name)
def test_every_kvorumutl_command_has_a_handler(command: Command) -> None:
    assert callable(load_handler(command))


def test_kvorumutl_version_prints_release_and_api_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(ROOT, ["version"]) == 0
    version_line, api = capsys.readouterr().out.splitlines()
    assert version_line.startswith("kvorumutl version: ")
    assert api == "API version: 3.7"


def test_kvorumutl_options_lists_the_global_flags(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(ROOT, ["options"]) == 0
    assert "--timeout duration" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["defrag"], 1, 'required flag(s) "data-dir" not set'),
        (["migrate"], 1, 'required flag(s) "from" not set'),
        (["migrate", "--from", "a", "b"], 128, "migrate takes no arguments, only flags"),
        (["hashkv"], 1, "accepts 1 arg(s), received 0\nUsage: kvorumutl hashkv"),
        (["hashkv", "a", "-w", "protobuf"], 4, "unsupported output format"),
        (["snapshot", "restore"], 128, "snapshot restore requires exactly one argument"),
        (["snapshot", "restore", "a", "--bump-revision", "-1"], 1, "invalid argument"),
        (["snapshot", "restore", "a", "--initial-cluster", "nonsense"], 1, ""),
    ],
)
def test_kvorumutl_rejects_invalid_arguments_with_exit_code_and_message(
    arguments: list[str], code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(ROOT, arguments) == code
    assert capsys.readouterr().err.startswith(f"Error: {message}")


@pytest.mark.slow
def test_offline_defrag_shrinks_the_database_and_rejects_a_locked_data_dir(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "member" / "db"
    path.parent.mkdir()
    with closing(Database(str(path))) as database:
        rows = [(b"k%d" % number, random.randbytes(1000)) for number in range(2000)]
        database.write_unbatched(rows)
        database.flush()
        database.write_unbatched((row, None) for row, _ in rows)
        database.commit(Position(Cursor(7), 5, 0))
        database.flush()
        before = database.files.size_bytes
    held = lock(str(tmp_path))
    assert run(ROOT, ["defrag", "--data-dir", str(tmp_path), "--timeout", "10ms"]) == 1
    assert f"data directory {tmp_path} is in use by another process" in capsys.readouterr().err
    os.close(held)
    assert run(ROOT, ["defrag", "--data-dir", str(tmp_path)]) == 0
    assert capsys.readouterr().out == ""
    with closing(Database(str(path))) as database:
        assert database.position.cursor == Cursor(7)
        assert database.files.size_bytes < before / 10


def test_offline_defrag_rejects_etcd_and_non_kvorum_data_dirs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(ROOT, ["defrag", "--data-dir", str(tmp_path)]) == 1
    assert "is not a kvorum data directory" in capsys.readouterr().err
    snap = tmp_path / "member" / "snap"
    snap.mkdir(parents=True)
    (snap / "db").write_bytes(b"")
    assert run(ROOT, ["defrag", "--data-dir", str(tmp_path)]) == 1
    assert "is an etcd data directory: use etcdutl" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.root
def test_restore_onto_full_disk_reports_no_space_and_leaves_no_files(tmp_path: Path) -> None:
    """The error is one line, and no files are left behind."""
    with (tmp_path / "snapshot.db").open("w+b") as file:
        rows = (
            (encode_revision_mark(number, 0), encode_key_value(b"%d" % number, number, number, 1, bytes(1000), 0))
            for number in range(2, 9000)
        )
        write_database(file, [(b"key", rows), (b"meta", [])])
    disk = SmallDisk(tmp_path / "disk", 80 << 20)
    try:
        for leave_bytes in (2 << 20, 30 << 20):  # for the database, and for the log as well
            (disk.host_path / "filler").unlink(missing_ok=True)
            disk.fill(leave_bytes)
            command = [*TOOLS[Kind.KVORUM], "snapshot", "restore", "--skip-hash-check", str(tmp_path / "snapshot.db")]
            result = subprocess.run(
                disk.wrap_command(*command, "--data-dir", f"{disk.path}/made"),
                capture_output=True,
                check=False,
                text=True,
            )
            assert result.returncode == 1
            *_, reason = result.stderr.splitlines()
            assert reason.startswith("Error: ")
            assert "no space left on device" in reason.lower()
            assert [path.name for path in disk.host_path.iterdir()] == ["filler"]
    finally:
        disk.close()
