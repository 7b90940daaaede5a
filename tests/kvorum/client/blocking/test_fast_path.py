"""Unary calls of the blocking client start no event loop thread, with any user and at any endpoint."""

import fcntl
import resource
import socket
import threading
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvorum import Client, ClientLimits, LoginFailed, Unavailable
from kvorum.base.upstream.endpoints import parse_endpoint
from kvorum.client.blocking import connection
from loadtest.harness.launcher import Port
from tests.servers import start_etcd
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]


@pytest.fixture(scope="module")
def address():
    """A server with authentication enabled; root's password is `r`."""
    with start_etcd() as server:
        with Client(server.address) as client:
            client.add_role("root")
            client.add_user("root", "r")
            client.grant_role("root", "root")
            client.enable_auth()
        yield server.address


def test_authenticated_call_to_explicit_endpoint_starts_no_thread(address):
    threads = set(threading.enumerate())
    with Client(address, user="root", password="r") as client:
        assert client.status(address).version
        assert client.status(f"http://{address}").version
        assert set(threading.enumerate()) <= threads
        client.disable_auth()
        client.enable_auth()  # invalidates the token
        assert client.status(address).version


def test_wrong_password_raises_login_failed_without_starting_a_thread(address):
    threads = set(threading.enumerate())
    with Client(address, user="root", password="wrong") as client:
        with pytest.raises(LoginFailed):
            client.get("a")
        assert set(threading.enumerate()) <= threads


def test_unreachable_explicit_endpoint_fails_fast(address):
    with Port() as port, Client(address, user="root", password="r", timeout=DEADLINE_S) as client:
        with pytest.raises(Unavailable):
            client.status(f"127.0.0.1:{port.number}")
        assert client.status(address).version


def test_put_after_refused_stream_is_applied_only_once(address):
    with Client(address, user="root", password="r") as client:
        client.put("refused", "x")
        client._pool._connection.was_unprocessed = True  # as if the server had refused a stream under load
        client.put("refused", "y")
        assert client.get("refused").version == 2


@pytest.fixture
def high_fd_limit():
    """Raises the open-file limit so that descriptor numbers can exceed what `select` accepts."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 2048), before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_client_works_with_file_descriptors_above_1024(address, high_fd_limit, monkeypatch):
    threads = set(threading.enumerate())
    descriptors = []

    class HighSocket(socket.socket):
        def __init__(self, family):
            with closing(socket.SocketType(family)) as low:
                super().__init__(fileno=fcntl.fcntl(low.fileno(), fcntl.F_DUPFD_CLOEXEC, 1100))
            descriptors.append(self.fileno())

    monkeypatch.setattr(connection, "socket", SimpleNamespace(**vars(socket) | {"socket": HighSocket}))
    with Client(address, user="root", password="r") as client:
        for _ in range(2):
            assert client.get("a") is None
        assert set(threading.enumerate()) <= threads
    assert len(descriptors) == 1
    assert descriptors[0] >= 1100


def test_failed_unix_socket_connect_closes_its_descriptor(tmp_path):
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(FileNotFoundError) as failure:
        connection.connect(parse_endpoint(f"unix://{tmp_path}/none"), None, None, ClientLimits(), 1.0)
    assert len(list(Path("/proc/self/fd").iterdir())) <= before, failure  # its traceback references the socket
