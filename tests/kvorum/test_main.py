"""The command `kvorum`: its first argument chooses what runs."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from kvorum import __main__ as command
from kvorum.base.runtime.exit import SERVER_PACKAGES, STORE_PACKAGE
from kvorum.node.flags.help import USAGE
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

ROOT = Path(__file__).parents[2]


def kvorum(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "kvorum", *arguments],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.mark.parametrize("name", sorted(command.COMMANDS))
def test_each_kvorum_subcommand_prints_help(name: str) -> None:
    result = kvorum(name, "start", "--help")
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.startswith(f"Usage: kvorum {name} start")
    assert "--listen-addr" in result.stdout


def test_kvorum_without_subcommand_runs_the_member() -> None:
    result = kvorum("--version")
    assert result.returncode == 0
    assert result.stdout.startswith("etcd Version: ")


def test_subcommand_is_recognised_only_as_the_first_argument() -> None:
    result = kvorum("--name", "gateway", "--nope")
    assert result.returncode == 2
    assert result.stderr.startswith("flag provided but not defined: -nope\n")


@pytest.mark.parametrize("name", sorted(command.COMMANDS))
def test_member_help_lists_every_subcommand(name: str) -> None:
    assert f"  kvorum {name}\n" in USAGE


def test_console_script_entry_point_is_kvorum_main() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["scripts"]["kvorum"] == f"{command.__name__}:{command.main.__name__}"


def test_extra_server_has_what_python_3_15_leaves_out_apart_from_the_store():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]

    def selected(requirements, version):
        environment = {"sys_platform": "linux", "python_version": version}
        parsed = map(Requirement, requirements)
        return {(one.name, one.specifier) for one in parsed if not one.marker or one.marker.evaluate(environment)}

    left_out = selected(project["dependencies"], "3.14") - selected(project["dependencies"], "3.15")
    extra = selected(project["optional-dependencies"]["server"], "3.15")
    assert [name for name, _ in left_out - extra] == [STORE_PACKAGE] and extra <= left_out
    assert {name.removeprefix("py") for name, _ in extra} == set(SERVER_PACKAGES)
