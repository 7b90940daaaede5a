"""The file descriptor limit is raised to the hard limit, and a warning is logged before descriptors run out."""

import os
import resource
import socket
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import orjson
import pytest

from kvorum.base.runtime import fd_limits
from kvorum.base.runtime.fd_limits import WARN_INTERVAL_S, FdMonitor, fds_in_use, raise_fd_limit
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, wait_until
from loadtest.harness.proxies import Proxy

pytestmark = [pytest.mark.live, pytest.mark.slow]

WARNING = "80% of file descriptors are used"
UNUSED_ENDPOINTS = ["127.0.0.1:1"]


def test_open_fds_are_counted_on_new_and_old_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        before = fds_in_use()
        for _ in range(20):
            stack.enter_context(Path(os.devnull).open())
        assert fds_in_use() == before + 20

        class OlderPath:
            """Before Linux 6.2 directories of /proc have no size."""

            def __init__(self, _path: str) -> None:
                self.st_size = 0

            def stat(self) -> OlderPath:
                return self

        monkeypatch.setattr(fd_limits, "Path", OlderPath)
        assert fds_in_use() > 20


def test_fd_usage_warning_is_logged_at_most_once_a_minute() -> None:
    lines: list[dict[str, object]] = []
    log = Logger((lambda _level, line: lines.append(orjson.loads(line)),), Level.INFO, LogFormat.JSON)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    used = limit // 5 * 4 - 1
    monitor = FdMonitor(log, lambda: used)
    monitor.check(100)
    assert not lines
    used += 1
    for second in range(round(WARN_INTERVAL_S) + 1):
        monitor.check(101 + second)
    assert [(line["msg"], line["used"], line["limit"]) for line in lines] == [(WARNING, used, limit)] * 2


def test_soft_fd_limit_is_kept_if_raising_it_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_resource: int, _limits: tuple[int, int]) -> None:
        raise ValueError("not allowed to raise maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _resource: (1024, 1 << 30))
    monkeypatch.setattr(resource, "setrlimit", reject)
    assert raise_fd_limit() == 1024


STARTS: dict[str, Callable[[Path], Server]] = {
    "member": lambda directory: Server(Kind.KVORUM, directory),
    "proxy": lambda directory: Proxy(Kind.KVORUM, directory, UNUSED_ENDPOINTS),
    "proxy with workers": lambda directory: Proxy(Kind.KVORUM, directory, UNUSED_ENDPOINTS, {"workers": "2"}),
}


@pytest.fixture(params=STARTS)
def server(request: pytest.FixtureRequest) -> Iterator[Server]:
    """A server started with a low soft limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    in_use = len(list(Path("/proc/self/fd").iterdir()))  # the limit also applies to this process
    with tempfile.TemporaryDirectory() as directory:
        server = STARTS[request.param](Path(directory))
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, in_use + 256), hard))
            try:
                server.start()
            finally:  # the test itself needs more
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            yield server
        finally:
            server.close()


def test_servers_raise_fd_limit_to_hard_limit_and_warn_at_80_percent(server: Server) -> None:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    pids = processes.tree(server.pid)
    for pid in pids:
        assert resource.prlimit(pid, resource.RLIMIT_NOFILE) == (hard, hard)
    assert WARNING not in server.log_path.read_text()
    for pid in pids:
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (100, hard))
    host, port = server.address.split(":")
    with ExitStack() as stack:
        try:
            for _ in range(200):
                stack.enter_context(socket.create_connection((host, int(port))))
        except ConnectionError:  # a full worker stops listening, and two workers have fewer than 200 descriptors
            assert "paused accepting connections" in server.log_path.read_text()
            assert '"workers":2' in server.log_path.read_text()
        wait_until(lambda: WARNING in server.log_path.read_text(), "the warning")
