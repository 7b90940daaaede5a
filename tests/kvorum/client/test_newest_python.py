"""The client and kvorumctl on the newest Python, where the servers do not run. They use a server on this Python."""

import pytest

from tests.commands import run
from tests.kvorum.client.doc_examples import write_program
from tests.tiers import ROOT

BIN = ROOT / ".venv-newest/bin"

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
    assert not list(tmp_path.iterdir())


def test_embedded_server_names_the_python_to_use_before_it_starts(tmp_path):
    program = "from kvorum.embed import Server, StartError\ntry: Server()\nexcept StartError as error: print(error)"
    result = run([BIN / "python", "-c", program], cwd=tmp_path)
    assert result.stdout.startswith("the required package rocksdict is not installed; it has no build for Python")
