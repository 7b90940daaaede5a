"""The runner of the latency benchmarks, with cases that start no server."""

import pytest

from kvorum import EtcdError
from loadtest import options
from loadtest.harness.launcher import Kind
from loadtest.latency import runner
from loadtest.latency.case import Case, Latencies, time_calls


def install_case(monkeypatch, measure, *, alternates=False):
    case = Case("A fake case.", lambda parser: options.add_kind(parser, default=None), measure, alternates)
    monkeypatch.setattr(runner, "CASES", {"fake": case})


@pytest.mark.parametrize(
    ("alternates", "arguments", "expected"),
    [
        (False, [], "kvorum 1, kvorum 2, kvorum stop, reference 1, reference 2, reference stop"),
        (True, [], "kvorum 1, reference 1, kvorum 2, reference 2, kvorum stop, reference stop"),
        (True, ["--kind=reference"], "reference 1, reference 2, reference stop"),
    ],
)
def test_servers_run_one_after_the_other_unless_the_case_alternates(
    monkeypatch, capsys, alternates, arguments, expected
):
    steps = []

    def measure(kind, _args):
        for number in "12":
            steps.append(f"{kind.value} {number}")
            yield "round", number
        steps.append(f"{kind.value} stop")

    install_case(monkeypatch, measure, alternates=alternates)
    assert runner.main(["fake", *arguments]) == 0
    assert ", ".join(steps) == expected
    printed = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert [f"{kind} {number}" for kind, _, number in printed] == [step for step in steps if "stop" not in step]


def test_failure_of_one_server_stops_the_other(monkeypatch):
    stopped = []

    def measure(kind, _args):
        try:
            if kind is Kind.ETCD:
                raise RuntimeError("cannot start")
            yield "round", "1"
        finally:
            stopped.append(kind)

    install_case(monkeypatch, measure, alternates=True)
    with pytest.raises(RuntimeError, match="cannot start"):
        runner.main(["fake"])
    assert stopped == [Kind.ETCD, Kind.KVORUM]


def test_failed_call_is_counted_and_fails_the_run(monkeypatch, capsys):
    def put():
        raise EtcdError("rejected")

    def measure(_kind, _args):
        yield from time_calls("when idle", {"put": put}, is_done=lambda: True)

    install_case(monkeypatch, measure)
    assert runner.main(["fake", "--kind=kvorum"]) == 1
    assert "1 samples, 1 failed" in capsys.readouterr().out


def test_latencies_are_printed_as_percentiles_in_milliseconds():
    latencies = Latencies([number / 1000 for number in range(101)])
    assert str(latencies) == "101 samples, 0 failed, p50 50.00, p90 90.00, p99 99.00, max 100.00 ms"


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        ("logins --logins 150 --same-user", None),
        ("large-reads --loops 32 --megabytes 50 --seconds 0.5 --direct", Kind.KVORUM),
        ("snapshots --keys 9 --value-bytes 9 --rate 9 --rounds 1 --kind reference", Kind.ETCD),
        ("bursts leases 10000", Kind.KVORUM),
        ("slow-watcher --rate 100 --reads 4 --size 20 --seconds 4 --rounds 2", None),
    ],
)
def test_case_runs_on_the_expected_servers(monkeypatch, command, kind):
    runs = []
    monkeypatch.setattr(runner, "measure", lambda case, args: runs.append((case, args.kind)) or [])
    assert runner.main(command.split()) == 0
    assert runs == [(runner.CASES[command.split()[0]], kind)]
