"""A package is installed again beside running servers: its files vanish, and return one by one."""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import kvorum
from kvorum.embed.server import Server
from loadtest.harness import processes
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.servers import start_kvorum
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]


def install(package):
    shutil.copytree(Path(kvorum.__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__"))


@pytest.fixture
def package(tmp_path):
    install(tmp_path / "site/kvorum")
    # A new interpreter would otherwise fall back to the repository while the copy is absent.
    (tmp_path / "fallback").mkdir()
    (tmp_path / "fallback/kvorum.py").write_text("raise ImportError('kvorum is not installed')")
    return tmp_path / "site/kvorum"


def environment(package):
    path = f"{package.parent}:{package.parents[1]}/fallback"
    return {"PYTHONPATH": path, "PYTHONSAFEPATH": "1", "PYTHONPYCACHEPREFIX": ""}


def load_pages(server):
    for path in ("metrics", "console/"):
        with build_opener(ProxyHandler({})).open(f"http://{server.address}/{path}", timeout=DEADLINE_S) as response:
            assert response.read()


def restart_processes(server):
    before = set(processes.children(server.pid))
    for pid in before:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    wait_for(lambda: server.exit_reason() or set(processes.children(server.pid)) - before)


def test_imports_and_subprocesses_get_the_pinned_code_whatever_is_on_disk(package):
    script = """
import pathlib, shutil, sys, time
from kvorum.base.runtime.pinned_code import is_code_replaced, pin_code
pin_code()
package = pathlib.Path(sys.argv[1])
(package / "base/times.py").write_text("")
print(is_code_replaced())
(package / "base/durations.py").write_text("raise SystemExit('another release')")
print(is_code_replaced())
from kvorum.base.times import parse_period_ns
from kvorum.base.durations import parse_duration_ns
shutil.rmtree(package)
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.node.secret_certificates import issue_in_subprocess
files = issue_in_subprocess(ClusterSecret.create(time.time()).encode().encode(), ["a"], time.time(), 60)
print(is_code_replaced(), "peer.pem" in files, package.exists())
"""
    output = subprocess.check_output([sys.executable, "-c", script, package], env=environment(package), text=True)
    assert output.split() == ["False", "True", "False", "True", "False"]


@pytest.mark.full
def test_proxy_replaces_its_workers_while_its_files_are_absent(package, tmp_path):
    with start_kvorum() as member, closing(Proxy(Kind.KVORUM, tmp_path, [member.address], {"workers": "2"})) as proxy:
        proxy.environment = environment(package)
        proxy.start()
        shutil.rmtree(package)
        for pid in processes.children(proxy.pid):
            os.kill(pid, signal.SIGKILL)
        load_pages(proxy)


@pytest.mark.full
def test_member_runs_on_with_absent_or_identical_files_and_exits_for_another_release(package, tmp_path):
    with closing(Server(tmp_path)) as member:
        member.environment = environment(package)
        member.start()
        shutil.rmtree(package)
        load_pages(member)
        member.client().snapshot(tmp_path / "snapshot.db")  # a helper process writes it
        restart_processes(member)
        member.client(timeout=DEADLINE_S).put("k", "absent")
        install(package)
        restart_processes(member)
        member.client(timeout=DEADLINE_S).put("k", "identical")
        with (package / "errors.py").open("a") as file:
            file.write("CHANGED = True\n")
        restart_processes(member)
        assert member.exit_reason() == "status 1"
        assert "installation has changed" in member.log_tail()
