"""`top`: rates between two samples, and a run against a real server."""

import socket
from typing import ClassVar

import pytest

from kvorum.base.cli.commands import CommandFailed
from kvorum.ctl.subcommands.inspect.top import HEADINGS, MemberSample, _MemberSampler, member_row
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER
from kvorum.pb.rpc_pb2 import ResponseHeader, StatusRequest, StatusResponse
from kvorum.tools.scrape import parse
from tests.kvorum.ctl.side_by_side import KVORUMCTL, run
from tests.servers import start_etcd, start_kvorum

pytestmark = pytest.mark.live

STATUS = StatusResponse(header=ResponseHeader(member_id=7, revision=30), leader=7, dbSize=25000, dbSizeInUse=20000)


def sample(at_s, reads, puts, leases, syncs):
    page = f"""
    grpc_server_handled_total{{grpc_code="OK",grpc_method="Range"}} {reads}
    grpc_server_handled_total{{grpc_code="OK",grpc_method="Put"}} {puts}
    grpc_server_handled_total{{grpc_code="OK",grpc_method="LeaseLeases"}} {leases}
    etcd_disk_wal_fsync_duration_seconds_sum {syncs * 0.002}
    etcd_disk_wal_fsync_duration_seconds_count {syncs}
    etcd_debugging_mvcc_watcher_total 12
    """
    return MemberSample(at_s, STATUS, 0.0015, parse(page.replace("    ", "")))


def row_values(before, now):
    return dict(zip(HEADINGS, member_row("m1", "h:1", before, now), strict=True))


def test_top_computes_rates_and_latencies_from_two_samples():
    found = row_values(sample(10, 100, 50, 0, 10), sample(12, 300, 60, 2, 15))
    assert [found[f"{column}/s"] for column in ("reads", "writes", "others")] == ["100", "5", "1"]
    assert (found["read ms"], found["fsync ms"], found["watchers"]) == ("1.5", "2.0", "12")
    assert (found["role"], found["data"], found["file"]) == ("leader", "20 kB", "25 kB")


def test_top_handles_counter_reset_after_member_restart():
    assert row_values(sample(10, 1000, 50, 0, 10), sample(12, 20, 0, 0, 0))["reads/s"] == "10"


def test_top_shows_unreachable_member_as_lost_with_its_error():
    found = row_values(sample(10, 1, 1, 1, 1), MemberSample(12, None, 0, (), "context deadline exceeded"))
    assert (found["role"], found["errors"]) == ("lost", "context deadline exceeded")


class Learner:
    """A fake session that responds like a learner."""

    client_kwargs: ClassVar = {"tls": None}
    timeout_s = 0.001

    def call(self, request, endpoint):
        if isinstance(request, StatusRequest):
            return StatusResponse(header=STATUS.header, leader=8, isLearner=True)
        raise CommandFailed(NOT_SUPPORTED_FOR_LEARNER.message)


def test_top_shows_learner_role_without_read_latency():
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        address = f"127.0.0.1:{unresponsive.getsockname()[1]}"
        (now,) = _MemberSampler(Learner(), [("m1", address)]).read()
    found = row_values(now, now)
    assert (found["role"], found["read ms"]) == ("learner", "")
    assert found["errors"].startswith("no metrics: ")


@pytest.mark.smoke
def test_top_prints_one_table_for_kvorum_and_for_etcd():
    for start in (start_kvorum, start_etcd):
        with start() as server:
            result = run(KVORUMCTL, server, "top --interval=200ms")
            head, line = result.out.splitlines()
            assert head.split()[:3] == ["MEMBER", "ENDPOINT", "ROLE"]
            assert line.split()[:3] == ["m1", server.address, "leader"]
