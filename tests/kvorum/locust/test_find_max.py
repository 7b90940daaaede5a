"""Whole searches of `kvorumctl loadtest --find-max`."""

import contextlib
import re
import signal
from xml.etree import ElementTree

import pytest

from kvorum import Client
from loadtest.harness.launcher import Port, wait_until
from tests.kvorum.locust.runs import TIMEOUT_S, command, unchanged
from tests.kvorum.locust.throttle import throttled
from tests.servers import start_kvorum, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.real_exec]

FIND_MAX = ("--find-max", "--duration=1s", "--figures=results.json", "--html=report.html")

CROWDED = """
from uuid import uuid4
from locust import task
from kvorum.locust import User

class Guest(User):
    def on_start(self):
        self.client.put(f"guests/{uuid4()}", "", lease=self.client.grant_lease(3600))

    @task
    def count(self):
        if self.client.count(prefix="guests/") > 2:
            self._run.reporter.fail("Guests", "too many")
"""


@pytest.mark.slow
@pytest.mark.rotating
def test_search_of_a_locustfile_on_workers_stops_at_a_failed_check_and_plots_its_steps(endpoints, tmp_path):
    (tmp_path / "crowded.py").write_text(CROWDED)
    options = (*FIND_MAX, "--users=2", "--processes=2", "--user-rate=20", "--min-rate=0")
    with command(tmp_path, "crowded.py", endpoints, *options) as test:
        test.expect_status(1)
    verdict = "load test: FAILED: holds 2 users, limited by a failed check at 3: Guests: too many"
    assert test.output.endswith(f"{verdict}\n") and test.figures["verdict"] == verdict
    assert [(step["users"], step["limit"]) for step in test.figures["steps"]] == [(2, None), (4, "check"), (3, "check")]
    assert test.figures["answer"] == {"users": 2, "up_to": 2, "at_least": False, "limit": "check"}
    report = (tmp_path / "report.html").read_text()
    throughput, latency = map(ElementTree.fromstring, re.findall(r'<svg role="img" aria-l.*?users" .*?</svg>', report))
    assert [point.get("fill") == "white" for point in throughput.iter("circle")] == [False, True, True]
    assert len(latency.findall("polyline")) == 2 and verdict in report
    assert "<h2>Operations of the step with 4 users, which failed</h2>" in report and "<script" not in report


@pytest.mark.full
@pytest.mark.timed
@pytest.mark.parametrize(("writes_per_s", "capacity"), [(22, 2), (43, 4)])
def test_search_finds_the_capacity_of_a_throttled_member(writes_per_s, capacity, endpoints, kvorum_server, tmp_path):
    """Each user writes 10 kB ten times a second."""
    options = (*FIND_MAX, "--duration=2s", "--user-rate=10", "--read-ratio=0", "--keys=1", "--value-size=10000")
    options += (f"--users={capacity * 3 // 4}", "--max-users=8", "--max-p99=500ms", "--min-rate=0.95")
    with (
        throttled(kvorum_server.address, 10_000 * writes_per_s) as address,
        command(tmp_path, "mixed_kv", f"--endpoints={address}", *options) as test,
    ):
        test.expect_status(0)
    assert test.figures["answer"] == {"users": capacity, "up_to": capacity, "at_least": False, "limit": "latency"}
    assert test.figures["rates"]["requested"] == pytest.approx(10 * capacity) and test.errors == ""


@pytest.mark.full
@pytest.mark.timed
def test_search_continues_after_a_step_has_used_up_a_tenants_rate(tmp_path):
    """Each user calls ten times a second. The limit allows a burst, which lasts for a short step with three users."""
    file = tmp_path / "tenants.yaml"
    file.write_text("tenants: [{name: a, namespace: a/, default: true, limits: {requests_per_second: 25}}]")
    options = (*FIND_MAX, "--user-rate=10", "--keys=10", "--users=6", "--max-users=6", "--min-rate=0")
    with (
        start_kvorum() as member,
        start_proxy([member.address], {"namespaces-file": str(file)}) as proxy,
        command(tmp_path, "mixed_kv", f"--endpoints={proxy.address}", *options) as test,
    ):
        test.expect_status(0)
    assert re.search(
        r"holds [234]( to [345])? users, limited by an error .* requests_per_second is 25", test.figures["verdict"]
    )


