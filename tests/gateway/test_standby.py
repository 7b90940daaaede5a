"""The gateway with --standby-endpoints: the choice of a cluster, and real connections to scripted members."""

import contextlib
import http.client
import subprocess
import sys

import pytest

from kvorum import errors
from kvorum.gateway.clusters import READY_INTERVAL_S, SEARCH_INTERVAL_S, STANDBY_INTERVAL_S, Clusters, Readiness
from kvorum.gateway.probes import probe
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType
from loadtest.harness.cluster import running_cluster
from loadtest.harness.launcher import Kind, wait_until
from tests.calls import Api
from tests.gateway.backends import Backend, GatewayProcess
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

READY, INACTIVE, FAILING = Readiness.READY, Readiness.INACTIVE, Readiness.FAILING


def clusters_after_probes(*results):
    clusters = Clusters(2, 2)
    for index, readiness in enumerate(results):
        clusters.report(index, readiness)
    return clusters


def usable_indexes(clusters):
    return [index for index in range(4) if clusters.is_usable(index)]


def test_only_ready_members_of_one_cluster_are_used():
    assert usable_indexes(clusters_after_probes(READY, FAILING, READY, READY)) == [0]


def test_standby_is_not_used_until_all_primary_members_were_probed():
    clusters = clusters_after_probes(FAILING)
    assert not clusters.report(2, READY)
    clusters.report(1, FAILING)
    assert clusters.report(2, READY)


def test_a_promotion_makes_all_reachable_replica_members_usable():
    assert usable_indexes(clusters_after_probes(INACTIVE, INACTIVE, INACTIVE, READY)) == [2, 3]
    assert usable_indexes(clusters_after_probes(INACTIVE, INACTIVE, FAILING, READY)) == [3]


def test_failed_source_cluster_is_reused_only_after_becoming_a_replica():
    clusters = clusters_after_probes(FAILING, FAILING, FAILING, READY)
    clusters.report(3, FAILING)
    assert not clusters.report(0, READY)
    clusters.report(0, INACTIVE)
    assert clusters.report(0, READY)


def test_failback_switches_without_seeing_the_source_as_replica():
    clusters = clusters_after_probes(FAILING, FAILING, FAILING, READY)
    clusters.report(3, INACTIVE)
    assert clusters.report(0, READY)


def test_probes_are_fast_only_while_no_member_is_usable():
    clusters = clusters_after_probes(READY, FAILING, INACTIVE, INACTIVE)
    assert (clusters.probe_interval_s(0), clusters.probe_interval_s(2)) == (READY_INTERVAL_S, STANDBY_INTERVAL_S)
    clusters.report(0, INACTIVE)
    assert {clusters.probe_interval_s(index) for index in range(4)} == {SEARCH_INTERVAL_S}


class FakeMember(Backend):
    """Responds to probes with `error`, and to anything else with its name."""

    def __init__(self, name, error=""):
        self.name, self.error, self.probes = name, error, 0
        super().__init__(self.respond)

    def respond(self, connection):
        while request := connection.recv(4096):
            response, error = self.name, self.error
            if request.startswith(b"GET"):
                self.probes += 1
                response = f"HTTP/1.1 {503 if error else 200} -\r\nContent-Length: {len(error)}\r\n\r\n{error}".encode()
            connection.sendall(response)

    def fail(self, error):
        self.error = error
        seen = self.probes
        wait_until(lambda: self.probes > seen + 2, "probes", DEADLINE_S)


def backend_name(connection):
    connection.sendall(b"?")
    return connection.recv(1)


@pytest.mark.slow
def test_connections_move_only_when_the_other_cluster_is_active(tmp_path):
    with (
        contextlib.closing(FakeMember(b"a")) as source,
        contextlib.closing(FakeMember(b"b", errors.IS_REPLICA.message)) as replica,
        GatewayProcess(tmp_path, f"--endpoints={source.address}", f"--standby-endpoints={replica.address}") as gateway,
        gateway.connect() as established,
    ):
        assert backend_name(established) == b"a"
        source.fail("RAFT NO LEADER")
        with gateway.connect() as held:
            source.fail(errors.IS_FROZEN.message)
            assert backend_name(established) == b"a"
            replica.error = ""
            assert backend_name(held) == b"b"
            assert established.recv(1) == b""
        assert len(gateway.log_lines("switched to the other cluster")) == 1


@pytest.mark.full
def test_connection_waiting_for_active_cluster_is_closed_at_deadline(tmp_path, monkeypatch):
    code = "import sys; from kvorum.gateway import command, process; "
    code += "process.HOLD_TIMEOUT_S /= 100; command.main(sys.argv[1:])"
    monkeypatch.setattr("tests.gateway.backends.SLOW_STOP_COMMAND", [sys.executable, "-c", code])
    with contextlib.closing(FakeMember(b"a", "down")) as one, contextlib.closing(FakeMember(b"b", "down")) as other:
        flags = (f"--endpoints={one.address}", f"--standby-endpoints={other.address}")
        with GatewayProcess(tmp_path, *flags, slow_stop=True) as gateway, gateway.connect() as held:
            assert held.recv(1) == b""
            gateway.wait_for_log("no active endpoint; closing client connections")


@pytest.mark.slow
@pytest.mark.parametrize("kind", Kind, ids=lambda kind: kind.value)
def test_a_probe_fails_for_corrupt_but_not_for_nospace(kind):
    with (
        running_cluster(kind, 1) as cluster,
        Api(cluster.addresses[0]) as api,
        contextlib.closing(http.client.HTTPConnection(cluster.addresses[0], timeout=DEADLINE_S)) as connection,
    ):
        for alarm, expected in ((AlarmType.NOSPACE, READY), (AlarmType.CORRUPT, FAILING)):
            api(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=alarm))
            assert probe(connection)[0] is expected


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        ("--cacert=ca.pem", "require --standby-endpoints"),
        ("--standby-endpoints={one}", "is in both"),
        ("--standby-endpoints={other} --cert=client.pem", "must be given together"),
        ("--standby-endpoints={other} --cacert=missing.pem", "missing.pem: no such file"),
    ],
)
def test_bad_flags_are_rejected(flags, error):
    with contextlib.closing(Backend()) as one, contextlib.closing(Backend()) as other:
        arguments = f"--listen-addr=127.0.0.1:0 --endpoints={{one}} {flags}".format(
            one=one.address, other=other.address
        )
        command = [sys.executable, "-m", "kvorum.gateway", "start", *arguments.split()]
        result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert result.returncode == 1
    assert error in result.stderr
