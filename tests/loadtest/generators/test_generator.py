"""The load generators against etcd: every request gets a response, and errors never count as responses."""

import itertools
import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import repeat

import pytest

from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.generators.generator import drive
from loadtest.generators.h2_client import Connection, LoadError, grpc_message
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, running, wait_until
from loadtest.messages import put_request, range_request
from loadtest.suite.loads import LOADS, fill, measure_fan_out, run_builtin_load
from tests.calls import Api

pytestmark = [pytest.mark.live, pytest.mark.slow]

PUT, RANGE = b"/etcdserverpb.KV/Put", b"/etcdserverpb.KV/Range"


@pytest.fixture(scope="module")
def server() -> Iterator[Server]:
    with running(Kind.ETCD) as server:
        yield server


@pytest.mark.parametrize(("connections", "streams"), [(1, 1), (1, 50), (3, 7)])
def test_each_request_is_sent_exactly_once(server: Server, connections: int, streams: int) -> None:
    with Api(server.address) as api:
        before = api(RangeRequest(key=b"any")).header.revision
        open_connections = [Connection(server.address, PUT) for _ in range(connections)]
        messages = repeat(grpc_message(put_request(b"k", b"v")))
        assert drive(open_connections, messages, 500, streams) > 0
        assert drive(open_connections, messages, 123, streams) > 0
        for connection in open_connections:
            connection.close()
        assert api(RangeRequest(key=b"any")).header.revision == before + 623


def test_requests_beyond_flow_control_window_wait_and_complete(server: Server) -> None:
    connection = Connection(server.address, PUT)
    large = grpc_message(put_request(b"large", bytes(16_000)))
    drive([connection], itertools.repeat(large), 50, 10)
    assert connection.completed == 50
    connection.close()


def test_replies_spanning_several_http2_frames_are_read(server: Server) -> None:
    fill(server, 2000)
    connection = Connection(server.address, RANGE)
    drive([connection], repeat(grpc_message(range_request(b"/fill/", b"/fill0"))), 20, 1)
    connection.close()


@pytest.mark.parametrize(
    ("path", "message"),
    [(RANGE, b""), (PUT, b"\xff\xff"), (b"/etcdserverpb.KV/Nothing", b"")],
)
def test_grpc_error_fails_the_load(server: Server, path: bytes, message: bytes) -> None:
    connection = Connection(server.address, path)
    with pytest.raises(LoadError, match="without a whole message"):
        drive([connection], repeat(grpc_message(message)), 5, 2)
    connection.close()


def test_server_death_fails_the_load() -> None:
    with running(Kind.ETCD) as server:
        connection = Connection(server.address, PUT)
        drive([connection], repeat(grpc_message(put_request(b"k", b"v"))), 5, 1)
        server.kill()
        with pytest.raises((LoadError, OSError)):
            drive([connection], repeat(grpc_message(put_request(b"k", b"v"))), 5, 1)
        connection.close()


def test_put_and_fan_out_rounds_report_positive_results(server: Server) -> None:
    measured = run_builtin_load([server], LOADS["put"]._replace(requests=300))
    assert min(measured["throughput"], measured["server CPU"], measured["mean latency"]) > 0
    assert measure_fan_out(server, 2, 300, 2)["server CPU"] > 0


def test_process_tree_is_found_with_its_cpu_and_memory() -> None:
    code = "import subprocess, sys; subprocess.Popen([sys.executable, '-c', 'while True: pass']); print(1); input()"
    command = [sys.executable, "-u", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        (child,) = processes.children(parent.pid)
        try:
            assert processes.tree(parent.pid) == [parent.pid, child]
            assert processes.pss_bytes(parent.pid) > 1 << 20
            before = processes.cpu_s(parent.pid)
            while processes.cpu_s(parent.pid) < before + 0.01:  # the child computes for ever
                pass
        finally:
            os.kill(child, 9)
        parent.communicate(b"\n")
    wait_until(lambda: not processes.is_alive(child), "the killed child to be gone")
