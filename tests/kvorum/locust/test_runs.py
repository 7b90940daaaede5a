"""Whole runs of `kvorumctl loadtest`, each in processes of its own."""

import contextlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import pytest

from kvorum import Client
from loadtest.harness.launcher import Kind, Port, wait_until
from loadtest.harness.processes import is_alive
from loadtest.harness.replicas import tool_path
from loadtest.harness.secure_cluster import PASSWORD, disposable_cluster
from tests.kvorum.locust.runs import EXAMPLE, OWN_KEYS, TIMEOUT_S, command, running, unchanged
from tests.servers import start_gateway, start_kvorum
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.real_exec]


@pytest.mark.full
def test_prefix_without_the_run_id_is_not_deleted(endpoints, tmp_path):
    with running(tmp_path, "mixed_kv", endpoints, until={"Range": 1}, faults=["omit_run_id_from_prefix"]) as test:
        assert test.process.wait(TIMEOUT_S) == 1
    assert "the prefix lacks the run's ID" in test.output


@pytest.mark.smoke
def test_example_reports_calls_and_event_delays_and_writes_only_under_the_prefix(endpoints, kvorum_server, tmp_path):
    with Client(kvorum_server.address, timeout=DEADLINE_S) as db:
        start = db.range(prefix="").revision
        with running(tmp_path, EXAMPLE, endpoints, "--max-p99=1h", until={"Watch event": 10, "Range": 3}) as test:
            test.expect_status(0)
        end, keys = db.range(prefix="").revision, set()
        with db.watch(prefix="", after=start) as watch:
            while watch.revision < end:
                keys |= {event.item.key for event in watch.next(30).events}
    [prefix] = re.findall(r"writes under (loadtest/\w+/) .* counts toward the cluster's quota", test.output)
    assert f"{prefix}config/mode".encode() in keys
    assert all(key.startswith(prefix.encode()) for key in keys)
    assert {"Connect", "LeaseGrant", "Put", "Range", "Watch create", "Watch event"} <= test.rows.keys()
    assert test.rows["Watch event"]["min"] > 0
    assert "Response time percentiles" in test.output
    [report] = re.findall(r"Report: (.*)\nload test: passed\n$", test.output)
    assert "Watch event" in (tmp_path / report).read_text()


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("scenario", "fault", "error"),
    [
        pytest.param("watch_fan_out", "lose_last_event", "an event was lost", marks=pytest.mark.slow),
        pytest.param("fleet", "lose_first_event", "an event was lost", marks=pytest.mark.smoke),
        pytest.param("fleet", "repeat_events", "an event was duplicated", marks=pytest.mark.full),
    ],
)
def test_planted_fault_on_worker_without_writer_fails_the_run(scenario, fault, error, endpoints, tmp_path):
    options = (endpoints, "--processes=2", "--user-rate=20", "--keys=1000", "--value-size=1")
    with running(tmp_path, scenario, *options, until={"Watch create": 3, "Watch event": 40}, faults=[fault]) as test:
        test.expect_status(1)
    assert error in test.errors
    assert test.output.count(f"{scenario}: FAILED\n") == 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("scenario", "fault", "row", "error"),
    [
        ("lock_contention", "ignore_lock_predecessors", "Range (holder)", "a lock had two holders"),
        ("mixed_kv", "read_stale_on_second_worker", "Range", "a response was stale"),
    ],
)
def test_violation_between_users_on_different_workers_fails_the_run(scenario, fault, row, error, endpoints, tmp_path):
    options = (endpoints, "--processes=2", "--users=2", "--user-rate=50")
    options += ("--hold=0.05",) if scenario == "lock_contention" else ("--read-ratio=0.5", "--keys=10")
    with running(tmp_path, scenario, *options, until={row: 60, "failures": 1}, faults=[fault]) as test:
        test.expect_status(1)
    assert error in test.errors


