"""Whole runs whose verdict must match the load that they generated."""

import contextlib
import json
import re
import signal
import time
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from loadtest.harness.launcher import Port, wait_until
from tests.kvorum.locust.runs import TIMEOUT_S, command, running
from tests.servers import start_kvorum
from tests.waiting import wait_for

pytestmark = [pytest.mark.live, pytest.mark.real_exec, pytest.mark.full]

SLOW_CALLS = """
import asyncio
from kvorum.locust.client import ReportingCore
from kvorum.client.layers.namespace import PrefixedCore

call = PrefixedCore.call

async def slow_call(core, *arguments, **options):
    if isinstance(core, ReportingCore) and not core.run.reporter.is_muted:
        core.count = getattr(core, "count", 0) + 1
        await asyncio.sleep({delay})
    return await call(core, *arguments, **options)

PrefixedCore.call = slow_call
"""


@contextlib.contextmanager
def run_with(code, folder, scenario, *options):
    """Runs a scenario in a process that has executed `code`."""
    (folder / "changed.py").write_text(f"from kvorum.locust.scenarios.{scenario} import *\n{code}")
    with command(folder, "changed.py", "--figures=results.json", *options) as test:
        yield test


@pytest.mark.parametrize(
    ("scenario", "options", "requested"),
    [
        ("watch_fan_out", ("--writers=2", "--user-rate=500", "--processes=2"), r"(1,0|9)\d\d"),
        ("lease_keep_alive", ("--leases=1", "--interval=0.01", "--turnover=1"), r"[34]\d\d"),
    ],
)
def test_large_shortfall_of_the_rate_fails_the_run(scenario, options, requested, endpoints, tmp_path):
    options += (endpoints, "--users=4", "--duration=2s")
    with run_with(SLOW_CALLS.format(delay=0.05), tmp_path, scenario, *options) as test:
        test.expect_status(1)
    assert re.search(rf"Rate: [\d.]+ of {requested} requested tasks per second", test.output), test.output
    assert "--min-rate" in test.errors
    figures, [step] = test.figures, test.figures["steps"]
    assert figures["verdict"] == f"{scenario}: FAILED" and (step["users"], step["rates"]) == (4, figures["rates"])
    assert 0 < figures["rates"]["achieved"] < figures["rates"]["requested"] / 2
    assert figures["warnings"] == re.findall(r"^Warning: .*", test.output, re.MULTILINE)


OWN_WAIT_TIME = """
from locust import between, constant, constant_pacing, constant_throughput, task
from kvorum.locust import User

class Reader(User):
    wait_time = {}

    @task
    def read(self):
        self.client.get("key")
"""


@pytest.mark.parametrize(
    ("wait_time", "options", "requested", "status"),
    [
        ("constant_throughput(100)", (), 200, 1),
        ("constant_pacing(0.01)", ("--processes=2", "--user-rate=1"), 200, 1),
        ("constant_pacing(2)", (), 1, 0),
        ("constant_pacing(0)", (), None, 0),
        ("between(0.001, 0.002)", ("--user-rate=200",), None, 0),
        ("constant(0)", (), None, 0),
    ],
)
def test_own_wait_time_is_judged_by_the_rate_it_requests(wait_time, options, requested, status, endpoints, tmp_path):
    (tmp_path / "own.py").write_text(OWN_WAIT_TIME.format(wait_time) + SLOW_CALLS.format(delay=0.05))
    with command(
        tmp_path, "own.py", endpoints, "--users=2", "--duration=2s", "--figures=results.json", *options
    ) as test:
        test.expect_status(status)
    rates = test.figures["rates"]
    assert (rates and rates["requested"]) == (requested and pytest.approx(requested, rel=0.3))
    assert ("--min-rate" in test.errors) == bool(status)
    assert ("--user-rate has no effect on users with their own wait_time: Reader" in test.output) == bool(options)


def test_run_that_starts_few_of_its_users_fails(endpoints, tmp_path):
    options = ("--users=1000", "--spawn-rate=2", "--duration=1s", "--user-rate=5", "--keys=1")
    with command(tmp_path, "mixed_kv", endpoints, *options) as test:
        test.expect_status(1)
    assert "of 1,000 users started" in test.output


@pytest.mark.parametrize(
    ("scenario", "options"), [("watch_fan_out", ("--watches=2",)), ("fleet", ("--processes=2", "--storm-interval=0"))]
)
def test_reset_stats_leaves_out_connections_and_first_lists(scenario, options, endpoints, tmp_path):
    options += (endpoints, "--users=3", "--duration=2s", "--reset-stats", "--min-rate=0", "--user-rate=10")
    with run_with(SLOW_CALLS.format(delay="0.6 * (core.count <= 3)"), tmp_path, scenario, *options) as test:
        test.expect_status(0)
    assert {name for name, row in test.rows.items() if row["count"]} == {"Put", "Watch event"}


