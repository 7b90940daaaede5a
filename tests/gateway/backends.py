"""Backends for the gateway's tests, and the gateway as a process."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import orjson
import pytest

from kvorum.base.net.ping import CAPACITY_PING, PING
from loadtest.harness.launcher import Kind, Port, etcd_tool, wait_until
from tests.servers import SUBJECT
from tests.waiting import DEADLINE_S

ROOT = Path(__file__).parents[2]

READY = "ready to proxy client requests"
DEACTIVATED = "deactivated endpoint"
ACTIVATED = "activated"
STILL_INACTIVE = "failed to activate endpoint (stay inactive for another interval)"

Serve = Callable[[socket.socket], None]


def echo(connection: socket.socket) -> None:
    """Echoes until EOF."""
    while chunk := connection.recv(1 << 16):
        connection.sendall(chunk)


class Backend:
    """A server on loopback; each connection is served by `serve` in a thread and closed after it.

    Unless it `sends_first`, it neither serves nor counts the gateway's probes. It responds to the pings in `pongs`, and
    closes other probes. While `is_accepting` is clear, new connections get no response, as in an accept queue.
    """

    def __init__(self, serve: Serve = echo, port: int = 0, *, sends_first: bool = False) -> None:
        self._sends_first = sends_first
        self._serve = serve
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        self.accepted = 0
        self.pongs: dict[bytes, bytes] = {}
        self.pings = 0
        self.is_accepting = threading.Event()
        self.is_accepting.set()
        self.listener = socket.socket()
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.listener.bind(("127.0.0.1", port))
        self.listener.listen(1024)
        self.port = int(self.listener.getsockname()[1])
        self._acceptor = threading.Thread(target=self._accept)
        self._acceptor.start()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    @property
    def connections(self) -> int:
        """How many are open now."""
        with self._lock:
            return len(self._open)

    def close(self) -> None:
        """Stop listening and end all connections."""
        self.is_accepting.set()
        self.listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join(DEADLINE_S)
        self.listener.close()
        with self._lock:
            for connection in self._open:
                with contextlib.suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(DEADLINE_S)
            assert not thread.is_alive()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.listener.fileno() >= 0:
            self.close()

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            connection.settimeout(DEADLINE_S)
            with self._lock:
                self._open.add(connection)
            thread = threading.Thread(target=self._run, args=(connection,))
            self._threads.append(thread)
            thread.start()

    def _run(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(ConnectionError):
            self.is_accepting.wait(DEADLINE_S)
            if self._sends_first or connection.recv(1024, socket.MSG_PEEK) not in (b"", PING, CAPACITY_PING):
                with self._lock:
                    self.accepted += 1
                self._serve(connection)
            else:
                while pong := self.pongs.get(connection.recv(1024)):
                    connection.sendall(pong)
                    self.pings += 1
        with self._lock:
            self._open.discard(connection)


kvorum_only = pytest.mark.skipif(SUBJECT is Kind.ETCD, reason="etcd behaves differently (decision 0014)")

PROGRAMS = {
    Kind.KVORUM: [sys.executable, "-m", "kvorum.gateway"],
    Kind.ETCD: [str(etcd_tool("etcd")), "gateway"],
}

SLOW_STOP_COMMAND = [
    *(sys.executable, "-c"),
    "import sys; from kvorum.gateway import command, process; "
    "process.STOP_TIMEOUT_S += 3600; command.main(sys.argv[1:])",
]


class GatewayProcess:
    """`gateway start` on its own port, with additional flags; it logs to `directory`.

    KVORUM_SUBJECT selects kvorum's or etcd's. With `slow_stop` it is kvorum's, with a shutdown grace period of an hour.
    """

    def __init__(self, directory: Path, *flags: str, max_fds: int | None = None, slow_stop: bool = False) -> None:
        self.log_path = directory / "gateway.log"
        self._port = Port()
        self.address = ("127.0.0.1", self._port.number)
        limit = ["prlimit", f"--nofile={max_fds}"] if max_fds is not None else []
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [
                    *limit,
                    *(SLOW_STOP_COMMAND if slow_stop else PROGRAMS[SUBJECT]),
                    "start",
                    f"--listen-addr=127.0.0.1:{self._port.number}",
                    *flags,
                ],
                cwd=directory,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        try:
            self.wait_for_log(READY)
        except BaseException:
            self.close()
            raise

    def connect(self) -> socket.socket:
        connection = socket.create_connection(self.address, DEADLINE_S)
        connection.settimeout(DEADLINE_S)
        return connection

    def log_lines(self, msg: str = "") -> list[dict[str, Any]]:
        """The parsed log lines, optionally only those with this message."""
        complete_lines = self.log_path.read_bytes().rpartition(b"\n")[0]
        lines = [orjson.loads(line) for line in complete_lines.splitlines() if line.startswith(b"{")]
        return [line for line in lines if not msg or line["msg"] == msg]

    def wait_for_log(self, msg: str, count: int = 1) -> list[dict[str, Any]]:
        def logged_or_exited() -> bool:
            return len(self.log_lines(msg)) >= count or self.process.poll() is not None

        wait_until(logged_or_exited, f"{count} lines of {msg}", DEADLINE_S)
        assert len(self.log_lines(msg)) >= count, self.log_path.read_text()
        return self.log_lines(msg)

    def stop(self, signal_number: signal.Signals = signal.SIGTERM) -> int:
        """Sends the signal and returns the exit status."""
        self.process.send_signal(signal_number)
        return self.process.wait(DEADLINE_S)

    def close(self) -> None:
        self.process.kill()
        self.process.wait(DEADLINE_S)
        self._port.release()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


@contextlib.contextmanager
def dropping_syns(host: str = "127.0.0.1", port: int = 0) -> Iterator[int]:
    """A port whose backlog is full, so that the kernel neither accepts nor refuses connections."""
    with socket.create_server((host, port), backlog=0) as full, socket.create_connection(full.getsockname()):
        yield full.getsockname()[1]


def read_all(connection: socket.socket) -> bytes:
    chunks = []
    while chunk := connection.recv(1 << 16):
        chunks.append(chunk)
    return b"".join(chunks)


def round_trip(gateway: GatewayProcess, message: bytes) -> bytes:
    """Sends the message and reads as many bytes, or up to EOF."""
    with gateway.connect() as connection:
        connection.sendall(message)
        return read_exactly(connection, len(message))


def read_exactly(connection: socket.socket, size: int) -> bytes:
    """Returns fewer bytes at EOF."""
    chunks = []
    while size and (chunk := connection.recv(min(size, 1 << 16))):
        chunks.append(chunk)
        size -= len(chunk)
    return b"".join(chunks)
