"""`kvorum.embed` and its pytest plugin."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

from kvorum import TLS
from kvorum.embed import Cluster, Server, StartError
from loadtest.harness import processes
from loadtest.harness.launcher import etcd_tool, wait_until

pytestmark = [pytest.mark.live, pytest.mark.real_exec]

ROOT = Path(__file__).parents[2]

UNUSED = """
import sys
assert {name for name in sys.modules if name.startswith("kvorum")} == {"kvorum", "kvorum.pytest_plugin"}
"""

PARENT = """
import os, sys, threading, kvorum
server = kvorum.embed.Server(sys.argv[1])
thread = threading.Thread(target=server.start)
thread.start()
thread.join()
if os.fork() == 0:
    server.close()
    server.client(timeout=20).put("alive", "after the thread's exit and the child's close")
    print(server.pid, flush=True)
sys.stdin.read()
"""


@pytest.mark.full
def test_pytest_examples_in_docs_pass_and_plugin_imports_no_server_code(tmp_path):
    code = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "testing.md").read_text(), re.DOTALL)
    (tmp_path / "test_app.py").write_text("\n".join([UNUSED, *code]))
    (temporary := tmp_path / "tmp").mkdir()
    plugin = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"]["kvorum"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": str(temporary), "ETCD_NAME": "other"}
    command = [sys.executable, "-m", "pytest", "-Werror", "-p", plugin]
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0 and "4 passed" in result.stdout, result.stdout + result.stderr
    assert not list(temporary.iterdir())


@pytest.mark.slow
def test_embedded_server_exits_when_parent_is_killed_despite_a_forked_child(tmp_path):
    command = [sys.executable, "-c", PARENT, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        supervisor = int(parent.stdout.readline())
        pids = [os.getpgid(supervisor), *processes.tree(supervisor)]
        assert len(pids) >= 6
        os.kill(supervisor, signal.SIGSTOP)
        parent.kill()
        wait_until(lambda: not any(map(processes.is_alive, pids)), "the member to exit")
    with Server(tmp_path) as server:
        assert server.client().get("alive")


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Server, Cluster])
def test_failed_embedded_start_reports_cause_and_leaves_no_files_or_processes(kind, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = set(processes.children(os.getpid()))
    with pytest.raises(StartError, match="no-such-flag"), kind(flags={"no-such-flag": 1}):
        pass
    with pytest.raises(FileNotFoundError), kind(program=["no-such-program"]):
        pass
    assert not list(tmp_path.iterdir())
    assert set(processes.children(os.getpid())) <= before


@pytest.mark.smoke
@pytest.mark.parametrize("program", [[], [str(etcd_tool("etcd"))]], ids=["kvorum", "etcd"])
def test_embedded_server_starts_with_auto_tls_and_error_log_level(program):
    with Server(
        flags={"auto-tls": True, "--log-level": "error", "cors": ["http://a:1", "http://b:1"]}, program=program
    ) as server:
        assert server.client(tls=TLS(verify=False)).put("a", "1").revision == 2
        assert "--cors=http://a:1,http://b:1" in server.command()
        with pytest.raises(RuntimeError, match="already running"):
            server.start()
        server.kill()
    with pytest.raises(RuntimeError, match="closed"):
        server.start()
