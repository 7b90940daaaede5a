"""Benchmarks snapshots of a large store, kvorum against etcd 3.5.1: python -m loadtest.snapshots (see --help).

Each server is filled with keys and saves a snapshot while idle. It then serves puts at a steady rate, alternately with
and without back-to-back snapshots. Prints a snapshot's duration and memory use, and the put latency.
"""

import argparse
import selectors
import subprocess
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median, quantiles

from loadtest.generators.generator import drive, fresh_puts
from loadtest.generators.h2_client import Connection
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, reference_tool, running

PUT = b"/etcdserverpb.KV/Put"
MIB = 1 << 20
TURN_S = 0.001


def begin_snapshot(server: Server, file: Path) -> subprocess.Popen[bytes]:
    """Starts `etcdctl snapshot save`."""
    tool = [str(reference_tool("etcdctl")), f"--endpoints={server.address}", "snapshot", "save", str(file)]
    return subprocess.Popen(tool, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def memory_of(server: Server, work: Callable[[], None]) -> int:
    """The server's peak memory growth during `work`, in bytes."""
    before = peak = processes.pss_bytes(server.pid)
    done = threading.Event()

    def look() -> None:
        nonlocal peak
        while not done.wait(0.05):
            try:
                peak = max(peak, processes.pss_bytes(server.pid))
            except (FileNotFoundError, ProcessLookupError):
                continue  # a process has just exited

    thread = threading.Thread(target=look)
    thread.start()
    try:
        work()
    finally:
        done.set()
        thread.join()
    return peak - before


def pace(connection: Connection, messages: Iterator[bytes], rate: int, is_over: Callable[[], bool]) -> list[float]:
    """Sends `rate` requests per second until `is_over`. Returns latencies in seconds, from the scheduled send times.

    Responses on one connection arrive in order.
    """
    waits: list[float] = []
    due: deque[float] = deque()
    unsent: list[bytes] = []
    began = time.perf_counter()
    count = 0
    with selectors.DefaultSelector() as selector:
        selector.register(connection.socket, selectors.EVENT_READ)
        while due or not is_over():
            wanted = 0 if is_over() else int((time.perf_counter() - began) * rate) - count
            for _ in range(wanted):
                unsent.append(next(messages))
                due.append(began + count / rate)
                count += 1
            if unsent:
                unsent = unsent[connection.send(unsent) :]
            if selector.select(TURN_S):
                before = connection.ended
                connection.receive()
                now = time.perf_counter()
                waits += [now - due.popleft() for _ in range(connection.ended - before)]
    return waits


def figures(waits: list[float]) -> str:
    """Formats the median, p99 and maximum."""
    shown = {"p50": median(waits), "p99": quantiles(waits, n=100, method="inclusive")[98], "max": max(waits)}
    return "  ".join(f"{name} {wait_s * 1e3:6.1f} ms" for name, wait_s in shown.items())


def measure(server: Server, keys: int, value_bytes: int, rate: int, rounds: int, folder: Path) -> None:
    messages = fresh_puts(value_bytes)
    connections = [Connection(server.address, PUT) for _ in range(8)]
    drive(connections, messages, keys, 32)
    name, file = server.kind.value, folder / "snapshot.db"
    began = time.perf_counter()
    grown = memory_of(server, lambda: _check(begin_snapshot(server, file)))
    took_s = time.perf_counter() - began
    size = file.stat().st_size
    print(f"{name:9}  {keys} keys: {took_s:.1f} s, {size / MIB:.0f} MiB, memory +{grown / MIB:.0f} MiB", flush=True)
    for _ in range(rounds):
        until = time.perf_counter() + 5
        alone = pace(connections[0], messages, rate, lambda until=until: time.perf_counter() > until)  # type: ignore[misc]
        saving = begin_snapshot(server, file)
        meanwhile = pace(connections[0], messages, rate, lambda saving=saving: saving.poll() is not None)  # type: ignore[misc]
        _check(saving)
        print(f"{name:9}  {rate} puts/s baseline          {figures(alone)}")
        print(f"{name:9}  {rate} puts/s during a snapshot {figures(meanwhile)}", flush=True)
    for connection in connections:
        connection.close()


def _check(saving: subprocess.Popen[bytes]) -> None:
    if saving.wait():
        raise RuntimeError(f"etcdctl snapshot save exited with {saving.returncode}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=256)
    parser.add_argument("--rate", type=int, default=10_000, help="puts per second (default 10000)")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kind", choices=[kind.value for kind in Kind], help="measure only this server")
    args = parser.parse_args()
    for kind in Kind:
        if args.kind in (None, kind.value):
            with running(kind) as server, tempfile.TemporaryDirectory() as folder:
                measure(server, args.keys, args.value_bytes, args.rate, args.rounds, Path(folder))


if __name__ == "__main__":
    main()
