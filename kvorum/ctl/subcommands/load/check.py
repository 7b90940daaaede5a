"""`check perf` and `check datascale`: whether a cluster is fast enough, and how much memory its data takes."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from statistics import pstdev
from typing import Any, Final, NamedTuple, Protocol

from kvorum import AsyncClient, EtcdError
from kvorum.base.cli.commands import EXIT_BAD_FORMAT, EXIT_FAILED, CommandFailed, Invocation
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.quoting import quoted
from kvorum.base.runtime.cpus import usable_cpus
from kvorum.base.runtime.platforms import signals_blocked
from kvorum.ctl.first_signal import SIGNALS, on_first_signal
from kvorum.ctl.long_jobs import delete_in_batches
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.load.scratch import open_client
from kvorum.tools.scrape import http_context, read_metrics, sum_series

EXIT_NOT_EMPTY: Final = 3

PERF_DURATION_S: Final = 60
VALUE: Final = b"\0" * 1024
MAX_LATENCY_S: Final = 0.5
MAX_STDDEV_S: Final = 0.1
MIN_THROUGHPUT_FRACTION: Final = 0.9

WRITES_PER_PROCESS: Final = 2500
TICK_S: Final = 0.005
METRICS_TIMEOUT_S: Final = 5.0

MEMORY_METRIC: Final = "process_resident_memory_bytes"
MIB: Final = 1024 * 1024


class Workload(NamedTuple):
    writes_per_s: int
    clients: int
    keys: int
    """The number of keys that `check datascale` writes."""


_LOADS: Final = {
    ("s", "small"): Workload(150, 50, 10_000),
    ("m", "medium"): Workload(1000, 200, 100_000),
    ("l", "large"): Workload(8000, 500, 1_000_000),
    ("xl", "xLarge"): Workload(15000, 1000, 3_000_000),
}


class StopEvent(Protocol):
    """Stops the writes early: a threading or multiprocessing event."""

    def is_set(self) -> bool: ...

    def set(self) -> None: ...


class WriteResults(NamedTuple):
    latencies_s: Sequence[float]
    """One per successful write."""
    errors: Counter[str]
    elapsed_s: float


def load_of(name: str) -> Workload:
    for names, load in _LOADS.items():
        if name in names:
            return load
    raise CommandFailed(f"unknown load option {name}", EXIT_BAD_FORMAT)


def verdict(results: WriteResults, load: Workload) -> tuple[list[str], bool]:
    """The report's lines, and whether the cluster passes."""
    lines = _error_lines(results.errors)
    passed = [not lines]
    per_s = len(results.latencies_s) / results.elapsed_s
    slowest, deviation = (max(results.latencies_s), pstdev(results.latencies_s)) if results.latencies_s else (0.0, 0.0)
    passed.append(per_s > MIN_THROUGHPUT_FRACTION * load.writes_per_s)
    lines.append(f"{'PASS: Throughput is' if passed[-1] else 'FAIL: Throughput too low:'} {int(per_s) + 1} writes/s")
    passed.append(slowest <= MAX_LATENCY_S)
    lines.append(f"{'PASS: Slowest request took' if passed[-1] else 'Slowest request took too long:'} {slowest:f}s")
    passed.append(deviation <= MAX_STDDEV_S)
    lines.append(f"{'PASS: Stddev is' if passed[-1] else 'Stddev too high:'} {deviation:f}s")
    return [*lines, "PASS" if all(passed) else "FAIL"], all(passed)


def _error_lines(errors: Counter[str]) -> list[str]:
    if not errors:
        return []
    return ["FAIL: too many errors", *(f"FAIL: ERROR({text}) -> {count}" for text, count in errors.items())]


