"""Defines a case of the latency benchmark, and the measurements that several cases take."""

import argparse
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from kvorum import EtcdError
from loadtest.harness import processes
from loadtest.harness.launcher import Kind, Server
from loadtest.suite.report import percentile

MEMORY_INTERVAL_S = 0.05


@dataclass
class Latencies:
    """The latencies of one kind of operation, including those that failed."""

    samples_s: list[float] = field(default_factory=list)
    failures: int = 0

    def __str__(self) -> str:
        if not self.samples_s:
            return "no samples"
        cells = [f"p{percent} {1000 * percentile(self.samples_s, percent):.2f}" for percent in (50, 90, 99)]
        cells.append(f"max {1000 * max(self.samples_s):.2f} ms")
        return f"{len(self.samples_s)} samples, {self.failures} failed, {', '.join(cells)}"


Row = tuple[str, Latencies | str]
"""One line of the report: its subject and its result."""

Rows = Generator[Row, None, None]


class Case(NamedTuple):
    description: str | None
    add_options: Callable[[argparse.ArgumentParser], None]
    """A case that can also run on etcd adds --kind."""
    measure: Callable[[Kind, argparse.Namespace], Rows]
    """Starts servers of this kind, applies the load, and stops them when the generator ends or is closed."""
    alternates: bool = False
    """Whether kvorum and etcd take turns after each row, so that a change in the machine's speed affects both."""


def after(seconds: float) -> Callable[[], bool]:
    """A condition that holds once this time has passed."""
    deadline = time.monotonic() + seconds
    return lambda: time.monotonic() >= deadline


def time_calls(
    phase: str, calls: Mapping[str, Callable[[], object]], is_done: Callable[[], bool], pause_s: float = 0.0
) -> list[Row]:
    """Makes the calls one after another, at least once and until `is_done`. Returns a row for each of them."""
    measured = {name: Latencies() for name in calls}
    while True:
        for name, call in calls.items():
            started = time.perf_counter()
            try:
                call()
            except EtcdError:
                measured[name].failures += 1
            measured[name].samples_s.append(time.perf_counter() - started)
        if is_done():
            return [(f"{name} {phase}", latencies) for name, latencies in measured.items()]
        if pause_s:
            time.sleep(pause_s)


def memory_mib(servers: Sequence[Server]) -> int:
    return sum(processes.pss_bytes(server.pid) for server in servers) >> 20


def peak_memory_mib(servers: Sequence[Server], work: Callable[[], object]) -> int:
    """The servers' highest memory use while `work` runs. Sampling it disturbs latencies, so measure those apart."""
    peak = memory_mib(servers)
    done = threading.Event()

    def sample() -> None:
        nonlocal peak
        while not done.wait(MEMORY_INTERVAL_S):
            peak = max(peak, memory_mib(servers))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        work()
    finally:
        done.set()
        thread.join()
    return peak