@pytest.mark.full
def test_search_against_etcd_stops_at_its_maximum(etcd_server, tmp_path):
    options = (*FIND_MAX, f"--endpoints={etcd_server.address}", "--users=1", "--max-users=3", "--min-rate=0")
    with (
        Client(etcd_server.address, timeout=DEADLINE_S) as db,
        unchanged(db),
        command(tmp_path, "watch_fan_out", *options) as test,
    ):
        test.expect_status(0)
    assert [step["users"] for step in test.figures["steps"]] == [2, 3]
    assert test.output.endswith("watch_fan_out: holds at least 3 users, limited by --max-users\n")


BUSY = """
import time
from locust import task
from kvorum.locust import User

class Busy(User):
    @task
    def compute(self):
        self.client.get("key")
        until = time.perf_counter() + 0.2 * (self.environment.runner.user_count > 1)
        while time.perf_counter() < until:
            pass
"""


@pytest.mark.full
@pytest.mark.timed
def test_saturated_generator_gives_a_lower_bound(endpoints, tmp_path):
    (tmp_path / "busy.py").write_text(BUSY)
    with command(tmp_path, "busy.py", endpoints, *FIND_MAX, "--users=1", "--user-rate=10", "--min-rate=0.5") as test:
        test.expect_status(0)
    assert "holds at least 1 user, limited by the load generator at 2" in test.figures["verdict"]


@pytest.mark.full
@pytest.mark.timed
def test_saturated_generator_does_not_hold_users_with_a_think_time(endpoints, tmp_path):
    (tmp_path / "busy.py").write_text(f"{BUSY}\nfrom locust import between\nBusy.wait_time = between(0.05, 0.15)")
    with command(tmp_path, "busy.py", endpoints, *FIND_MAX, "--users=1", "--max-users=2", "--max-p99=10s") as test:
        test.expect_status(0)
    assert "holds at least 1 user, limited by the load generator at 2" in test.figures["verdict"]


@pytest.mark.full
@pytest.mark.timed
def test_search_of_lock_contention_is_limited_by_the_wait_for_the_lock(endpoints, tmp_path):
    """Each of the 8 contenders waits for longer than the step lasts."""
    options = (*FIND_MAX, "--users=8", "--max-users=8", "--locks=1", "--hold=0.3", "--max-p99=250ms")
    with command(tmp_path, "lock_contention", endpoints, *options) as test:
        test.process.wait(TIMEOUT_S)
    first = test.figures["steps"][0]
    assert first["limit"] == "latency" and first["slowest"] == "Lock acquire" and first["p99"] > 250, test.output
    assert f"the p99 of Lock acquire is {first['p99']:,.0f} ms" in first["detail"]


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "status", "warnings"),
    [
        ("", 0, ["however slow"]),
        ("--max-p99=1m", 0, []),
        ("--user-rate=5", 0, []),
        ("--max-p99=1ns", 1, ["Set --user-rate"]),
    ],
)
def test_search_warns_of_a_missing_limit_or_rate(options, status, warnings, endpoints, tmp_path):
    options = (*FIND_MAX, "--max-users=1", "--keys=1", "--read-ratio=0", "--min-rate=0", *options.split())
    with command(tmp_path, "mixed_kv", endpoints, *options) as test:
        test.expect_status(status)
    assert re.findall("however slow|Set --user-rate", str(test.figures["warnings"])) == warnings


@pytest.mark.full
@pytest.mark.parametrize("receiver", ["master", "worker"])
def test_signal_ends_the_search_with_cleanup_and_the_steps_so_far(receiver, endpoints, tmp_path):
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(Port()).number
        options = (*FIND_MAX, "--users=2", "--min-rate=0", "--user-rate=20", "--storm-interval=0")
        options += ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port}")
        master = stack.enter_context(command(tmp_path / "master", "fleet", endpoints, *options))
        worker = stack.enter_context(command(tmp_path / "worker", "fleet", "--worker", f"--master-port={port}"))
        wait_until(lambda: "  held" in master.output or master.process.poll() is not None, "a step", TIMEOUT_S)
        (master if receiver == "master" else worker).process.send_signal(signal.SIGINT)
        master.expect_status(130)
        worker.expect_status(0)
    assert master.figures["verdict"].startswith("fleet: interrupted: holds at least ")
    assert 'id="steps"' in (master.folder / "report.html").read_text()


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("--max-users=5", "--max-users needs --find-max"),
        ("--find-max --duration=0", "needs a --duration"),
        ("--find-max --web", "cannot be combined with the web UI"),
        ("--find-max --writers=3 --max-users=3", "--max-users must be at least 4"),
    ],
)
def test_conflicting_options_are_rejected(options, error, endpoints, tmp_path):
    with command(tmp_path, "watch_fan_out", endpoints, *options.split()) as test:
        test.expect_status(128)
    assert error in test.output