async def write_keys(
    client: AsyncClient, prefix: str, clients: int, schedule: AsyncIterator[int], value: bytes
) -> WriteResults:
    """Writes a random key for each item of `schedule`, from `clients` closed-loop workers."""
    latencies_s: list[float] = []
    errors: Counter[str] = Counter()
    queue: asyncio.Queue[int] = asyncio.Queue(clients)

    async def work() -> None:
        while await queue.get():
            started_at = time.perf_counter()
            try:
                await client.put(f"{prefix}{os.urandom(12).hex()}", value)
                latencies_s.append(time.perf_counter() - started_at)
            except EtcdError as error:
                errors[error.message] += 1

    started_at = time.perf_counter()
    workers = [asyncio.create_task(work()) for _ in range(clients)]
    async for number in schedule:
        await queue.put(number)
    for _ in workers:
        await queue.put(0)
    await asyncio.gather(*workers)
    return WriteResults(latencies_s, errors, time.perf_counter() - started_at)


async def paced_sequence(per_s: float, seconds: int, stop: StopEvent) -> AsyncIterator[int]:
    """Yields 1, 2, 3 … at `per_s` per second."""
    started_at = time.perf_counter()
    number = 0
    with ProgressBar("writing", seconds) as progress:
        reported_s = 0
        while (elapsed_s := time.perf_counter() - started_at) < seconds and not stop.is_set():
            if int(elapsed_s) > reported_s:
                progress.advance(int(elapsed_s) - reported_s)
                reported_s = int(elapsed_s)
            while number < elapsed_s * per_s:
                number += 1
                yield number
            await asyncio.sleep(TICK_S)


async def counted_sequence(count: int, stop: StopEvent) -> AsyncIterator[int]:
    with ProgressBar("writing", count) as progress:
        for number in range(1, count + 1):
            if stop.is_set():
                return
            progress.advance(1)
            yield number


class WorkerLoad(NamedTuple):
    """One process's share of the load. A single Python process would be the bottleneck."""

    client_kwargs: dict[str, Any]
    prefix: str
    clients: int
    writes_per_s: float
    seconds: int
    """0 writes `keys` keys as fast as possible."""
    keys: int


