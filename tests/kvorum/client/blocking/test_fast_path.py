"""Single calls of a client that blocks start no event loop, whoever calls and whichever member is asked."""

import fcntl
import resource
import socket
import threading
from pathlib import Path

import pytest

from kvorum import Client, LoginFailed, Unavailable
from kvorum.client.blocking import connection
from loadtest.harness.launcher import Port
from tests.servers import start_reference


@pytest.fixture(scope="module")
def address():
    """A server that root may use, with the password r."""
    with start_reference() as server:
        with Client(server.address) as client:
            client.add_role("root")
            client.add_user("root", "r")
            client.grant_role("root", "root")
            client.enable_auth()
        yield server.address


def test_with_a_user_and_at_a_named_endpoint(address):
    threads = set(threading.enumerate())
    with Client(address, user="root", password="r") as client:
        assert client.status(address).version
        assert client.status(f"http://{address}").version
        assert set(threading.enumerate()) <= threads
        client.disable_auth()
        client.enable_auth()  # the token is worth nothing now
        assert client.status(address).version


def test_a_wrong_password(address):
    threads = set(threading.enumerate())
    with Client(address, user="root", password="wrong") as client:
        with pytest.raises(LoginFailed):
            client.get("a")
        assert set(threading.enumerate()) <= threads


def test_a_named_endpoint_that_is_lost_is_told_at_once(address):
    with Port() as port, Client(address, user="root", password="r", timeout=60) as client:
        with pytest.raises(Unavailable):
            client.status(f"127.0.0.1:{port.number}")
        assert client.status(address).version


def test_after_a_refusal_nothing_is_done_twice(address):
    with Client(address, user="root", password="r") as client:
        client.put("refused", "x")
        client._pool._connection.was_unprocessed = True  # as the server would say while it has too many calls
        client.put("refused", "y")
        assert client.get("refused").version == 2


@pytest.fixture
def many_files():
    """So many may be open that their numbers exceed what `select` takes."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(before[0], 2048), before[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_programs_with_many_open_files(address, many_files, monkeypatch):
    threads = set(threading.enumerate())
    connect = connection._connect
    numbers = []

    def connect_high(*arguments):
        with connect(*arguments) as low:
            high = socket.socket(fileno=fcntl.fcntl(low.fileno(), fcntl.F_DUPFD_CLOEXEC, 1100))
            high.settimeout(low.gettimeout())
        numbers.append(high.fileno())
        return high

    monkeypatch.setattr(connection, "_connect", connect_high)
    with Client(address, user="root", password="r") as client:
        for _ in range(2):
            assert client.get("a") is None
        assert set(threading.enumerate()) <= threads
    assert len(numbers) == 1
    assert numbers[0] >= 1100


def test_a_failed_connect_to_a_unix_socket_closes_its_descriptor(tmp_path):
    before = len(list(Path("/proc/self/fd").iterdir()))
    with pytest.raises(FileNotFoundError) as failure:
        connection._connect(f"unix:{tmp_path}/none", 1.0)
    assert len(list(Path("/proc/self/fd").iterdir())) <= before, failure  # whose traceback has the socket
