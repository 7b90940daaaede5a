"""The client and kvorumctl without the attributes and modules that macOS and Windows lack."""

import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.kvorum.client import other_platform
from tests.kvorum.client.doc_examples import write_program
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.parametrize("platform", ["darwin", "win32"])]


def command(platform, *arguments):
    program = f"import runpy; runpy.run_path({other_platform.__file__!r}, run_name='__main__')"
    return [sys.executable, "-c", program, platform, *arguments]


def run(platform, *arguments, status=0, **options):
    result = subprocess.run(
        command(platform, *arguments), capture_output=True, text=True, timeout=DEADLINE_S, **options
    )
    assert result.returncode == status and "Traceback" not in result.stderr, result.stderr
    return result.stdout + result.stderr


@pytest.mark.rotating
def test_client_modules_import_and_manual_examples_run_on_macos_and_windows(platform, kvorum_server, tmp_path):
    write_program(kvorum_server, tmp_path)
    assert "host-1, busy" in run(platform, "program", cwd=tmp_path)


@pytest.mark.rotating
def test_kvorumctl_lock_elect_and_benchmark_work_on_macos_and_windows(platform, kvorum_server):
    ctl = (platform, "kvorum.ctl.command", f"--endpoints={kvorum_server.address}")
    assert run(*ctl, "lock", "--terminate-on-loss", "name", "echo", "inside") == "inside\n"
    assert "P99" in run(*ctl, "benchmark", "put", "--total=10")
    with subprocess.Popen(command(*ctl, "elect", "name", "me"), stdout=subprocess.PIPE) as leader:
        assert leader.stdout.readline().startswith(b"name/")
        leader.send_signal(signal.SIGINT)
        assert leader.wait(DEADLINE_S) == 0
    if platform == "win32":
        assert "not supported" in run(*ctl[:2], "--endpoints=unix:socket", "get", "a", status=128)


def test_server_exits_with_linux_required_message_on_macos_and_windows(platform):
    assert "require Linux" in run(platform, "kvorum", "--version", status=1)


def test_server_dependencies_are_not_installed_on_macos_and_windows(platform):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    requirements = map(Requirement, project["dependencies"])
    names = {
        requirement.name
        for requirement in requirements
        if not requirement.marker or requirement.marker.evaluate({"sys_platform": platform})
    }
    assert "protobuf" in names and not names & {"uvloop", "rocksdict", "pyzmq"}