def split_workload(client_kwargs: dict[str, Any], prefix: str, load: Workload, seconds: int) -> list[WorkerLoad]:
    count = min(usable_cpus(), -(-load.writes_per_s // WRITES_PER_PROCESS))
    return [
        WorkerLoad(
            client_kwargs, prefix, -(-load.clients // count), load.writes_per_s / count, seconds, -(-load.keys // count)
        )
    ] * count


def run_workers(worker_loads: Sequence[WorkerLoad], stop: StopEvent) -> WriteResults:
    if len(worker_loads) == 1:
        return _run_worker(worker_loads[0], stop)
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    # A terminal sends Ctrl-C to all of them. Only the parent handles it, and stops the workers through `stop`.
    with (
        signals_blocked(SIGNALS),
        ProcessPoolExecutor(len(worker_loads), get_context("spawn"), _init_worker, (stop,)) as pool,
    ):
        per_worker = list(pool.map(_run_worker, worker_loads))
    errors = sum([results.errors for results in per_worker], Counter[str]())
    return WriteResults(
        [latency_s for results in per_worker for latency_s in results.latencies_s],
        errors,
        max(results.elapsed_s for results in per_worker),
    )


_stop: StopEvent = threading.Event()
"""In a worker process, the parent's stop event."""


def _init_worker(stop: StopEvent) -> None:
    global _stop
    _stop = stop
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # for systems that cannot block it


def _run_worker(worker_load: WorkerLoad, stop: StopEvent | None = None) -> WriteResults:
    stop_event = stop or _stop

    async def work() -> WriteResults:
        schedule = (
            paced_sequence(worker_load.writes_per_s, worker_load.seconds, stop_event)
            if worker_load.seconds
            else counted_sequence(worker_load.keys, stop_event)
        )
        async with AsyncClient(**worker_load.client_kwargs) as client:
            return await write_keys(client, worker_load.prefix, worker_load.clients, schedule, VALUE)

    return asyncio.run(work())


def _isolate_workers() -> None:
    """Removes the variables that Python reads even with -I, which the archive's launcher hides only from kvorumctl."""
    if sys.flags.isolated:
        for name in ("PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__"):
            os.environ.pop(name, None)


async def _write_until_signal(worker_loads: Sequence[WorkerLoad]) -> tuple[WriteResults, bool]:
    """Returns the results so far, and whether the run completed without a signal."""
    stop: StopEvent = threading.Event()
    if len(worker_loads) > 1:
        from multiprocessing import get_context

        _isolate_workers()
        stop = get_context("spawn").Event()

    with on_first_signal(stop.set):
        return await asyncio.to_thread(run_workers, worker_loads, stop), not stop.is_set()


def perf(invocation: Invocation) -> int:
    return asyncio.run(
        _perf(Session(invocation, no_default_timeout=True), load_of(invocation.flags["load"]), PERF_DURATION_S)
    )


async def _perf(session: Session, load: Workload, seconds: int) -> int:
    prefix: str = session.flags["prefix"]
    async with open_client(session) as client:
        await _require_empty_prefix(client, prefix)
        results, _ = await _write_until_signal(split_workload(session.client_kwargs, prefix, load, seconds))
        await _clean_up(session, client, prefix)
    lines, passed = verdict(results, load)
    session.write("\n".join(lines) + "\n")
    return 0 if passed else EXIT_FAILED


def datascale(invocation: Invocation) -> int:
    return asyncio.run(_datascale(Session(invocation, no_default_timeout=True), load_of(invocation.flags["load"])))


async def _datascale(session: Session, load: Workload) -> int:
    prefix: str = session.flags["prefix"]
    async with open_client(session) as client:
        await _require_empty_prefix(client, prefix)
        before = _resident_memory(session, "before")
        session.write(
            f"Start data scale check for work load [{load.keys} key-value pairs, {len(VALUE)} bytes per key-value,"
            f" {load.clients} concurrent clients].\n"
        )
        session.flush()
        results, complete = await _write_until_signal(split_workload(session.client_kwargs, prefix, load, 0))
        after = _resident_memory(session, "after")
        await _clean_up(session, client, prefix)
    if not complete:
        raise CommandFailed("stopped before all keys were written; they are deleted")
    problems = _error_lines(results.errors)
    if problems:
        session.write("\n".join(problems) + "\n")
        return EXIT_FAILED
    session.write(f"PASS: Approximate system memory used : {(after - before) / MIB:.2f} MB.\n")
    return 0


async def _require_empty_prefix(client: AsyncClient, prefix: str) -> None:
    if await client.count(prefix=prefix):
        text = f"prefix {quoted(prefix)} has keys. Delete with kvorumctl del --prefix {prefix} first"
        raise CommandFailed(text, EXIT_NOT_EMPTY)


def _resident_memory(session: Session, when: str) -> float:
    context = http_context(session.client_kwargs["tls"])
    try:
        memory_bytes = sum_series(read_metrics(session.endpoints[0], context, METRICS_TIMEOUT_S), MEMORY_METRIC)
    except OSError:
        memory_bytes = 0
    if not memory_bytes:
        raise CommandFailed(f"FAIL: Could not read {MEMORY_METRIC} {when} the put operations.")
    return memory_bytes


async def _clean_up(session: Session, client: AsyncClient, prefix: str) -> None:
    revision = await delete_in_batches(client, prefix, len(VALUE))
    if session.flags["auto-compact"]:
        session.write(f"Compacting with revision {revision}\n")
        await client.compact(revision, physical=True)
        session.write(f"Compacted with revision {revision}\n")
    if session.flags["auto-defrag"]:
        for endpoint in session.endpoints:
            session.write(f"Defragmenting {quoted(endpoint)}\n")
            await client.defragment(endpoint)
            session.write(f"Defragmented {quoted(endpoint)}\n")
