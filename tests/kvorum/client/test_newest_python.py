"""The client and kvorumctl on the newest Python, where the servers do not run. They use a server on this Python."""

import sys
from pathlib import Path

import pytest

from tests.commands import run
from tests.kvorum.client.doc_examples import write_program
from tests.tiers import ROOT

BIN = ROOT / ".venv-newest/bin"

IMPORT_KVORUMCTL = """
import importlib, importlib.util, pkgutil
import kvorum.ctl
from kvorum.base.runtime.exit import SERVER_PACKAGES
for module in pkgutil.walk_packages(kvorum.ctl.__path__, "kvorum.ctl."):
    if not module.name.endswith(".locust_config"):
        importlib.import_module(module.name)
print([name for name in SERVER_PACKAGES if importlib.util.find_spec(name)])
"""

USER_TEST = """
import os

def test_client(kvorum_client):
    kvorum_client.put("mode", "fast")
    assert kvorum_client.get("mode").text == "fast"
    os.chdir("/")

def test_cluster(kvorum_cluster):
    assert kvorum_cluster.leader() in kvorum_cluster.members
"""

pytestmark = [
    pytest.mark.live,
    pytest.mark.slow,
    pytest.mark.real_exec,
    pytest.mark.skipif(not BIN.exists(), reason="needs .venv-newest: see docs/contributing.md"),
]


def test_client_modules_import_and_manual_examples_run_without_deprecation_warnings(kvorum_server, tmp_path):
    write_program(kvorum_server, tmp_path)
    result = run([BIN / "python", "-W", "error::DeprecationWarning", "program.py"], cwd=tmp_path)
    assert "host-1, busy" in result.stdout


def test_kvorumctl_writes_reads_and_locks(kvorum_server):
    ctl = [BIN / "kvorumctl", f"--endpoints={kvorum_server.address}"]
    assert run([*ctl, "put", "newest", "value"]).stdout == "OK\n"
    assert run([*ctl, "get", "newest"]).stdout == "newest\nvalue\n"
    assert run([*ctl, "lock", "name", "echo", "inside"]).stdout == "inside\n"


def test_member_names_the_python_to_use_and_writes_nothing(tmp_path):
    result = run([BIN / "kvorum"], 1, cwd=tmp_path)
    version = (ROOT / ".python-version").read_text().strip()
    assert f"use Python {version} or the release archive" in result.stderr
    assert f"uv tool install --python {version} ." in result.stderr
    assert "discovery failed" not in result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("server", ["grpc-proxy", "gateway"])
def test_proxy_and_gateway_name_the_extra_that_they_need(server):
    assert "pip install '.[server]'" in run([BIN / "kvorum", server, "start"], 1).stderr


def test_all_of_kvorumctl_imports_without_the_servers_packages():
    assert run([BIN / "python", "-c", IMPORT_KVORUMCTL]).stdout == "[]\n"


@pytest.mark.parametrize("source", ["option", "variable"])
def test_fixtures_start_the_program_of_another_python(source, tmp_path):
    (tmp_path / "test_user.py").write_text(USER_TEST)
    (tmp_path / "member").symlink_to(Path(sys.executable).with_name("kvorum"))
    command = [BIN / "python", "-m", "pytest", "-p", "no:cacheprovider"]
    assert "to pytest as --kvorum-program" in run(command, 1, cwd=tmp_path).stdout
    if source == "option":
        command.append("--kvorum-program=./member")
    else:
        command = ["env", "KVORUM_SERVER_PROGRAM=./member", *command]
    assert "2 passed" in run(command, cwd=tmp_path).stdout


def test_embedded_server_names_the_python_to_use_before_it_starts(tmp_path):
    program = "from kvorum.embed import Server, StartError\ntry: Server()\nexcept StartError as error: print(error)"
    result = run([BIN / "python", "-c", program], cwd=tmp_path)
    assert result.stdout.startswith("the required package rocksdict is not installed; it has no build for Python")
