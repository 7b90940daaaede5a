"""`benchmark`: its results, its requests, and that it leaves a cluster's data unchanged."""

import asyncio
import json
import time
from collections import Counter

import pytest

from kvorum import AsyncClient, Client, Unavailable
from kvorum.base.cli.main import run
from kvorum.client.watch import AsyncWatchReplies
from kvorum.ctl import long_jobs
from kvorum.ctl.commands import ROOT
from kvorum.ctl.subcommands.load.benchmark_loads import PERCENTILES, Benchmark, Latencies
from kvorum.errors import Code
from loadtest.harness.launcher import wait_until
from loadtest.harness.secure_cluster import PASSWORD, running_secure_cluster
from tests.clients.etcdctl import RunningCommand
from tests.kvorum.ctl.side_by_side import KVORUMCTL
from tests.servers import COMMON_FLAGS, start_kvorum

pytestmark = pytest.mark.live

PREFIX = "/kvorumctl-benchmark/"
SMALL = ["--total=30", "--keys=10", "--clients=4"]


@pytest.fixture(scope="module")
def server():
    with start_kvorum() as server:
        yield server


@pytest.fixture
def db(server):
    """Has keys under the benchmark's prefix. Afterwards the store must be as it was."""
    with Client(server.address) as db:
        db.put(PREFIX, "mine")
        db.put(PREFIX + "0000000000", "mine")
        before = db.range(prefix="").items
        yield db
        assert db.range(prefix="").items == before


@pytest.fixture
def benchmark(server, db, capfd):
    def benchmark(name, *flags):
        return run(ROOT, ["benchmark", name, f"--endpoints={server.address}", *SMALL, *flags]), *capfd.readouterr()

    return benchmark


def counts(out):
    return {name: result["count"] for name, result in json.loads(out)["results"].items()}


def test_latency_percentiles_are_exact_for_known_samples():
    latencies = Latencies()
    assert latencies.percentiles_ms() == {}
    for ms in range(1000, 0, -1):
        latencies.add(ms / 1000)
    assert latencies.percentiles_ms() == {"min": 1, "p50": 500, "p90": 900, "p99": 990, "p99.9": 999, "max": 1000}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected", "writes"),
    [
        ("put", {"put": 30}, 30),
        ("range", {"range": 30}, 10),
        ("txn", {"txn": 30}, 40),
        ("watch", {"put": 30, "event": 300}, 30),
    ],
)
def test_benchmark_issues_expected_writes_and_cleans_up_in_batches(benchmark, db, monkeypatch, name, expected, writes):
    monkeypatch.setattr(long_jobs, "BATCH_BYTES", 400)
    first = db.status().revision
    status, out, _ = benchmark(name, "-wjson", "--value-size=100", "--connections=2")
    assert (status, counts(out), json.loads(out)["error"]) == (0, expected, None)
    assert all(list(result["latency_ms"]) == list(PERCENTILES) for result in json.loads(out)["results"].values())
    assert db.status().revision == first + writes + 3
    assert [db.count(prefix="", revision=first + writes + batch) - 2 for batch in range(4)] == [10, 6, 2, 0]
    assert Counter(len(item.value) for item in db.range(prefix=PREFIX, revision=first + writes).items)[100] == 10


@pytest.mark.slow
def test_benchmark_range_honours_limit_and_consistency_flags(benchmark, monkeypatch):
    reads = Counter()
    read = AsyncClient.range

    async def recorded(self, **options):
        page = await read(self, **options)
        reads[len(page.items), options.get("serializable")] += 1
        return page

    monkeypatch.setattr(AsyncClient, "range", recorded)
    assert benchmark("range", "--limit=7", "--consistency=s")[0] == 0
    assert reads[7, True] == 30


@pytest.mark.slow
@pytest.mark.parametrize("output_format", ["simple", "table"])
def test_benchmark_prints_text_results_and_honours_rate_limit(benchmark, output_format):
    started_at = time.monotonic()
    status, out, _ = benchmark("put", "--rate=145", f"-w{output_format}")
    assert time.monotonic() - started_at >= 29 / 145
    assert status == 0 and "P99.9 MS" in out
    assert ["put", "30"] in [line.replace("│", "").split()[:2] for line in out.splitlines()]


@pytest.mark.parametrize(
    ("line", "status", "error"),
    [
        ("put key", 128, "takes no arguments"),
        ("put --total=0", 128, "--total must be at least 1"),
        ("put --rate=-1", 128, "--rate must be at least 0"),
        ("put --prefix=", 128, "--prefix must not be empty"),
        ("put -wfields", 4, "fields not supported"),
        ("range --limit=11", 128, "--limit must be at most 10"),
        ("range --consistency=x", 128, "--consistency must be"),
        ("txn --keys=3", 128, "--keys must be at least --clients"),
        ("watch --value-size=7", 128, "--value-size must be at least 8"),
        ("put --total=1000000000", 1, "free storage quota"),
        ("put --value-size=1700000", 1, "request is too large"),
    ],
)
def test_benchmark_with_invalid_flags_fails_and_writes_nothing(benchmark, db, line, status, error):
    revision = db.status().revision
    exit_code, out, errors = benchmark(*line.split())
    assert (exit_code, out, db.status().revision) == (status, "", revision)
    assert error in errors


@pytest.mark.slow
def test_benchmark_watch_fails_when_events_do_not_arrive(benchmark, monkeypatch):
    monkeypatch.setattr(AsyncWatchReplies, "next", lambda self: asyncio.Event().wait())
    monkeypatch.setattr("kvorum.ctl.subcommands.load.benchmark.Benchmark", lambda *args: Benchmark(*args[:-1], 0.0))
    status, _, errors = benchmark("watch")
    assert status == 1 and "10 watchers timed out" in errors


def test_failed_benchmark_cleanup_prints_the_prefix_to_delete(benchmark, db, monkeypatch):
    async def unavailable(self, **_):
        raise Unavailable("no leader", Code.UNAVAILABLE)

    with monkeypatch.context() as patch:
        patch.setattr(AsyncClient, "delete", unavailable)
        status, _, errors = benchmark("put")
    assert status == 1 and "cleanup failed" in errors
    assert db.delete(prefix=errors.split("del --prefix ")[1].strip()).count == 10


@pytest.mark.slow
def test_interrupted_benchmark_reports_results_and_cleans_up(server, db):
    with RunningCommand(server, "benchmark", "watch", "--rate=50", "-wjson", program=KVORUMCTL) as running:
        wait_until(lambda: db.count(prefix="") > 2, "the first write")
        assert running.interrupt() == 130
        out = running.wait_lines(1)
    assert json.loads(out)["error"] == "interrupted" and counts(out)["put"] > 0


@pytest.mark.slow
def test_benchmark_works_with_mtls_and_a_user_limited_to_one_prefix(capfd):
    with running_secure_cluster(COMMON_FLAGS, ["app"]) as cluster:
        line = [*cluster.etcdctl(cluster.addresses, "benchmark", "watch")[1:], *SMALL, f"--user=app:{PASSWORD}"]
        line.append("--command-timeout=30s")
        assert run(ROOT, line) == 1
        assert "permission denied" in capfd.readouterr().err
        assert run(ROOT, [*line, "--prefix=app/", "-wjson"]) == 0
        assert counts(capfd.readouterr().out) == {"put": 30, "event": 300}