@pytest.mark.full
@pytest.mark.parametrize("fault", ["offset_clocks", "delay_first_sync_on_second_worker"])
def test_event_delays_are_right_when_workers_clocks_differ_or_one_reports_late(fault, endpoints, tmp_path):
    options = (endpoints, "--processes=2", "--writers=2")  # a writer and a watcher on each
    with running(tmp_path, "watch_fan_out", *options, until={"Watch event": 60}, faults=[fault]) as test:
        test.expect_status(0)
    events = test.rows["Watch event"]
    assert events["mean"] > 0
    assert events["max"] < 1800 * 1000
    assert "Watch event (unknown write)" not in test.rows


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize(
    ("number", "send", "options"),
    [
        pytest.param(signal.SIGINT, os.killpg, ("--processes=2",), id="ctrl-c-with-workers"),
        pytest.param(signal.SIGINT, os.kill, (), id="ctrl-c", marks=pytest.mark.full),
        pytest.param(signal.SIGTERM, os.kill, ("--processes=2",), id="sigterm-to-master", marks=pytest.mark.full),
    ],
)
def test_signal_ends_the_run_with_cleanup_and_report(number, send, options, endpoints, tmp_path):
    with running(tmp_path, "fleet", endpoints, *options, until={"Join": 3, "Watch event": 3}, quits=False) as test:
        test.await_stage()
        send(test.process.pid, number)
        test.expect_status(130)
    assert test.errors == ""
    assert re.search(r"Report: .*\nfleet: interrupted\n", test.output)
    assert "were running at the end" not in test.output


@pytest.mark.full
def test_lost_worker_fails_the_run(endpoints, tmp_path):
    until = {"Watch create": 3, "Watch event": 30}
    with running(tmp_path, "watch_fan_out", endpoints, "--processes=2", until=until, quits=False) as test:
        test.await_stage()
        os.kill(int(re.findall(r"worker pid (\d+)\.", test.output)[0]), signal.SIGKILL)
        test.process.terminate()
        test.expect_status(130)
    assert "a worker was lost" in test.errors


@pytest.mark.full
def test_run_without_watchers_fails_because_it_checked_nothing(endpoints, tmp_path):
    with command(tmp_path, "watch_fan_out", endpoints, "--users=1", "--duration=1s") as test:
        test.expect_status(1)
    assert "no Watch event succeeded, so the run checked nothing" in test.output


@pytest.mark.full
def test_read_that_hangs_until_the_end_fails_the_run(endpoints, tmp_path):
    options = (endpoints, "--keys=10", "--user-rate=50")
    with running(tmp_path, "mixed_kv", *options, until={"Range": 5}, faults=["hang_first_read"]) as test:
        test.expect_status(1)
    assert "a request got no response" in test.errors


@pytest.mark.full
def test_run_without_watches_passes_and_warns_of_users_that_did_not_start(endpoints, tmp_path):
    options = (endpoints, "--writers=0", "--watches=0", "--users=10000", "--spawn-rate=2")
    with running(tmp_path, "watch_fan_out", *options, until={"Put": 3}) as test:
        test.expect_status(0)
    assert re.search(r"Warning: only [1-9]\d* of 10000 users were running", test.output)


@pytest.mark.full
def test_master_whose_workers_never_connect_deletes_its_keys(endpoints, tmp_path):
    with contextlib.ExitStack() as stack:
        port = Port()
        stack.callback(port.release)
        options = ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port.number}")
        test = stack.enter_context(command(tmp_path, "fleet", endpoints, *options, "--expect-workers-max-wait=1"))
        test.expect_status(1)
    assert "Gave up waiting for workers" in test.output


@pytest.mark.full
def test_unwritable_results_file_is_rejected_before_the_run(endpoints, tmp_path):
    with command(tmp_path, "fleet", endpoints, "--figures=missing/results.json") as test:
        test.expect_status(128)
    assert "--figures: cannot write missing/results.json" in test.output


@pytest.mark.full
def test_remote_worker_uses_the_keyspace_of_the_master(endpoints, kvorum_server, tmp_path):
    create = [tool_path("kvorumctl"), endpoints, "--command-timeout=30s", "keyspace", "create", "remote"]
    subprocess.run(create, check=True, capture_output=True)
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(Client(kvorum_server.address, keyspace="remote", timeout=DEADLINE_S))
        stack.enter_context(unchanged(db))
        port = Port()
        stack.callback(port.release)
        options = ("--keyspace=remote", "--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port.number}")
        master = stack.enter_context(running(tmp_path / "master", "mixed_kv", endpoints, *options, until={"Range": 5}))
        worker = stack.enter_context(
            running(tmp_path / "worker", "mixed_kv", "--worker", f"--master-port={port.number}")
        )
        master.expect_status(0)
        worker.expect_status(0)


@pytest.mark.full
def test_worker_sends_its_password_to_no_endpoint_that_only_the_master_names(endpoints, tmp_path):
    with contextlib.ExitStack() as stack:
        port = Port()
        stack.callback(port.release)
        options = ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port.number}")
        master = stack.enter_context(
            running(tmp_path / "master", "mixed_kv", endpoints, *options, until={"failures": 1})
        )
        stack.enter_context(
            running(tmp_path / "worker", "mixed_kv", "--worker", "--user=a:b", f"--master-port={port.number}")
        )
        master.expect_status(1)
    assert "needs its own --endpoints" in master.errors
    assert not master.rows.keys() & {"Range", "Put", "Login"}


