"""`check`: its verdict on write results, and a short run of each check."""

import asyncio
from collections import Counter

import pytest

from kvorum import Client
from kvorum.base.cli.commands import CommandFailed, parse_command_line
from kvorum.ctl.commands import ROOT
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.load import check
from kvorum.ctl.subcommands.load.check import Workload, WriteResults, load_of, verdict
from kvorum.tools.scrape import parse, sum_series
from loadtest.harness.launcher import wait_until
from tests.clients.etcdctl import RunningCommand
from tests.kvorum.ctl.side_by_side import KVORUMCTL, run
from tests.servers import start_kvorum

pytestmark = pytest.mark.live

TWO_PROCESSES = Workload(writes_per_s=3000, clients=20, keys=50)
LOAD = Workload(writes_per_s=10, clients=2, keys=50)


def test_check_perf_verdict_passes_a_fast_cluster():
    assert verdict(WriteResults([0.1, 0.2] * 50, Counter(), 10.0), LOAD) == (
        [
            "PASS: Throughput is 11 writes/s",
            "PASS: Slowest request took 0.200000s",
            "PASS: Stddev is 0.050000s",
            "PASS",
        ],
        True,
    )


@pytest.mark.parametrize(
    ("results", "line"),
    [
        (WriteResults([0.1] * 90, Counter(), 10.0), "FAIL: Throughput too low: 10 writes/s"),
        (WriteResults([0.1] * 99 + [0.6], Counter(), 10.0), "Slowest request took too long: 0.600000s"),
        (WriteResults([0.0, 0.4] * 50, Counter(), 10.0), "Stddev too high: 0.200000s"),
        (WriteResults([0.1] * 100, Counter({"no space": 3}), 10.0), "FAIL: ERROR(no space) -> 3"),
        (WriteResults([], Counter(), 10.0), "FAIL: Throughput too low: 1 writes/s"),
    ],
)
def test_check_perf_verdict_fails_on_low_throughput_high_latency_or_errors(results, line):
    lines, passed = verdict(results, LOAD)
    assert line in lines
    assert (lines[-1], passed) == ("FAIL", False)


def test_check_load_accepts_short_and_long_names_and_rejects_unknown():
    assert load_of("small") == load_of("s")
    assert load_of("xLarge").clients == 1000
    with pytest.raises(CommandFailed) as caught:
        load_of("huge")
    assert caught.value.code == 4


def test_prometheus_samples_are_parsed_and_summed_by_label():
    page = '# HELP a b\na 1\nb{x="1",y="}\\""} 2.5e1\nb{x="2"} 5\nb nonsense\n'
    assert sum_series(parse(page), "a") == 1
    assert sum_series(parse(page), "b") == 30
    assert sum_series(parse(page), "b", x="1") == 25


@pytest.mark.slow
@pytest.mark.rotating
def test_check_perf_and_datascale_run_and_clean_up_their_keys(capfdbinary):
    with start_kvorum() as server:
        endpoints = f"--endpoints={server.address}"
        for name, run_check, load in (
            ("perf", check._perf, TWO_PROCESSES),
            ("perf", check._perf, LOAD),
            ("datascale", check._datascale, LOAD),
        ):
            session = Session(
                parse_command_line(ROOT, ["check", name, endpoints, "--auto-compact", "--auto-defrag"]),
                no_default_timeout=True,
            )
            asyncio.run(run_check(session, load, 1) if name == "perf" else run_check(session, load))
            session.flush()
            out = capfdbinary.readouterr().out.decode()
            assert "Compacted with revision" in out
            assert f'Defragmented "{server.address}"' in out
            assert ("writes/s" if name == "perf" else "PASS: Approximate system memory used") in out
        with Client(server.address) as client:
            assert client.count(prefix="") == 0
            with RunningCommand(server, "check", "perf", "--load=l", program=KVORUMCTL) as running:
                wait_until(lambda: client.count(prefix="") > 0, "the first writes")
                running.interrupt()
                wait_until(lambda: running.out.endswith(("\nPASS\n", "\nFAIL\n")), "the verdict")
            assert client.count(prefix="") == 0
            client.put("/etcdctl-check-perf/x", "1")
        assert run(KVORUMCTL, server, "check perf").status == 3
