"""The archive's commands that start processes.

test_unpacked.py has the member and `lock`, and a smoke test of keyspaces has `cutover --stop-source`.
"""

import os
import signal
import subprocess
from contextlib import closing, contextmanager

import pytest

from kvorum.base.runtime.cpus import usable_cpus
from loadtest.harness import processes
from loadtest.harness.launcher import Kind
from loadtest.harness.proxies import Proxy
from tests.commands import TIMEOUTS, run
from tests.servers import start_kvorum
from tests.v2 import FLAGS as V2_FLAGS
from tests.v2 import V2
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [
    pytest.mark.live,
    pytest.mark.smoke,
    pytest.mark.skipif("KVORUM_TEST_ARCHIVE" not in os.environ, reason="run by `make test-dist`"),
]


@pytest.fixture(scope="module")
def member():
    with start_kvorum(V2_FLAGS) as server:
        yield server


@contextmanager
def running(command, host, log):
    """Yields the process, whose output goes to `log`. Finally interrupts it, and checks that it had no exception."""
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, **host) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            try:
                process.wait(DEADLINE_S)
            finally:
                process.kill()
    assert "Traceback" not in log.read_text()


def kvorumctl(root, member):
    return [root / "bin/kvorumctl", f"--endpoints={member.address}", *TIMEOUTS]


@pytest.mark.skipif(usable_cpus() < 2, reason="`check` starts workers only with several cores")
@pytest.mark.parametrize("check", ["perf", "datascale"])
def test_large_check_writes_from_its_workers_and_cleans_up(root, host, member, tmp_path, check):
    command, log = [*kvorumctl(root, member), "check", check, "--load=l", f"--prefix={check}/"], tmp_path / "log"
    with member.client() as db:
        with running(command, host, log) as process:
            wait_for(lambda: process.poll() is not None or db.count(prefix=f"{check}/"))
            assert process.poll() is None, log.read_text()
            assert len(processes.children(process.pid)) >= 2
        assert db.count(prefix=f"{check}/") == 0


def test_load_test_searches_with_workers_and_writes_its_report(root, host, member, tmp_path):
    (tmp_path / "cwd").mkdir()  # Locust lets a locustfile import from the working directory.
    options = ["--find-max", "--users=2", "--max-users=3", "--duration=1s", "--processes=2", "--min-rate=0"]
    command = [*kvorumctl(root, member), "loadtest", "watch_fan_out", *options, "--html=report.html"]
    assert "holds at least 3 users" in run(command, cwd=tmp_path / "cwd", env=host["env"]).stderr
    assert "Watch event" in (tmp_path / "cwd/report.html").read_text()


def test_watch_runs_a_program_with_the_callers_variables(root, host, member, tmp_path):
    with member.client() as db:
        revision = db.put("watched", "value").revision
    command = [*kvorumctl(root, member), "watch", f"--rev={revision}", "watched", "--", "/usr/bin/env"]
    with running(command, host, log := tmp_path / "log"):
        wait_for(lambda: "ETCD_WATCH_KEY" in log.read_text())
    assert {f"{name}={value}" for name, value in host["env"].items()} <= set(log.read_text().splitlines())


def test_v2_exec_watch_runs_a_program(root, host, member, tmp_path):
    host["env"]["ETCDCTL_API"] = "2"
    command = [root / "bin/kvorumctl", f"--endpoints=http://{member.address}", "--no-sync"]
    command += ["exec-watch", "/watched", "--", "/usr/bin/env"]
    with running(command, host, log := tmp_path / "log"), V2(member.address) as db:
        wait_for(lambda: db.set("/watched", "value") and "ETCD_WATCH_KEY" in log.read_text())


def test_proxy_starts_workers_and_creates_its_certificate(root, host, member, tmp_path):
    with closing(Proxy(Kind.KVORUM, tmp_path, [])) as unstarted:  # It only supplies a free port.
        flags = [f"--endpoints={member.address}", f"--listen-addr={unstarted.address}", "--workers=2", "--auto-tls"]
        with running([root / "bin/kvorum", "grpc-proxy", "start", *flags], host, log := tmp_path / "log"):
            wait_for(lambda: Proxy.ready_message in log.read_text())
            client = [root / "bin/kvorumctl", f"--endpoints=https://{unstarted.address}", *TIMEOUTS]
            assert run([*client, "--insecure-skip-tls-verify", "put", "key", "value"], **host).stdout == "OK\n"


def test_backup_verifies_itself_in_a_process(root, host, member, tmp_path):
    command = [*kvorumctl(root, member), "backup", "follow", f"--to={tmp_path}/backup", "--verify-interval=24h"]
    with running(command, host, log := tmp_path / "log"):
        wait_for(lambda: "Verified the newest base" in log.read_text())