@pytest.mark.full
def test_saturated_generator_is_reported_and_exceeded_p99_fails_the_run(endpoints, tmp_path):
    with running(tmp_path, "mixed_kv", endpoints, "--max-p99=1ms", until={"Range": 20}, faults=["burn_cpu"]) as test:
        test.expect_status(1)
    assert "the p99 of Range is" in test.errors
    assert "Warning: the load generator was the bottleneck" in test.output


@pytest.mark.full
def test_restart_of_the_member_is_reported_as_retries_and_reconnects(tmp_path):
    locustfile = tmp_path / "reader.py"
    locustfile.write_text(
        "from locust import task\n"
        "from kvorum.locust import User\n"
        "class Reader(User):\n"
        "    @task\n"
        "    def read(self):\n"
        "        self.client.get('key')\n"
    )
    until = [{"Range": 5}, {"Range: connection error: connection refused": 1}, {"Reconnect": 1}]
    with (
        start_kvorum() as server,
        running(
            tmp_path, locustfile, f"--endpoints={server.address}", "--users=1", "--user-rate=20", until=until
        ) as test,
    ):
        test.await_stage()
        server.kill()
        test.await_stage(2)
        server.start()
        test.expect_status(0)
    assert any(name.startswith("Connection: ") and row["type"] == "retry" for name, row in test.rows.items())
    assert test.rows["Range"]["failures"] == 0


@pytest.mark.full
def test_users_are_spread_evenly_over_the_endpoints(kvorum_server, tmp_path):
    locustfile = tmp_path / "spread.py"
    locustfile.write_text(
        "from locust import task\n"
        "from kvorum.locust import User\n"
        "class Reader(User):\n"
        "    @task\n"
        "    def read(self):\n"
        "        self.client.get('key')\n"
        "        self.environment.stats.log_request('endpoint', self.client.core.current_endpoint, 0, 0)\n"
        "        self.environment.stats.log_request('user', 'Ready', 0, 0)\n"
        "        self._run.stopped.wait()\n"
    )
    with start_gateway([kvorum_server.address]) as gateway:
        addresses = (kvorum_server.address, gateway.address)
        options = (f"--endpoints={','.join(addresses)}", "--users=40")
        with running(tmp_path, locustfile, *options, until={"Ready": 40}) as test:
            test.expect_status(0)
    assert [test.rows[address]["count"] for address in addresses] == [20, 20]


@pytest.mark.full
def test_fleet_passes_against_etcd(etcd_server, tmp_path):
    options = (f"--endpoints={etcd_server.address}", "--storm-interval=0.5", "--user-rate=20")
    with (
        Client(etcd_server.address, timeout=DEADLINE_S) as db,
        unchanged(db),
        running(tmp_path, "fleet", *options, until={"Rejoin": 3, "Watch event": 20}) as test,
    ):
        test.expect_status(0)


VIOLATING_USER = """
import time
from locust import task
from kvorum.locust import User

class Violating(User):
    def on_start(self):
        if not self.environment.stats.num_failures:
            self._run.reporter.fail("=1+1", "an early violation")

    @task
    def read(self):
        self.client.get("key")
        if self.environment.runner.state == "running" and time.perf_counter() > self._run.reporter.measure_from:
            self.environment.stats.log_request("user", "Spawned", 0, 0)
"""


@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("options", [pytest.param((), marks=pytest.mark.full), ("--processes=2",)])
def test_violation_survives_reset_stats_and_is_text_in_the_csv(options, endpoints, tmp_path):
    (locustfile := tmp_path / "violating.py").write_text(VIOLATING_USER)
    options += ("--reset-stats", "--spawn-rate=2", "--user-rate=20", "--csv=out")
    with running(tmp_path, locustfile, endpoints, *options, until={"Spawned": 20}, faults=["linger_at_exit"]) as test:
        test.expect_status(1)
    assert "Resetting stats" in test.output and "an early violation" in test.errors
    assert test.rows["=1+1"]["failures"] >= 1
    assert all("check,'=1+1," in (tmp_path / f"out_{name}.csv").read_text() for name in ("stats", "failures"))


