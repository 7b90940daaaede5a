"""Members and proxies that have no free file descriptor, or whose log is not read."""

import contextlib
import http.client
import os
import re
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvorum import Client, EtcdError
from kvorum.embed.ports import Port
from loadtest.harness import processes
from loadtest.harness.launcher import server_environment, wait_until
from loadtest.harness.peer_links import holds_socket
from tests.servers import start_kvorum, start_proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

WEBSOCKET = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "0"}


@contextlib.contextmanager
def without_descriptors(pids: list[int]) -> Iterator[None]:
    limits = {pid: resource.prlimit(pid, resource.RLIMIT_NOFILE) for pid in pids}
    for pid, (_, hard) in limits.items():
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        for pid, limit in limits.items():
            with contextlib.suppress(ProcessLookupError):
                resource.prlimit(pid, resource.RLIMIT_NOFILE, limit)


def get(connection, path, headers=None):
    connection.request("GET", path, headers=headers or {})
    with connection.getresponse() as response:
        return response.status, response.read()


def check_requests(server, pids, requests):
    """Each request is the first of its kind, on a connection that is already open."""
    with contextlib.closing(http.client.HTTPConnection(server.address, timeout=DEADLINE_S)) as connection:
        get(connection, "/health")
        for path, headers, exhausted, recovered in requests:
            with without_descriptors(pids):
                assert get(connection, path, headers)[0] == exhausted, path
            assert get(connection, path, headers)[0] == recovered, path


@pytest.fixture(scope="module")
def member():
    with start_kvorum({"enable-v2": "true", "bcrypt-cost": "4"}) as server:
        # ZeroMQ aborts if it cannot accept a link. Clients cannot cause that: descriptors are reserved from them.
        fronts = front_pids(server)
        links = 2 * (3 + len(fronts))  # data and control, from apply, raft, watch and each front
        wait_until(lambda: all(accepted_links(pid) == links for pid in fronts), "the links to the fronts")
        yield server


def accepted_links(pid):
    """The number of a process's connected Unix sockets that have the path of an inbox (proc_pid_net(5))."""
    inodes = re.findall(r" 03 +(\d+) .*/\d+[cd]$", Path("/proc/net/unix").read_text(), re.MULTILINE)
    return sum(holds_socket([pid], int(inode)) for inode in set(inodes))


def front_pids(member):
    def name(pid):
        with open(f"/proc/{pid}/comm") as file:  # noqa: PTH123
            return file.read()

    found = [pid for pid in processes.tree(member.pid) if "front" in name(pid)]
    assert found
    return found


def test_fd_exhaustion_fails_password_hashing_without_crashing_the_member(member):
    pids = front_pids(member)
    with Client([member.address], timeout=DEADLINE_S) as db:
        db.put("k", "v")
        with without_descriptors(pids):
            with pytest.raises(EtcdError, match="cannot start the password hashing process: too many open files"):
                db.add_user("alice", "secret")
            db.put("k", "v")
        db.add_user("alice", "secret")
    assert front_pids(member) == pids


@pytest.mark.parametrize(
    "request_",
    [
        ("/metrics", {}, 503, 200),
        ("/debug/vars", {}, 503, 200),
        ("/v3/watch", WEBSOCKET, 503, 400),
        ("/a/../b", {}, 307, 307),
        ("/v2/keys/a?b=%41", {}, 404, 404),
    ],
    ids=lambda request: request[0],
)
def test_member_http_request_during_fd_exhaustion_works_or_fails_and_recovers(member, request_):
    check_requests(member, front_pids(member), [request_])


def test_proxy_http_requests_during_fd_exhaustion_fail_and_recover(member):
    requests = [("/proxy/metrics", {}, 503, 200), ("/metrics", {}, 500, 200), ("/v3/watch", WEBSOCKET, 503, 400)]
    with start_proxy([member.address]) as proxy:
        check_requests(proxy, processes.tree(proxy.pid), requests)


def test_member_serves_and_stops_while_its_log_is_not_read(tmp_path):
    read_fd, write_fd = os.pipe()
    os.set_blocking(write_fd, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(write_fd, bytes(4096))
    os.set_blocking(write_fd, True)
    with Port() as port, Port() as peer_port:
        address = f"127.0.0.1:{port.number}"
        command = [sys.executable, "-m", "kvorum.node", f"--data-dir={tmp_path}/data"]
        command += [f"--{name}-client-urls=http://{address}" for name in ("listen", "advertise")]
        command.append(f"--listen-peer-urls=http://127.0.0.1:{peer_port.number}")
        member = subprocess.Popen(command, stderr=write_fd, env=server_environment())

        def dropped():
            connection = http.client.HTTPConnection(address, timeout=DEADLINE_S)
            with contextlib.suppress(OSError), contextlib.closing(connection):
                return int(get(connection, "/metrics")[1].partition(b"\nkvorum_log_dropped_lines_total ")[2].split()[0])

        try:
            wait_until(dropped, "dropped lines in the metrics", DEADLINE_S)
            with Client([address], timeout=DEADLINE_S) as db:
                db.put("k", "v")
            member.terminate()
            assert member.wait(DEADLINE_S) == -signal.SIGTERM
        finally:
            member.kill()
            member.wait()
            os.close(read_fd)
            os.close(write_fd)
