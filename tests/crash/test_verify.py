"""The verifier of the crash tests detects the violations that it should."""

from dataclasses import replace

import pytest

from kvorum.pb.rpc_pb2 import PutRequest, PutResponse, RangeRequest
from loadtest.harness.launcher import Kind, wait_until
from tests.calls import Api
from tests.crash.clients import PREFIX, Clients, MemberRuns
from tests.crash.verify import find_problems
from tests.linearizability.history import Operation, Session
from tests.servers import start, start_etcd_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]


def run_clients(*addresses: str) -> tuple[Clients, int]:
    """Runs clients briefly without faults; returns them and the last revision."""
    clients = Clients(
        addresses, 1, MemberRuns(len(addresses), stable_across_restarts=False), workers=2, watchers=3, probes=True
    )
    wait_until(lambda: clients.failed.is_set() or clients.acknowledged >= 100, "writes")
    return clients, clients.finish()


def test_verifier_accepts_fault_free_run() -> None:
    with start_etcd_cluster() as cluster:
        clients, last = run_clients(*cluster.addresses)
        assert find_problems(clients, cluster.members, last) == []
        kinds = {type(operation.request).__name__ for operation in clients.operations}
        assert {"PutRequest", "TxnRequest", "RangeRequest", "DeleteRangeRequest"} <= kinds
        assert all(watch.received[-1].revision >= last for watch in clients.watches)


def test_verifier_detects_diverged_stores_lost_writes_stale_reads_and_duplicate_events() -> None:
    with start(Kind.ETCD) as server, start(Kind.ETCD) as other:
        clients, last = run_clients(server.address)
        assert find_problems(clients, [server], last) == []

        with Api(other.address) as api:
            while api(RangeRequest(key=PREFIX)).header.revision < last:
                api(PutRequest(key=PREFIX + b"other"))
        different = "\n".join(find_problems(clients, [server, other], last))
        assert "the stores differ" in different and "the log of m1 is not what" in different

        acknowledged = next(operation for operation in clients.operations if isinstance(operation.outcome, PutResponse))
        at = clients.operations.index(acknowledged)
        clients.operations[at] = replace(acknowledged, request=PutRequest(key=PREFIX + b"lost"))
        assert any("acknowledged, but revision" in problem for problem in find_problems(clients, [server], last))
        clients.operations[at] = acknowledged

        read = next(
            operation
            for operation in clients.operations
            if isinstance(operation.request, RangeRequest) and not operation.request.serializable
        )
        late_s = clients.operations[-1].ended_s + 1
        clients.operations.append(Operation(late_s, late_s, Session(1, 0), read.request, read.outcome))
        assert [problem.partition(":")[0] for problem in find_problems(clients, [server], last)] == ["stale"]
        clients.operations.pop()

        received = clients.watches[0].received
        with_events = next(operation for operation in received if operation.events)
        received.insert(received.index(with_events), with_events)
        assert any(problem.startswith("watch 0") for problem in find_problems(clients, [server], last))


def test_first_write_acked_after_ignores_writes_started_earlier() -> None:
    with start(Kind.ETCD) as server:
        clients, _ = run_clients(server.address)
    writes = [operation for operation in clients.operations if isinstance(operation.outcome, PutResponse)]
    middle = writes[len(writes) // 2].began_s
    assert clients.first_write_acked_after(middle) == min(
        operation.ended_s for operation in writes if operation.began_s >= middle
    )
    assert clients.first_write_acked_after(writes[-1].ended_s + 1) is None


def test_responses_across_a_restart_get_different_sessions() -> None:
    lives = MemberRuns(2, stable_across_restarts=False)
    first = lives.current_run(0)
    assert lives.session(0, first) == lives.session(0, first) != lives.session(1, lives.current_run(1))
    with lives.restarting(0):
        during = lives.current_run(0)
        assert lives.session(0, first) != lives.session(0, first)
        assert lives.session(0, during) != lives.session(0, during)
    after = lives.current_run(0)
    assert lives.session(0, during).generation < 0
    assert lives.session(0, after) == lives.session(0, after) != Session(0, first)


def test_stable_member_keeps_one_session_across_restarts() -> None:
    lives = MemberRuns(1, stable_across_restarts=True)
    with lives.restarting(0):
        assert lives.session(0, lives.current_run(0)) == lives.session(0, 0) == Session(0, 0)
