"""`top`: rates between two readings, and a look at a real cluster."""

import socket
from typing import ClassVar

from kvorum.cli.commands import CommandFailed
from kvorum.ctl.metrics import parse
from kvorum.ctl.subcommands.top import HEADINGS, MemberSample, _MemberSampler, member_row
from kvorum.errors import NOT_SUPPORTED_FOR_LEARNER
from kvorum.pb.rpc_pb2 import ResponseHeader, StatusRequest, StatusResponse
from tests.kvorum.ctl.side_by_side import OURS, run
from tests.servers import start_kvorum, start_reference

STATUS = StatusResponse(header=ResponseHeader(member_id=7, revision=30), leader=7, dbSize=25000, dbSizeInUse=20000)


def reading(at_s, reads, puts, leases, syncs):
    page = f"""
    grpc_server_handled_total{{grpc_code="OK",grpc_method="Range"}} {reads}
    grpc_server_handled_total{{grpc_code="OK",grpc_method="Put"}} {puts}
    grpc_server_handled_total{{grpc_code="OK",grpc_method="LeaseLeases"}} {leases}
    etcd_disk_wal_fsync_duration_seconds_sum {syncs * 0.002}
    etcd_disk_wal_fsync_duration_seconds_count {syncs}
    etcd_debugging_mvcc_watcher_total 12
    """
    return MemberSample(at_s, STATUS, 0.0015, parse(page.replace("    ", "")))


def told(before, now):
    return dict(zip(HEADINGS, member_row("m1", "h:1", before, now), strict=True))


def test_rates():
    found = told(reading(10, 100, 50, 0, 10), reading(12, 300, 60, 2, 15))
    assert [found[f"{what}/s"] for what in ("reads", "writes", "others")] == ["100", "5", "1"]
    assert (found["read ms"], found["fsync ms"], found["watchers"]) == ("1.5", "2.0", "12")
    assert (found["role"], found["data"], found["file"]) == ("leader", "20 kB", "25 kB")


def test_a_member_that_began_anew():
    assert told(reading(10, 1000, 50, 0, 10), reading(12, 20, 0, 0, 0))["reads/s"] == "10"


def test_a_member_that_is_lost():
    found = told(reading(10, 1, 1, 1, 1), MemberSample(12, None, 0, (), "context deadline exceeded"))
    assert (found["role"], found["errors"]) == ("lost", "context deadline exceeded")


class Learner:
    """Answers as a session at a learner does."""

    access: ClassVar = {"tls": None}
    timeout_s = 0.001

    def call(self, request, endpoint):
        if isinstance(request, StatusRequest):
            return StatusResponse(header=STATUS.header, leader=8, isLearner=True)
        raise CommandFailed(NOT_SUPPORTED_FOR_LEARNER.message)


def test_a_learner():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        (now,) = _MemberSampler(Learner(), [("m1", address)]).read()
    found = told(now, now)
    assert (found["role"], found["read ms"]) == ("learner", "")
    assert found["errors"].startswith("no metrics: ")


def test_one_look():
    for start in (start_kvorum, start_reference):
        with start() as server:
            said = run(OURS, server, "top --interval=200ms")
            head, line = said.out.splitlines()
            assert head.split()[:3] == ["MEMBER", "ENDPOINT", "ROLE"]
            assert line.split()[:3] == ["m1", server.address, "leader"]
