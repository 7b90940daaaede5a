"""Some builds of Python lack `compression.zstd`, which only a continuous backup needs."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.live


def run_without_zstd(code: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    program = f"import sys; sys.modules['_zstd'] = None; {code}"
    return subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "module",
    [
        "kvorum.install.command",
        "kvorum.ctl.subcommands.cluster.restore",
        "kvorum.ctl.subcommands.cluster.from_etcd",
        "kvorum.ctl.subcommands.revert.command",
    ],
)
def test_a_command_that_may_need_no_backup_loads(module):
    result = run_without_zstd(f"import {module}")
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize(("command", "flag"), [("follow", "--to"), ("verify", "--from")])
def test_a_backup_names_the_module_before_it_writes(command, flag, tmp_path: Path):
    directory = tmp_path / "backup"
    result = run_without_zstd("from kvorum.ctl.command import main; main()", "backup", command, f"{flag}={directory}")
    assert result.returncode != 0
    assert result.stderr.startswith("Error: this build of Python lacks the module compression.zstd")
    assert not directory.exists()
