"""The benchmark of the client library, without the other libraries: ours is measured, and it is said why alone."""

import math

import pytest

from kvorum import Client
from loadtest.generators.stub_server import VALUE, running_stub_server
from loadtest.harness.launcher import Kind
from loadtest.suite.client_bench import COMPARISONS, ClientBench, other_clients_python
from loadtest.suite.loads import QUICK
from loadtest.suite.targets import METRICS, Result


@pytest.fixture(scope="module")
def ready():
    with running_stub_server() as address:
        yield address


def test_answers_that_are_ready(ready):
    with Client(ready) as client:
        assert client.get("a").value == VALUE
        with client.watch("a") as changes:
            first = next(changes).revision
            for number in range(1, 2**14 + 2**7 + 1):  # so far that each byte of a revision has changed
                change = next(changes)
                assert (change.revision, change.events[0].value) == (first + number, VALUE)


def test_an_interpreter_without_the_others(monkeypatch, capsys):
    monkeypatch.setenv("KVORUM_OTHER_CLIENTS", "/nowhere/python")
    assert other_clients_python() is None
    assert "measuring only kvorum: /nowhere/python lacks the other client libraries" in capsys.readouterr().err


CASES = ["client-put", "client-get-threads", "client-events", "client-alone-get-serial", "client-alone-events-asyncio"]


@pytest.mark.parametrize("case", CASES)
def test_ours_alone(kvorum_server, ready, case):
    bench = ClientBench(QUICK._replace(share=0.001), kvorum_server.address, ready, None)
    ours, theirs = bench.measure(case, Kind.KVORUM), bench.measure(case, Kind.ETCD)
    figures = [figure for figure in METRICS if figure.case == case]
    assert list(ours) == list(theirs) == [figure.name for figure in figures]
    assert all(value > 0 for value in ours.values())
    assert all(math.isnan(value) for value in theirs.values())
    assert {Result(figure, ours[figure.name], theirs[figure.name]).verdict for figure in figures} == {"-"}


def test_every_comparison_has_its_targets():
    assert set(COMPARISONS) == {figure.case for figure in METRICS if figure.case.startswith("client-")}
