"""Units with Type=notify: systemd is notified when the program is ready and when it stops (behaviour S54)."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvorum.base.runtime.systemd import notify_ready, notify_stopping
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from loadtest.harness.launcher import Kind, Server
from loadtest.harness.proxies import Gateway, Proxy
from tests.waiting import DEADLINE_S

pytestmark = [pytest.mark.live, pytest.mark.slow]

UNUSED_ENDPOINTS = ["127.0.0.1:1"]


@pytest.fixture
def notify_socket(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """The socket that systemd reads, in the abstract namespace, as in containers."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        name = f"kvorum-test-{os.getpid()}"
        sock.bind("\0" + name)
        sock.settimeout(DEADLINE_S)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + name)
        yield sock


STARTS: dict[str, Callable[[Path], Server]] = {
    "member": lambda directory: Server(Kind.KVORUM, directory),
    "proxy": lambda directory: Proxy(Kind.KVORUM, directory, UNUSED_ENDPOINTS),
    "proxy with workers": lambda directory: Proxy(Kind.KVORUM, directory, UNUSED_ENDPOINTS, {"workers": "2"}),
    "gateway": lambda directory: Gateway(Kind.KVORUM, directory, UNUSED_ENDPOINTS),
}


@pytest.mark.parametrize("name", STARTS)
def test_systemd_is_notified_of_ready_and_stopping_exactly_once(name: str, notify_socket: socket.socket) -> None:
    with tempfile.TemporaryDirectory() as directory:
        server = STARTS[name](Path(directory))
        try:
            server.start()
            assert notify_socket.recv(100) == b"READY=1"
            os.kill(server.pid, signal.SIGTERM)
            assert notify_socket.recv(100) == b"STOPPING=1"
            server.wait_exited()
        finally:
            server.close()
    notify_socket.setblocking(False)
    with pytest.raises(BlockingIOError):
        notify_socket.recv(100)


def test_draining_proxy_extends_the_stop_timeout(notify_socket: socket.socket, tmp_path: Path) -> None:
    with Proxy(Kind.KVORUM, tmp_path, UNUSED_ENDPOINTS, {"drain-period": "50s"}) as proxy:
        assert notify_socket.recv(100) == b"READY=1"
        proxy.stop()
        assert notify_socket.recv(100) == b"STOPPING=1\nEXTEND_TIMEOUT_USEC=60000000"


STOPPED_WHEN_READY = """
import os, signal
from kvorum.gateway import command, process
process.notify_ready = lambda environ, log: os.kill(os.getpid(), signal.SIGTERM)
command.run(["start", "--listen-addr=127.0.0.1:0", "--endpoints=127.0.0.1:1"], "gateway")
"""


def test_gateway_handles_sigterm_right_after_notifying_ready(notify_socket: socket.socket) -> None:
    result = subprocess.run([sys.executable, "-c", STOPPED_WHEN_READY], timeout=DEADLINE_S, check=False)
    assert result.returncode == -signal.SIGTERM
    assert notify_socket.recv(100) == b"STOPPING=1"


def test_missing_notify_socket_only_logs_a_warning() -> None:
    lines: list[bytes] = []
    log = Logger((lambda _level, line: lines.append(line),), Level.WARN, LogFormat.JSON)
    for environ in ({}, {"NOTIFY_SOCKET": ""}):
        notify_ready(environ, log)
        notify_stopping(environ, log)
    assert not lines
    notify_ready({"NOTIFY_SOCKET": "/none"}, log)
    notify_stopping({"NOTIFY_SOCKET": "/none"}, log)
    assert [b"No such file or directory" in line for line in lines] == [True, True]
