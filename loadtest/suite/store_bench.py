"""Benchmarks starts, restarts and snapshots, whose cost depends on the store's size. Each round has a new member."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, etcd_tool, running
from loadtest.suite.loads import LOADS, MIB, Measured, Sizes, fill, run_builtin_load

STORE_KEYS = {"store-100k": 100_000, "store-300k": 300_000}


def timed_start(server: Server) -> float:
    """Seconds from the launch to the ready line."""
    started = time.perf_counter()
    server.start()
    return time.perf_counter() - started


def measure_empty_start(kind: Kind) -> Measured:
    with tempfile.TemporaryDirectory() as directory, contextlib.closing(Server(kind, Path(directory))) as server:
        seconds = timed_start(server)
        return {"start to ready": seconds, "CPU": processes.cpu_s(server.pid)}


@contextlib.contextmanager
def busy_machine() -> Iterator[None]:
    busy = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(4 * (os.cpu_count() or 1))]
    try:
        yield
    finally:
        for process in busy:
            process.kill()
            process.wait()


def timed_busy_restart(server: Server) -> float:
    """The downtime in seconds of a killed member under CPU contention."""
    with busy_machine():
        server.kill()
        return timed_start(server)


def measure_restart_under_load(kind: Kind) -> Measured:
    with running(kind) as server:
        run_builtin_load([server], LOADS["put"]._replace(requests=200))
        return {"start to ready": timed_busy_restart(server)}


def measure_million_keys(kind: Kind, keys: int) -> Measured:
    with running(kind) as server:
        fill(server, keys)
        filled = processes.pss_bytes(server.pid) / MIB
        server.stop()
        seconds = timed_start(server)
        return {
            "start to ready": seconds,
            "memory (PSS) when filled": filled,
            "memory (PSS) after a restart": processes.pss_bytes(server.pid) / MIB,
        }


def start_snapshot(server: Server, file: Path) -> subprocess.Popen[bytes]:
    tool = [str(etcd_tool("etcdctl")), f"--endpoints={server.address}", "snapshot", "save", str(file)]
    return subprocess.Popen(tool, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def wait_for_success(saving: subprocess.Popen[bytes]) -> None:
    if saving.wait():
        raise RuntimeError(f"etcdctl snapshot save exited with {saving.returncode}")


def timed_snapshot(server: Server) -> float:
    """Seconds that `etcdctl snapshot save` takes, including its start-up."""
    with tempfile.TemporaryDirectory() as directory:
        started = time.perf_counter()
        wait_for_success(start_snapshot(server, Path(directory, "snapshot.db")))
        return time.perf_counter() - started


class StoreBench:
    """The cases of `STORE_KEYS`. No other server runs meanwhile, because it would share pages and so lower the PSS."""

    def __init__(self, sizes: Sizes) -> None:
        self._share = sizes.share

    def prepare(self, cases: Sequence[str]) -> None:
        """Nothing to do: each round fills its own member."""

    def measure(self, case: str, kind: Kind) -> Measured:
        """The restart directly follows the writes, so that the member has unflushed ones to replay."""
        with running(kind) as server:
            fill(server, int(STORE_KEYS[case] * self._share))
            return {
                "memory (PSS) when filled": processes.pss_bytes(server.pid) / MIB,
                "busy restart": timed_busy_restart(server),
                "snapshot save": timed_snapshot(server),
            }
