"""One member as a child process: its ports, data directory, log and life cycle."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from kvorum.base.runtime.exit import STORE_PACKAGE, missing_package_message
from kvorum.base.runtime.platforms import LINUX_ONLY, is_linux
from kvorum.embed.ports import Port
from kvorum.embed.process_group import TIMEOUT_S, ProcessGroup, wait_until

if TYPE_CHECKING:
    from kvorum import Client

STOP_TIMEOUT_S: Final = 20.0  # a member kills its own processes after 10 s


class StartError(RuntimeError):
    """A member could not start. The message ends with the last lines of its log."""


class Server:
    """A member on loopback. `with Server() as server:` starts it, and closes it at the end of the block.

    Its ports and data stay the same across `stop`, `kill` and `start`. It never outlives the process that started it.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str] | None = None,
        *,
        flags: Mapping[str, object] | None = None,
        name: str = "m1",
        port: int | None = None,
        program: Sequence[str] = (),
    ) -> None:
        """`directory` keeps the data and the log; the default is a temporary one that `close` deletes. `flags` are
        member flags, such as `{"quota-backend-bytes": 10**6}`; `cert-file` or `auto-tls` makes the endpoint `https`.
        `port` is the client port, and the next one the peer port; the default is two free ports. `program` is another
        server with the same flags, such as `["etcd"]`. Raises StartError on systems other than Linux, and on a Python
        where members do not run."""
        if not is_linux():
            raise StartError(LINUX_ONLY)
        if not program and find_spec(STORE_PACKAGE) is None:
            advice = "Give the archive's bin/kvorum as `program`, or to pytest as --kvorum-program"
            raise StartError(f"{missing_package_message(STORE_PACKAGE)}. {advice}")
        self.name = name
        """The member's name."""
        self.flags = {flag.lstrip("-"): _flag_text(value) for flag, value in (flags or {}).items()}
        """The flags for the next start."""
        self.environment: dict[str, str] = {}
        """Additional environment variables for the next start. The parent's `ETCD_*` variables are not inherited."""
        # -P: modules in the working directory must not shadow the member's imports.
        self._program = [*program] or [sys.executable, "-P", "-m", "kvorum.node"]
        self._owner = os.getpid()
        self._group: ProcessGroup | None = None
        self._is_closed = False
        self._is_ready = False
        with ExitStack() as resources:
            self._ports = [port, port + 1] if port else [resources.enter_context(Port()).number for _ in range(2)]
            # The member reports readiness as it does to systemd, which works with any log level and output.
            self._notifications = resources.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
            self._notifications.setblocking(False)
            self._notifications.bind(f"\0kvorum-{os.urandom(8).hex()}")  # gVisor cannot choose a name itself.
            if directory is None:
                directory = tempfile.mkdtemp(prefix="kvorum-")
                resources.callback(shutil.rmtree, directory)
            self._resources = resources.pop_all()
        self.data_dir = Path(directory, "data").absolute()
        """The member's data directory."""
        self.log_path = Path(directory, "kvorum.log").absolute()
        """The log of all runs."""

    @property
    def address(self) -> str:
        """`host:port` of the client listener."""
        return f"127.0.0.1:{self._ports[0]}"

    @property
    def peer_address(self) -> str:
        """`host:port` of the peer listener."""
        return f"127.0.0.1:{self._ports[1]}"

    @property
    def endpoint(self) -> str:
        """The client URL."""
        return f"{self._scheme('')}://{self.address}"

    @property
    def peer_url(self) -> str:
        """The URL at which other members connect."""
        return self.flags.get("initial-advertise-peer-urls", f"{self._scheme('peer-')}://{self.peer_address}")

    @property
    def running(self) -> bool:
        """Whether it was started, and not stopped or killed since. See `exit_reason` for an exit of its own."""
        return self._group is not None

    @property
    def pid(self) -> int:
        """The process ID of the running member's supervisor."""
        return self._process.pid

    def exit_reason(self) -> str | None:
        """How a started member has exited, such as `status 1` or `signal SIGKILL`; None while it runs."""
        status = self._process.poll()
        if status is None:
            return None
        return f"signal {signal.Signals(-status).name}" if status < 0 else f"status {status}"

    def client(self, **options: Any) -> Client:
        """A client for this member, which `close` closes too. `options` are those of `Client`."""
        from kvorum import Client

        return self._resources.enter_context(Client(self.endpoint, **options))

    def command(self) -> list[str]:
        """The command line that starts this member."""
        return self._program + [f"--{name}={value}" for name, value in self._all_flags().items()]

    def launch(self) -> None:
        """Starts the process without waiting for it to be ready."""
        if self._is_closed or self.running:
            raise RuntimeError(f"{self.name} is {'closed' if self._is_closed else 'already running'}")
        self._read_notifications()
        self._is_ready = False
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        with self.log_path.open("ab") as log:
            self._group = ProcessGroup(self.command(), self._base_environment() | self.environment, log)

    def is_ready(self) -> bool:
        """Whether it has begun to serve clients since its last start. Raises StartError if it exited before that."""
        reason = self.exit_reason()
        if self._has_reported_ready():
            return True
        if reason is not None:
            raise StartError(f"{self.name} exited with {reason} before it was ready:\n{self.log_tail()}")
        return False

    def wait_ready(self, timeout: float = TIMEOUT_S) -> None:
        """Waits until it serves clients, which needs a quorum of its cluster. Raises StartError and TimeoutError."""
        try:
            wait_until(self.is_ready, f"{self.name} to be ready", timeout)
        except TimeoutError:
            raise TimeoutError(f"{self.name} did not become ready in time:\n{self.log_tail()}") from None

    def start(self, timeout: float = TIMEOUT_S) -> None:
        """Starts the member and waits as `wait_ready` does. After an error, no process is left."""
        self.launch()
        try:
            self.wait_ready(timeout)
        except BaseException:
            self.kill()
            raise

    def stop(self) -> int:
        """Stops the member with SIGTERM and returns its exit status. After 20 s, kills it and raises TimeoutError."""
        self._process.terminate()
        try:
            return self._wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise TimeoutError(f"{self.name} did not stop within {STOP_TIMEOUT_S:.0f} s and was killed") from None
        finally:
            self.kill()

    def kill(self) -> None:
        """Kills all processes of the member with SIGKILL, as in a crash. Does nothing if it is not running."""
        group = self._group
        self._group = None
        if group is not None:
            group.kill()

    def restart(self, timeout: float = TIMEOUT_S) -> None:
        """Stops the member if it is running, then starts it with the same data."""
        if self.running:
            self.stop()
        self.start(timeout)

    def close(self) -> None:
        """Stops the member, releases its ports and deletes a temporary directory. Does nothing in a forked child."""
        if os.getpid() == self._owner:
            self._is_closed = True
            with self._resources:
                if self.running:
                    self.stop()

    def log_tail(self, lines: int = 40) -> str:
        """The last lines of the log."""
        return "\n".join(self.log_path.read_text(errors="replace").splitlines()[-lines:])

    def __enter__(self) -> Self:
        with ExitStack() as on_error:
            on_error.callback(self.close)
            self.start()
            on_error.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def _process(self) -> subprocess.Popen[bytes]:
        if self._group is None:
            raise RuntimeError(f"{self.name} is not running")
        return self._group.root

    def _wait(self, timeout_s: float) -> int:
        return self._process.wait(timeout_s)

    def _scheme(self, side: str) -> str:
        return "https" if self.flags.get(f"{side}cert-file") or self.flags.get(f"{side}auto-tls") == "true" else "http"

    def _read_notifications(self) -> None:
        with suppress(BlockingIOError):
            while True:
                self._is_ready |= b"READY=1" in self._notifications.recv(1024)

    def _has_reported_ready(self) -> bool:
        self._read_notifications()
        return self._is_ready

    def _base_environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}
        return inherited | {"NOTIFY_SOCKET": "@" + self._notifications.getsockname()[1:].decode()}

    def _all_flags(self) -> dict[str, str]:
        return {
            "name": self.name,
            "data-dir": str(self.data_dir),
            "listen-client-urls": self.endpoint,
            "advertise-client-urls": self.endpoint,
            "listen-peer-urls": f"{self._scheme('peer-')}://{self.peer_address}",
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": f"{self.name}={self.peer_url}",
        } | self.flags


def _flag_text(value: object) -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return str(value).lower() if isinstance(value, bool) else str(value)
