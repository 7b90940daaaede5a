"""The client benchmark without the other client libraries: it measures only kvorum's, and prints why."""

import math

import pytest

from kvorum import Client
from loadtest.generators.stub_server import VALUE, running_stub_server
from loadtest.harness.launcher import Kind
from loadtest.suite.client_bench import COMPARISONS, ClientBench, other_clients_python
from loadtest.suite.loads import QUICK
from loadtest.suite.targets import METRICS, Result

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def canned_server():
    with running_stub_server() as address:
        yield address


def test_canned_server_serves_gets_and_consecutive_watch_events(canned_server):
    with Client(canned_server) as client:
        assert client.get("a").value == VALUE
        with client.watch("a") as changes:
            first = next(changes).revision
            for number in range(1, 2**14 + 2**7 + 1):  # so far that each byte of a revision has changed
                change = next(changes)
                assert (change.revision, change.events[0].value) == (first + number, VALUE)


def test_missing_other_client_libraries_are_reported(monkeypatch, capsys):
    monkeypatch.setenv("KVORUM_OTHER_CLIENTS", "/nowhere/python")
    assert other_clients_python() is None
    assert "measuring only kvorum: /nowhere/python lacks the other client libraries" in capsys.readouterr().err


CASES = ["client-put", "client-get-threads", "client-events", "client-alone-get-serial", "client-alone-events-asyncio"]


@pytest.mark.rotating
@pytest.mark.parametrize("case", CASES)
def test_only_kvorum_client_is_measured_without_other_libraries(kvorum_server, canned_server, case):
    bench = ClientBench(QUICK._replace(share=0.001), kvorum_server.address, canned_server, None)
    ours, theirs = bench.measure(case, Kind.KVORUM), bench.measure(case, Kind.ETCD)
    metrics = [metric for metric in METRICS if metric.case == case]
    assert list(ours) == list(theirs) == [metric.name for metric in metrics]
    assert all(value > 0 for value in ours.values())
    assert all(math.isnan(value) for value in theirs.values())
    assert {Result(metric, ours[metric.name], theirs[metric.name]).verdict for metric in metrics} == {"-"}


def test_every_client_comparison_has_targets():
    assert set(COMPARISONS) == {metric.case for metric in METRICS if metric.case.startswith("client-")}
