"""Each locust scenario runs for a moment, in processes of its own: gevent must not patch the tests' process."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest

from kvorum.proxy.settings.namespaces_file import parse_namespaces_file
from loadtest import run_scenario
from loadtest.harness.launcher import Port, wait_until
from tests.servers import start_kvorum

pytestmark = [pytest.mark.live, pytest.mark.slow]

TIMEOUT_S = 120.0
USERS = ("--headless", "--only-summary", "--users", "6", "--spawn-rate", "100", "--run-time", "3s")


class Expected(NamedTuple):
    """A scenario's options for a short run, and the names under which it must report."""

    options: tuple[str, ...]
    names: set[str]


EXPECTED = {
    "fleet": Expected(
        ("--storm-interval", "1", "--user-rate", "20", "--fail-on-retry"),
        {"Join", "Rejoin", "Connect", "Reconnect", "LeaseKeepAlive", "Range (list)", "Put", "Watch event"},
    ),
    "kubernetes_mix": Expected(
        ("--informers", "2", "--user-rate", "20"),
        {
            *("Range (get)", "Range (list)", "Txn (create)", "Txn (update)", "Txn (renew lease)", "Txn (contended)"),
            *("Watch create", "Watch progress", "Watch event (pods)", "Watch event (leases)"),
        },
    ),
    "lease_keep_alive": Expected(
        ("--interval", "0.2"),
        {"LeaseGrant", "LeaseKeepAlive", "LeaseRevoke", "Put", "Watch event", "Watch event (revoked)"},
    ),
    "lock_contention": Expected(
        (),
        {
            *("Lock acquire", "Lock release", "Txn (create)", "Txn (guarded write)", "Range (who is before)"),
            *("DeleteRange", "LeaseGrant", "Watch create", "Watch event (unlock)"),
        },
    ),
    "mixed_kv": Expected(
        ("--serializable-ratio", "0.5", "--user-rate", "50"), {"Put", "Range", "Range (serializable)"}
    ),
    "noisy_neighbour": Expected(
        ("--noisy-users", "0"),
        {
            f"{operation} ({phase})"
            for operation in ("Put", "Range", "Watch event")
            for phase in ("alone", "beside noise")
        }
        | {"Put (noisy)", "Range (noisy list)"},
    ),
    "watch_fan_out": Expected(("--watches", "3"), {"Put", "Range (list)", "Watch create", "Watch event"}),
}


class LocustResult(NamedTuple):
    status: int
    output: str
    operations: dict[str, dict[str, Any]]
    errors: list[str]


def start_locust(scenario: Path, host: str, results_path: Path, options: Sequence[str]) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "locust", "-f", str(scenario), "--host", host, "--figures", str(results_path)]
    return subprocess.Popen(
        [*command, *USERS, "--min-rate=0", *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        cwd=run_scenario.ROOT,
    )


def wait_for_output(process: subprocess.Popen[str]) -> str:
    with process:
        try:
            return process.communicate(timeout=TIMEOUT_S)[0]
        except BaseException:
            process.kill()
            raise


def collect_result(process: subprocess.Popen[str], path: Path) -> LocustResult:
    output = wait_for_output(process)
    assert path.exists(), output
    results = json.loads(path.read_text())
    operations = {item["name"]: item for item in results["operations"]}
    return LocustResult(process.returncode, output, operations, [item["error"] for item in results["errors"]])


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> dict[str, LocustResult]:
    """Runs all scenarios concurrently against one member."""
    folder = tmp_path_factory.mktemp("locust")
    scenarios = {name: run_scenario.SCENARIOS / f"{name}.py" for name in EXPECTED}
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start_kvorum())
        started = {}
        for name, path in scenarios.items():
            options = EXPECTED[name].options
            started[name] = start_locust(path, server.address, folder / name, options)
            stack.callback(started[name].kill)  # when another one has failed; else it has ended
        return {name: collect_result(process, folder / name) for name, process in started.items()}


def test_every_scenario_is_covered_by_a_test() -> None:
    assert run_scenario.scenario_names() == sorted([*EXPECTED, run_scenario.TENANT_MOVE])  # that one needs two clusters


@pytest.mark.parametrize("name", EXPECTED)
@pytest.mark.full
@pytest.mark.timed  # each operation must occur within a run of 3 s
def test_a_scenario_reports_each_operation_and_finds_no_fault(name: str, runs: dict[str, LocustResult]) -> None:
    run = runs[name]
    assert run.errors == [], run.output
    assert run.status == 0, run.output
    missing = EXPECTED[name].names - run.operations.keys()
    assert not missing, run.output
    for operation in run.operations.values():
        assert operation["count"] > operation["failures"] == 0
        assert 0 <= operation["min"] <= operation["mean"] <= operation["max"]
        assert operation["p50"] <= operation["p90"] <= operation["p99"] <= operation["p99.9"]


@pytest.mark.full
def test_unreachable_cluster_makes_locust_exit_1(tmp_path: Path) -> None:
    process = start_locust(run_scenario.SCENARIOS / "watch_fan_out.py", "127.0.0.1:1", tmp_path / "figures", ())
    output = wait_for_output(process)
    assert process.returncode == 1, output
    assert "connection refused" in output