@pytest.mark.full
def test_violation_and_exception_survive_the_web_uis_reset(endpoints, tmp_path):
    (locustfile := tmp_path / "violating.py").write_text(VIOLATING_USER + "        assert False, 'an own check'\n")
    with Port() as port:
        options = ("--web", f"--web-port={port.number}", "--autostart", "--user-rate=1")
        with running(tmp_path, locustfile, endpoints, *options, until={"Spawned": 1}, quits=False) as test:
            test.await_stage()
            url, opener = f"http://127.0.0.1:{port.number}/stats", build_opener(ProxyHandler({}))
            try:
                opener.open(f"{url}/reset", b"", TIMEOUT_S).close()
            except HTTPError as error:  # older releases of locust expect a GET
                error.close()
                opener.open(f"{url}/reset", timeout=TIMEOUT_S).close()
            with opener.open(f"{url}/failures/csv", timeout=TIMEOUT_S) as response:
                assert b"check,'=1+1," in response.read()
            test.process.terminate()
            assert test.process.wait(TIMEOUT_S) == 1
    assert "an early violation" in test.errors and "an own check" in test.errors


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
def test_signal_to_the_parent_of_workers_stops_them_and_the_run(number, endpoints, tmp_path):
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(Port()).number
        options = ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port}", "--expect-workers=2")
        master = stack.enter_context(
            running(tmp_path / "master", "mixed_kv", endpoints, *options, until={"Range": 5}, quits=False)
        )
        parent = stack.enter_context(
            running(tmp_path / "workers", "mixed_kv", "--worker", "--processes=2", f"--master-port={port}")
        )
        master.await_stage()
        children = [int(pid) for pid in re.findall(r"worker pid (\d+)\.", parent.output)]
        assert children and all(map(is_alive, children))
        parent.process.send_signal(number)
        parent.expect_status(-number if number == signal.SIGKILL else 0)
        master.expect_status(130)
        wait_until(lambda: not any(map(is_alive, children)), "the workers to exit", TIMEOUT_S)
    assert master.errors == ""


@pytest.fixture(scope="module")
def secure():
    """A member with mTLS and authentication, and the flags to connect to it."""
    with disposable_cluster(Kind.KVORUM, {"bcrypt-cost": "4"}, size=1) as cluster:
        cluster.enable_auth({"load": "loadtest/"})
        flags = cluster.client_flags | {"endpoints": cluster.addresses[0]}
        yield cluster, [f"--{name}={value}" for name, value in flags.items()]


@pytest.mark.full
def test_remote_worker_uses_its_own_credentials_and_the_password_appears_nowhere(secure, tmp_path):
    cluster, flags = secure
    with contextlib.ExitStack() as stack:
        stack.enter_context(unchanged(stack.enter_context(cluster.client(cluster.addresses))))
        port = Port()
        stack.callback(port.release)
        login = f"--user=load:{PASSWORD}"
        master_options = ("--master", "--master-bind-host=127.0.0.1", f"--master-bind-port={port.number}")
        worker_options = (*flags, f"--master-port={port.number}")
        master = stack.enter_context(
            running(
                tmp_path / "master",
                *("fleet", *flags, login, *master_options, "--storm-interval=0.5", "--loglevel=DEBUG"),
                until={"Rejoin": 3, "Login": 7, "Watch event": 3},
                faults=["log_messages"],
                quits=False,
            )
        )
        worker = stack.enter_context(
            running(tmp_path / "worker", "fleet", "--worker", login, *worker_options, faults=["log_messages"])
        )
        master.await_stage()
        arguments = [Path(f"/proc/{test.process.pid}/cmdline").read_text() for test in (master, worker)]
        worker.process.send_signal(signal.SIGINT)
        master.expect_status(130)
        worker.expect_status(0)
    assert master.errors == ""
    assert "message spawn" in master.output
    [report] = master.folder.glob("*.html")
    for text in (master.output, worker.output, report.read_text().partition("window.templateArgs =")[2], *arguments):
        assert text and PASSWORD not in text


@pytest.mark.full
@pytest.mark.parametrize(
    ("options", "status", "error"),
    [
        (("--user=load:wrong", "--processes=2"), 2, "authentication failed"),
        ((f"--user=load:{PASSWORD}", "--prefix=other/"), 1, "read and write keys with the prefix other/"),
    ],
)
def test_missing_access_fails_before_users_start(options, status, error, secure, tmp_path):
    with command(tmp_path, "fleet", *secure[1], "--command-timeout=30s", *options) as test:
        test.expect_status(status)
    assert error in test.output


FAILING_USER = """
from locust import task
from kvorum import LeaseNotFound
from kvorum.locust import User

class Failing(User):
    rounds = 0

    @task
    def fail(self):
        self.rounds += 1
        if self.rounds == 3:
            self.environment.runner.quit()
        with self.client.lock("lock"):
            self.client.put("key", "value", lease=self.client.grant_lease(3600))
        try:
            self.client.revoke_lease(1)
        except LeaseNotFound:
            self.client.put("key", "value", lease=1)
"""