SLOW_SETUP = """
import time
from locust import events

{}
def prepare(run=None, environment=None):
    print("run time:", (environment or run.environment).parsed_options.run_time)
    time.sleep(2)
"""


@pytest.mark.parametrize(
    ("code", "options"),
    [
        (SLOW_SETUP.format("") + "FanOut.prepare = prepare", ()),
        (SLOW_SETUP.format("@events.test_start.add_listener"), ()),
        (SLOW_SETUP.format("") + "FanOut.prepare = prepare", ("--web", "--autostart", "--autoquit=0")),
    ],
    ids=["prepare", "test_start", "autostart"],
)
def test_duration_begins_after_the_initial_data(code, options, endpoints, tmp_path):
    with Port() as port:
        options += (endpoints, f"--web-port={port.number}", "--users=2", "--duration=1s", "--min-rate=0")
        with run_with(code, tmp_path, "watch_fan_out", *options) as test:
            test.expect_status(0)
    assert test.rows["Put"]["count"] > 0 and "run time: 1\n" in test.output


def test_duration_from_the_web_form_begins_after_the_initial_data(endpoints, tmp_path):
    code = SLOW_SETUP.format("") + "FanOut.prepare = prepare"
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(Port()).number
        options = (endpoints, "--web", f"--web-port={port}", "--min-rate=0")
        test = stack.enter_context(run_with(code, tmp_path, "watch_fan_out", *options))

        def request(path, **form):
            url, body = f"http://127.0.0.1:{port}{path}", urlencode(form).encode() or None
            with contextlib.suppress(OSError), build_opener(ProxyHandler({})).open(url, body, TIMEOUT_S) as response:
                return json.load(response)

        wait_until(lambda: request("/stats/requests"), "the web UI", TIMEOUT_S)
        assert not request("/swarm", user_count=2, spawn_rate=2, run_time="soon")["success"]
        assert request("/swarm", user_count=2, spawn_rate=2, run_time="1s")["success"]
        wait_until(lambda: request("/stats/requests")["state"] == "stopped", "the end", TIMEOUT_S)
        test.process.terminate()
        test.expect_status(0)
    assert test.rows["Put"]["count"] > 0


def test_sigterm_to_a_worker_that_has_not_heard_of_the_run_interrupts_it(endpoints, tmp_path):
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(Port()).number
        options = ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port}", "--expect-workers=2")
        master = stack.enter_context(
            running(tmp_path / "master", "mixed_kv", endpoints, *options, "--user-rate=20", quits=False)
        )
        options = ("--worker", "--processes=2", f"--master-port={port}")
        faults = ["terminate_before_first_sync"]
        workers = stack.enter_context(running(tmp_path / "workers", "mixed_kv", *options, faults=faults))
        master.expect_status(130)
        workers.expect_status(0)


SHAPE = """
from locust import LoadTestShape

class Shape(LoadTestShape):
    def tick(self):
        count = self.runner.stats.get("Watch event", "event").num_requests
        if count:
            print("the shape has", self.runner.user_count, "users", flush=True)
        return None if count and {ends} else (3, 10)
"""


@pytest.mark.parametrize("status", [0, 130])
def test_scenario_runs_with_a_shape(status, endpoints, tmp_path):
    (tmp_path / "shape.py").write_text(SHAPE.format(ends=not status))
    options = ("-f", "shape.py", "--duration=0", "--keys=3", "--min-rate=0")
    with command(tmp_path, "watch_fan_out", endpoints, *options) as test:
        wait_until(lambda: "shape has 3 users" in test.output or test.process.poll() is not None, "users", TIMEOUT_S)
        if status:
            test.process.send_signal(signal.SIGINT)
        test.expect_status(status)
    assert "the shape has 3 users" in test.output


@pytest.mark.timed
def test_frozen_member_fails_the_latency_limit_of_a_paced_run(tmp_path):
    """Only one call of 240 is in flight during the freeze, but an eighth of all are due then."""
    options = ("--users=1", "--user-rate=100", "--duration=12s", "--keys=1", "--read-ratio=0", "--max-p99=500ms")
    with start_kvorum() as member, member.client() as db:  # noqa: SIM117
        with command(tmp_path, "mixed_kv", f"--endpoints={member.address}", *options, "--min-rate=0") as test:
            wait_for(lambda: db.status().revision > 20)
            member.suspend()
            time.sleep(1.5)
            member.resume()
            test.expect_status(1)
    assert re.search(r"the p99 of Put is [\d,]+ ms, above 500 ms", test.output), test.output