@pytest.mark.full
@pytest.mark.timed  # the users must keep their pace, or the run reports an error
def test_scenario_starts_and_stops_from_locust_web_ui() -> None:
    """The page's form starts the run, with its own options, and its button stops it."""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(start_kvorum())
        port = Port()
        stack.callback(port.release)
        command = [sys.executable, "-m", "locust", "-f", str(run_scenario.SCENARIOS / "watch_fan_out.py")]
        command += ["--host", server.address, "--web-host", "127.0.0.1", "--web-port", str(port.number)]
        locust = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL, cwd=run_scenario.ROOT))
        stack.callback(locust.kill)

        def web_request(method: str, path: str, form: Mapping[str, object] | None = None) -> dict[str, Any]:
            connection = http.client.HTTPConnection("127.0.0.1", port.number, timeout=TIMEOUT_S)
            with contextlib.closing(connection):
                body = urlencode(form) if form else None
                connection.request(method, path, body, {"Content-Type": "application/x-www-form-urlencoded"})
                reply: dict[str, Any] = json.loads(connection.getresponse().read())
                return reply

        def is_up() -> bool:
            assert locust.poll() is None
            try:
                return bool(web_request("GET", "/stats/requests"))
            except ConnectionRefusedError:
                return False

        def count(name: str, page: Mapping[str, Any]) -> int:
            return sum(int(item["num_requests"]) for item in page["stats"] if item["name"] == name)

        wait_until(is_up, "locust's page", TIMEOUT_S)
        form = {"user_count": 4, "spawn_rate": 10, "host": server.address, "writers": 2, "user_rate": 50}
        assert web_request("POST", "/swarm", form)["success"]
        wait_until(lambda: count("Watch event", web_request("GET", "/stats/requests")) > 100, "events", TIMEOUT_S)
        assert web_request("POST", "/stop")["success"]
        final_stats = web_request("GET", "/stats/requests")
        assert final_stats["errors"] == []
        puts, events = count("Put", final_stats), count("Watch event", final_stats)
        # Two users watch, and two write. Locust caches this page, so each writer may have had a put in flight.
        assert puts < events <= 2 * (puts + 2)
        locust.send_signal(signal.SIGINT)
        assert locust.wait(TIMEOUT_S) == 0


class ScenarioRun(NamedTuple):
    """A run as `make loadtest` does it, and the names under which it must report."""

    scenario: str
    target: str
    options: tuple[str, ...]
    names: set[str]


@pytest.mark.parametrize(
    "scenario_run",
    [
        ScenarioRun("watch_fan_out", "gateway+proxy", ("--watches", "2"), {"Put", "Watch create", "Watch event"}),
        ScenarioRun("tenant_move", "proxy", ("--move-every", "0.5"), {"Put", "Watch event", "Move", "Watch reopened"}),
        ScenarioRun(
            "noisy_neighbour",
            "proxy",
            ("--tenants", "2", "--noisy-limit", "10"),
            {"Put (alone)", "Put (beside noise)", "Watch event (beside noise)", "Put (noisy) (refused)"},
        ),
    ],
    ids=lambda scenario_run: f"{scenario_run.scenario}-{scenario_run.target}",
)
@pytest.mark.full
def test_run_scenario_starts_servers_and_writes_reports(scenario_run: ScenarioRun, tmp_path: Path) -> None:
    """As `make loadtest` does it."""
    command = [sys.executable, "-m", "loadtest", "scenario", scenario_run.scenario, "--target", scenario_run.target]
    run = subprocess.run(
        [*command, "--users", "6", "--duration", "3s", "--results", str(tmp_path), *scenario_run.options],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        cwd=run_scenario.ROOT,
        env=os.environ | {"ETCDCTL_CACERT": "/another/cluster.pem"},  # must not apply to the temporary cluster
        check=False,
    )
    assert run.returncode == 0, run.stdout + run.stderr
    assert f"{scenario_run.scenario} through {scenario_run.target}: passed" in run.stdout
    [path] = tmp_path.glob(f"{scenario_run.scenario}-{scenario_run.target}-*.json")
    results = json.loads(path.read_text())
    assert results["errors"] == []
    assert scenario_run.names <= {item["name"] for item in results["operations"]}, run.stdout
    assert "Put" in path.with_suffix(".html").read_text()


def test_generated_namespaces_file_is_parsed_by_the_proxy() -> None:
    tenants = parse_namespaces_file(run_scenario.namespaces_file(2, 50.0), "file").tenants
    assert [(item.name, item.authorities, item.limits.requests_per_second) for item in tenants] == [
        ("tenant-0", ("tenant-0.loadtest",), None),
        ("tenant-1", ("tenant-1.loadtest",), None),
        ("noisy", ("noisy.loadtest",), 50.0),
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--users", "0"), "0 is less than 1"),
        (("--members", "-1"), "-1 is less than 1"),
        (("--duration", "abc"), "'abc' is not a duration of at least 1s"),
        (("--duration", "10ms"), "'10ms' is not a duration of at least 1s"),
    ],
)
def test_invalid_options_are_rejected_before_servers_start(
    arguments: tuple[str, str], message: str, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "loadtest", "scenario", "mixed_kv", f"--results={tmp_path}/results", *arguments]
    result = subprocess.run(command, cwd=run_scenario.ROOT, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 2
    assert message in result.stderr
    assert not (tmp_path / "results").exists()
