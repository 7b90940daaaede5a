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

from loadtest.generators.generator import drive, unique_puts
from loadtest.generators.h2_client import Connection
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server, etcd_tool, running

PUT = b"/etcdserverpb.KV/Put"
MIB = 1 << 20
POLL_INTERVAL_S = 0.001


def start_snapshot(server: Server, file: Path) -> subprocess.Popen[bytes]:
    tool = [str(etcd_tool("etcdctl")), f"--endpoints={server.address}", "snapshot", "save", str(file)]
    return subprocess.Popen(tool, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def peak_memory_growth(server: Server, work: Callable[[], None]) -> int:
    """The server's peak memory growth during `work`, in bytes."""
    before = peak = processes.pss_bytes(server.pid)
    done = threading.Event()

    def sample() -> None:
        nonlocal peak
        while not done.wait(0.05):
            peak = max(peak, processes.pss_bytes(server.pid))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        work()
    finally:
        done.set()
        thread.join()
    return peak - before


def send_at_rate(
    connection: Connection, messages: Iterator[bytes], rate: int, is_done: Callable[[], bool]
) -> list[float]:
    """Sends `rate` requests per second until `is_done`. Returns latencies in seconds, from the scheduled send times.

    Responses on one connection arrive in order.
    """
    latencies_s: list[float] = []
    scheduled_times: deque[float] = deque()
    unsent: list[bytes] = []
    started = time.perf_counter()
    count = 0
    with selectors.DefaultSelector() as selector:
        selector.register(connection.socket, selectors.EVENT_READ)
        while scheduled_times or not is_done():
            due_count = 0 if is_done() else int((time.perf_counter() - started) * rate) - count
            for _ in range(due_count):
                unsent.append(next(messages))
                scheduled_times.append(started + count / rate)
                count += 1
            if unsent:
                unsent = unsent[connection.send(unsent) :]
            if selector.select(POLL_INTERVAL_S):
                before = connection.completed
                connection.receive()
                now = time.perf_counter()
                latencies_s += [now - scheduled_times.popleft() for _ in range(connection.completed - before)]
    return latencies_s


def format_latencies(latencies_s: list[float]) -> str:
    summary = {
        "p50": median(latencies_s),
        "p99": quantiles(latencies_s, n=100, method="inclusive")[98],
        "max": max(latencies_s),
    }
    return "  ".join(f"{name} {latency_s * 1e3:6.1f} ms" for name, latency_s in summary.items())


def measure(server: Server, keys: int, value_bytes: int, rate: int, rounds: int, folder: Path) -> None:
    messages = unique_puts(value_bytes)
    connections = [Connection(server.address, PUT) for _ in range(8)]
    drive(connections, messages, keys, 32)
    name, file = server.kind.value, folder / "snapshot.db"
    started = time.perf_counter()
    growth_bytes = peak_memory_growth(server, lambda: _wait_for_success(start_snapshot(server, file)))
    elapsed_s = time.perf_counter() - started
    size = file.stat().st_size
    print(
        f"{name:9}  {keys} keys: {elapsed_s:.1f} s, {size / MIB:.0f} MiB, memory +{growth_bytes / MIB:.0f} MiB",
        flush=True,
    )
    for _ in range(rounds):
        until = time.perf_counter() + 5
        baseline = send_at_rate(connections[0], messages, rate, lambda until=until: time.perf_counter() > until)  # type: ignore[misc]
        saving = start_snapshot(server, file)
        during_snapshot = send_at_rate(connections[0], messages, rate, lambda saving=saving: saving.poll() is not None)  # type: ignore[misc]
        _wait_for_success(saving)
        print(f"{name:9}  {rate} puts/s baseline          {format_latencies(baseline)}")
        print(f"{name:9}  {rate} puts/s during a snapshot {format_latencies(during_snapshot)}", flush=True)
    for connection in connections:
        connection.close()


def _wait_for_success(saving: subprocess.Popen[bytes]) -> None:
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
