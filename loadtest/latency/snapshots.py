"""Snapshots of a large store, beside puts at a steady rate.

Each server is filled with keys and saves a snapshot while idle. It then serves puts at a steady rate, alternately with
and without back-to-back snapshots. Prints a snapshot's duration and memory use, and the put latency.
"""

import argparse
import contextlib
import selectors
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from loadtest import options
from loadtest.generators.generator import drive, unique_puts
from loadtest.generators.h2_client import Connection
from loadtest.harness.launcher import Kind, running
from loadtest.latency.case import Case, Latencies, Rows, after, memory_mib, peak_memory_mib
from loadtest.suite.loads import MIB, PUT
from loadtest.suite.store_bench import start_snapshot, wait_for_success

BASELINE_S = 5
POLL_INTERVAL_S = 0.001


def has_exited(process: subprocess.Popen[bytes]) -> bool:
    return process.poll() is not None


def send_at_rate(
    connection: Connection, messages: Iterator[bytes], rate: int, is_done: Callable[[], bool]
) -> Latencies:
    """Sends `rate` requests per second until `is_done`. Latency counts from the time at which a request was due.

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
    return Latencies(latencies_s)


def add_options(parser: argparse.ArgumentParser) -> None:
    options.add_count(parser, "--keys", 100_000, "keys in the store")
    options.add_count(parser, "--value-bytes", 256, "size of a value", lowest=0)
    options.add_count(parser, "--rate", 10_000, "puts per second")
    options.add_count(parser, "--rounds", 3, "snapshots beside puts", lowest=0)
    options.add_kind(parser, default=None)


def measure(kind: Kind, args: argparse.Namespace) -> Rows:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(running(kind))
        file = Path(stack.enter_context(tempfile.TemporaryDirectory()), "snapshot.db")
        connections = [
            stack.enter_context(contextlib.closing(Connection(server.address, PUT.encode()))) for _ in range(8)
        ]
        messages = unique_puts(args.value_bytes)
        drive(connections, messages, args.keys, 32)
        before = memory_mib([server])
        started = time.perf_counter()
        peak = peak_memory_mib([server], lambda: wait_for_success(start_snapshot(server, file)))
        elapsed_s = time.perf_counter() - started
        size_mib = file.stat().st_size / MIB
        yield f"snapshot of {args.keys} keys", f"{elapsed_s:.2f} s, {size_mib:.0f} MiB, memory +{peak - before} MiB"
        for _ in range(args.rounds):
            yield "put without a snapshot", send_at_rate(connections[0], messages, args.rate, after(BASELINE_S))
            saving = start_snapshot(server, file)
            during_snapshot = send_at_rate(connections[0], messages, args.rate, partial(has_exited, saving))
            wait_for_success(saving)
            yield "put during a snapshot", during_snapshot


CASE = Case(__doc__, add_options, measure)
