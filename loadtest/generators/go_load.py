"""Builds and runs `realload`, the production load on etcd's Go client, and measures the servers' CPU meanwhile."""

import contextlib
import functools
import json
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from kvorum import TLS
from loadtest.harness import processes
from loadtest.harness.launcher import BUILD_CACHE_DIR, Kind, Server

SOURCE = Path(__file__).with_name("realload")
NEEDS_GO = "the production load uses etcd's Go client: install Go 1.27 or later and put `go` on PATH"
MAX_IN_FLIGHT = 64
MAX_VALUE_BYTES = 1 << 20
SETTLE_S = 0.5
MEMBER_FLAGS = {"quota-backend-bytes": str(8 * 10**9)}


class LoadFailed(Exception):
    """The generator could not be built, a call failed, or a response was wrong."""


class Timing(NamedTuple):
    seconds: float
    p50_ms: float
    p99_ms: float
    max_ms: float


def has_go() -> bool:
    return shutil.which("go") is not None


@functools.cache
def build(package: str = ".") -> Path:
    """The binary of the generator, or of a package in its module. Raises LoadFailed."""
    if not has_go():
        raise LoadFailed(NEEDS_GO)
    source = SOURCE / package
    binary = BUILD_CACHE_DIR / source.name
    if subprocess.run(["go", "build", "-buildvcs=false", "-o", binary], cwd=source, check=False).returncode:
        raise LoadFailed(f"`go build` failed in {source}")
    return binary


class GoLoad(NamedTuple):
    """A client that spreads its calls over `servers`."""

    servers: Sequence[Server]
    tls: TLS
    keys: int
    value_size: int
    settle_s: float = SETTLE_S
    """CPU is counted for this long after the last response, to include deferred work."""
    relays: Sequence[str] = ()
    """The addresses to dial instead of the servers'."""

    @contextlib.contextmanager
    def prepared(self, shape: str, **flags: object) -> Iterator[Callable[[], Timing]]:
        """Connects and logs in. Yields a function that runs the load up to its next report. Raises LoadFailed."""
        flags |= {
            "endpoints": ",".join(
                f"https://{address}" for address in self.relays or [server.address for server in self.servers]
            ),
            "cacert": self.tls.ca,
            "cert": self.tls.certificate,
            "key": self.tls.key,
            "shape": shape,
            "keys": self.keys,
            "size": self.value_size,
            "etcd": self.servers[0].kind is Kind.ETCD,
        }
        command = [str(build()), *(f"-{name}={value}" for name, value in flags.items())]
        starts = [server.ready_count() for server in self.servers]
        with (
            tempfile.TemporaryFile("w+", errors="replace") as errors,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, bufsize=0
            ) as process,
        ):
            stdin, stdout = process.stdin, process.stdout
            assert stdin is not None and stdout is not None

            def exit_failure() -> LoadFailed:
                status = process.wait()
                errors.seek(0)
                return self._failure(shape, f"the generator exited with status {status}\n{errors.read()}".strip())

            def read() -> bytes:
                line: bytes = stdout.readline()
                if not line:
                    raise exit_failure()
                return line

            def run() -> Timing:
                with contextlib.suppress(BrokenPipeError):  # `read` reports that the generator has exited
                    stdin.write(b"\n")
                timing = Timing(**json.loads(read()))
                if [server.ready_count() for server in self.servers] != starts:
                    raise self._failure(shape, "a server restarted")
                return timing

            try:
                read()
                yield run
            except BaseException as error:
                # A generator that has failed unnoticed may be the cause of the caller's error.
                if not isinstance(error, LoadFailed) and process.poll():
                    error.add_note(str(exit_failure()))
                process.kill()
                raise
            stdin.close()
            if process.wait():
                raise exit_failure()

    def measure(self, shape: str, **flags: object) -> tuple[Timing, dict[str, float]]:
        """Runs one load. Returns its timing and the servers' CPU seconds by process role. Raises LoadFailed."""
        with self.prepared(shape, **flags) as run:
            before = self._cpu_ns()
            timing = run()
            time.sleep(self.settle_s)
            used = self._cpu_ns()
        used.subtract(before)
        return timing, {role: nanoseconds / 1e9 for role, nanoseconds in used.most_common()}

    def _cpu_ns(self) -> Counter[str]:
        return sum((processes.cpu_ns_by_role(server.pid) for server in self.servers), Counter[str]())

    def _failure(self, shape: str, reason: str) -> LoadFailed:
        logs = "".join(f"\nlog of {server.name}:\n{server.log_tail(5)}" for server in self.servers)
        return LoadFailed(f"{shape} failed on {self.servers[0].kind.value}: {reason}{logs}")
