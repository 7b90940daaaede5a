"""A proxy's --drain-period, --max-connection-age and descriptor limit, with real clients."""

import contextlib
import http.client
import itertools
import os
import resource
import signal
import socket
from pathlib import Path

import pytest

from kvorum.errors import Code
from kvorum.pb.rpc_pb2 import (
    LeaseGrantRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
    WatchRequest,
)
from loadtest.harness import processes
from loadtest.harness.launcher import Server, wait_until
from loadtest.harness.proxies import Proxy
from tests.calls import Api
from tests.clients.etcdctl import RunningCommand
from tests.servers import SUBJECT, start_proxy
from tests.waiting import DEADLINE_S, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

DRAINING = '{"health":"false","reason":"the proxy is draining"}'
PAUSED = "paused accepting connections"


def get(address: str, path: str) -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection(address, timeout=DEADLINE_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def connect(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)), 30.0)


@pytest.mark.parametrize("workers", [1, pytest.param(2, marks=pytest.mark.full)])
def test_draining_proxy_moves_some_clients_serves_the_others_and_stops_at_a_second_signal(
    kvorum_server: Server, tmp_path: Path, workers: int
) -> None:
    flags = {"drain-period": "24h", "workers": str(workers), "resolver-prefix": "drain", "resolver-ttl": "600"}
    proxy = Proxy(SUBJECT, tmp_path, [kvorum_server.address], flags)
    proxy.flags["metrics-addr"] = f"http://{proxy.peer_address}"
    registration = RangeRequest(key=f"drain/{proxy.address}".encode())
    with contextlib.ExitStack() as stack:
        stack.enter_context(proxy)
        direct = stack.enter_context(Api(kvorum_server.address))
        watches = [stack.enter_context(stack.enter_context(Api(proxy.address)).watch()) for _ in range(6)]
        for watch in watches:
            watch.send(WatchRequest(create_request=WatchCreateRequest(key=b"drained")))
            watch.wait(len)
        wait_until(lambda: direct(registration).count, "the registration")
        os.kill(proxy.pid, signal.SIGTERM)
        wait_until(lambda: len(proxy.log_records("draining connections")) == workers, "the drain to start")
        busy_workers = sum(record["connections"] > 0 for record in proxy.log_records("draining connections"))
        wait_until(lambda: sum(watch.status is not None for watch in watches) == busy_workers, "the first clients")
        assert {watch.status.code for watch in watches if watch.status is not None} == {Code.UNAVAILABLE}
        wait_until(lambda: not direct(registration).count, "the deregistration")
        with pytest.raises(ConnectionRefusedError):
            connect(proxy.address)

        def reports_draining() -> bool:
            with contextlib.suppress(ConnectionError):  # a worker without clients exits
                return get(proxy.peer_address, "/health") == (503, DRAINING)
            return False

        wait_until(reports_draining, "the health check to fail")
        direct(PutRequest(key=b"drained"))
        remaining = [watch for watch in watches if watch.status is None]
        assert len(remaining) == len(watches) - busy_workers
        for watch in remaining:
            watch.wait(lambda replies: replies[-1].events)
        assert proxy.stop() == -signal.SIGTERM
        assert {watch.wait_closed().code for watch in remaining} == {Code.UNAVAILABLE}


@pytest.mark.full
def test_go_clients_keep_their_watch_and_lease_when_connections_reach_their_age(kvorum_server: Server) -> None:
    flags = {"max-connection-age": "1s", "experimental-enable-grpc-logging": "true"}
    with start_proxy([kvorum_server.address], flags) as proxy, Api(kvorum_server.address) as direct:
        lease = direct(LeaseGrantRequest(TTL=10))
        start = f"--rev={lease.header.revision + 1}"
        with (
            RunningCommand(proxy, "watch", start, "aged") as watch,
            RunningCommand(proxy, "lease", "keep-alive", f"{lease.ID:x}") as keep_alive,
        ):
            numbers = itertools.count()

            def write_until_moved() -> bool:
                direct(PutRequest(key=b"aged", value=b"%d" % next(numbers)))
                log = [str(record) for record in proxy.log_records()]
                closed = [line for line in log if "the server is closing this connection" in line]
                return all(sum(method in line for line in closed) >= 2 for method in ("Watch", "LeaseKeepAlive"))

            wait_until(write_until_moved, "both streams to move twice")
            count = next(numbers)
            assert watch.wait_lines(3 * count) == "".join(f"PUT\naged\n{number}\n" for number in range(count))
            assert "expired" not in keep_alive.wait_lines(keep_alive.out.count("\n") + 1)
            assert watch.errors == keep_alive.errors == ""
        assert direct(LeaseTimeToLiveRequest(ID=lease.ID)).TTL > 0


def test_proxy_at_its_descriptor_limit_serves_its_clients_and_can_open_files(
    kvorum_server: Server, tmp_path: Path
) -> None:
    proxy = Proxy(SUBJECT, tmp_path, [kvorum_server.address])
    proxy.flags["metrics-addr"] = f"http://{proxy.peer_address}"
    with proxy, Api(proxy.address) as api, contextlib.ExitStack() as stack:
        api(PutRequest(key=b"limited"))
        resource.prlimit(proxy.pid, resource.RLIMIT_NOFILE, (128, 128))
        for _ in range(128):
            stack.enter_context(connect(proxy.address))
        wait_until(lambda: proxy.log_records(PAUSED), "the limit")
        assert proxy.log_records(PAUSED)[0]["limit"] == 128
        api(PutRequest(key=b"limited"))
        assert "etcd_server_has_leader" in get(proxy.peer_address, "/metrics")[1]  # a new connection to the member
        assert "kvorum_grpc_proxy_workers" in get(proxy.peer_address, "/proxy/metrics")[1]  # an import
        stack.close()
        wait_for(lambda: get(proxy.address, "/health")[0] == 200)  # the check fails if the member takes a second


@pytest.mark.full
def test_worker_at_its_descriptor_limit_leaves_new_clients_to_the_others(kvorum_server: Server) -> None:
    with start_proxy([kvorum_server.address], {"workers": "2"}) as proxy:
        full, _ = processes.children(proxy.pid)
        used = len(list(Path(f"/proc/{full}/fd").iterdir()))
        resource.prlimit(full, resource.RLIMIT_NOFILE, (used, used))

        def has_left() -> bool:
            with contextlib.suppress(ConnectionError):
                connect(proxy.address).close()
            return bool(proxy.log_records(PAUSED))

        wait_until(has_left, "the limit")
        assert [get(proxy.address, "/nothing")[0] for _ in range(20)] == [404] * 20