@pytest.mark.full
def test_failed_calls_in_a_keyspace_are_reported_once_and_the_user_continues(secure, tmp_path):
    cluster, flags = secure
    root = (*flags, f"--user=root:{PASSWORD}", "--dial-timeout=30s", "--command-timeout=30s")
    subprocess.run([tool_path("kvorumctl"), *root, "keyspace", "create", "app"], check=True, capture_output=True)
    (tmp_path / "failing.py").write_text(FAILING_USER)
    options = ("--keyspace=app", "--users=1", "--duration=0", "--figures=results.json")
    with (
        Client(
            cluster.addresses, tls=cluster.tls, user="root", password=PASSWORD, keyspace="app", timeout=DEADLINE_S
        ) as db,
        unchanged(db),
        command(tmp_path, "failing.py", *root, *options) as test,
    ):
        test.expect_status(1)
    assert {name: row["failures"] for name, row in test.rows.items() if row["failures"]} == {"Put": 2, "LeaseRevoke": 2}


@pytest.mark.full
def test_web_ui_changes_users_and_repeats_runs_but_cannot_reveal_the_password(secure, tmp_path):
    cluster, flags = secure
    with contextlib.ExitStack() as stack:
        db = stack.enter_context(cluster.client(cluster.addresses))
        stack.enter_context(unchanged(db))
        port = Port()
        stack.callback(port.release)
        options = (f"--user=load:{PASSWORD}", "--web", f"--web-port={port.number}", "--processes=1", "--user-rate=20")
        test = stack.enter_context(running(tmp_path, "fleet", *flags, *options, until={"Watch event": 5}, quits=False))

        def request(path, **form):
            url, body = f"http://127.0.0.1:{port.number}{path}", urlencode(form).encode() or None
            with build_opener(ProxyHandler({})).open(url, body, TIMEOUT_S) as response:
                return response.read().decode()

        def await_state(state):
            def is_reached():
                with contextlib.suppress(OSError):
                    status = json.loads(request("/stats/requests"))
                    return status["state"] == state and [worker["state"] for worker in status["workers"]] == ["ready"]

            wait_until(is_reached, state, TIMEOUT_S)

        def run_agents(agents):
            request("/swarm", user_count=agents + 1, spawn_rate=100, host=cluster.addresses[0])
            wait_until(lambda: len(db.leases()) == 1 + agents, "the agents' leases", TIMEOUT_S)

        await_state("ready")
        page = request("/").partition("window.templateArgs =")[2]
        assert "storm_interval" in page and PASSWORD not in page.replace("is_secret", "")
        for number in (1, 2):
            run_agents(3)
            test.await_stage(number)
            run_agents(1)
            try:
                request("/stop", now=1)
            except HTTPError as error:  # older releases of locust expect a GET
                error.close()
                request("/stop")
            await_state("stopped")
            assert json.loads(request("/stats/requests"))["errors"] == []
            assert db.count(prefix="") == len(OWN_KEYS)
        request("/swarm", user_count=2, spawn_rate=100, host=f"127.0.0.1:{port.number}")
        wait_until(lambda: "cannot change the host" in test.output, "the rejection", TIMEOUT_S)
        test.process.terminate()
        test.expect_status(1)


SLOW_SUBSCRIBER = """
import time
from locust import task
from kvorum.locust import User

class Subscriber(User):
    @task
    def read_one_batch_slowly(self):
        db, options = self.client, self.environment.parsed_options
        print("configured", options.num_users, options.run_time)
        start = min(db.put("jobs/a", "v").revision for _ in range(5)) - 1
        for changes in (
            db.watch("jobs/a", after=start),
            db.namespace("jobs/").watch("a", after=start),
            db.mirror("jobs/", revision=start).changes(),
        ):
            next(changes)
            time.sleep(0.5)
            next(changes)
        self.environment.runner.quit()
"""


@pytest.mark.slow
def test_events_are_timed_when_the_code_gets_them_with_the_settings_of_locust_conf(endpoints, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_SUBSCRIBER)
    (tmp_path / "locust.conf").write_text("users = 1\nrun-time = 1h\nmax-p99 = 1400ms\nfigures = results.json\n")
    with command(tmp_path, "slow.py", endpoints) as test:
        test.expect_status(1)
    assert "configured 1 3600" in test.output and "the p99 of Watch event" in test.errors
    assert test.rows["Watch event"]["count"] == 6 and test.rows["Watch event"]["max"] >= 1500
