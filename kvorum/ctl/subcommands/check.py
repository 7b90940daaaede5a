"""`check perf` and `check datascale`: whether a cluster is fast enough, and how much memory its data takes."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from statistics import pstdev
from typing import Any, Final, NamedTuple, Protocol

from kvorum import AsyncClient, EtcdError
from kvorum.cli.commands import EXIT_BAD_FORMAT, EXIT_FAILED, CommandFailed, Invocation
from kvorum.cli.progress_bar import ProgressBar
from kvorum.cli.quoting import quoted
from kvorum.ctl.metrics import http_context, read_metrics, total
from kvorum.ctl.session import Session
from kvorum.ctl.subcommands.scratch import SIGNALS, delete_in_batches, on_first_signal, open_client
from kvorum.runtime.cpus import usable_cpus
from kvorum.runtime.platforms import signals_blocked

EXIT_NOT_EMPTY: Final = 3

SECONDS: Final = 60
VALUE: Final = b"\0" * 1024
SLOWEST_S: Final = 0.5
DEVIATION_S: Final = 0.1
SHARE: Final = 0.9
"""Of the writes that a load has in a second: with fewer the check fails."""

WRITES_PER_PROCESS: Final = 2500
TICK_S: Final = 0.005
METRICS_S: Final = 5.0

MEMORY: Final = "process_resident_memory_bytes"
MIB: Final = 1024 * 1024


class Workload(NamedTuple):
    """The size of a check's load."""

    writes_per_s: int
    clients: int
    keys: int
    """Of `check datascale`."""


_LOADS: Final = {
    ("s", "small"): Workload(150, 50, 10_000),
    ("m", "medium"): Workload(1000, 200, 100_000),
    ("l", "large"): Workload(8000, 500, 1_000_000),
    ("xl", "xLarge"): Workload(15000, 1000, 3_000_000),
}


class StopEvent(Protocol):
    """Ends the writes early: an event of threads, or of processes."""

    def is_set(self) -> bool: ...

    def set(self) -> None: ...


class WriteResults(NamedTuple):
    """The latencies and errors of the writes."""

    took_s: Sequence[float]
    """Of each that was answered."""
    errors: Counter[str]
    all_s: float


def load_of(name: str) -> Workload:
    """The load of that name. Raises Failed."""
    for names, load in _LOADS.items():
        if name in names:
            return load
    raise CommandFailed(f"unknown load option {name}", EXIT_BAD_FORMAT)


def verdict(times: WriteResults, load: Workload) -> tuple[list[str], bool]:
    """What is said of the writes, and whether the cluster passes."""
    lines = _problems(times.errors)
    passed = [not lines]
    per_s = len(times.took_s) / times.all_s
    slowest, deviation = (max(times.took_s), pstdev(times.took_s)) if times.took_s else (0.0, 0.0)
    passed.append(per_s > SHARE * load.writes_per_s)
    lines.append(f"{'PASS: Throughput is' if passed[-1] else 'FAIL: Throughput too low:'} {int(per_s) + 1} writes/s")
    passed.append(slowest <= SLOWEST_S)
    lines.append(f"{'PASS: Slowest request took' if passed[-1] else 'Slowest request took too long:'} {slowest:f}s")
    passed.append(deviation <= DEVIATION_S)
    lines.append(f"{'PASS: Stddev is' if passed[-1] else 'Stddev too high:'} {deviation:f}s")
    return [*lines, "PASS" if all(passed) else "FAIL"], all(passed)


def _problems(errors: Counter[str]) -> list[str]:
    if not errors:
        return []
    return ["FAIL: too many errors", *(f"FAIL: ERROR({text}) -> {count}" for text, count in errors.items())]


async def write(client: AsyncClient, prefix: str, clients: int, due: AsyncIterator[int], value: bytes) -> WriteResults:
    """Write a random key for each number that comes, by so many clients that each wait for their answers."""
    took_s: list[float] = []
    errors: Counter[str] = Counter()
    queue: asyncio.Queue[int] = asyncio.Queue(clients)

    async def work() -> None:
        while await queue.get():
            began = time.perf_counter()
            try:
                await client.put(f"{prefix}{os.urandom(12).hex()}", value)
                took_s.append(time.perf_counter() - began)
            except EtcdError as error:
                errors[error.message] += 1

    began = time.perf_counter()
    workers = [asyncio.create_task(work()) for _ in range(clients)]
    async for number in due:
        await queue.put(number)
    for _ in workers:
        await queue.put(0)
    await asyncio.gather(*workers)
    return WriteResults(took_s, errors, time.perf_counter() - began)


async def at_rate(per_s: float, seconds: int, stop: StopEvent) -> AsyncIterator[int]:
    """Numbers from 1 on, so many a second."""
    began = time.perf_counter()
    number = 0
    with ProgressBar("writing", seconds) as progress:
        shown_s = 0
        while (passed_s := time.perf_counter() - began) < seconds and not stop.is_set():
            if int(passed_s) > shown_s:
                progress.advance(int(passed_s) - shown_s)
                shown_s = int(passed_s)
            while number < passed_s * per_s:
                number += 1
                yield number
            await asyncio.sleep(TICK_S)


async def so_many(count: int, stop: StopEvent) -> AsyncIterator[int]:
    """Numbers from 1 to `count`."""
    with ProgressBar("writing", count) as progress:
        for number in range(1, count + 1):
            if stop.is_set():
                return
            progress.advance(1)
            yield number


class WorkerLoad(NamedTuple):
    """One process's share of the load. A single Python process would be the bottleneck."""

    access: dict[str, Any]
    prefix: str
    clients: int
    writes_per_s: float
    seconds: int
    """0: write `keys`, as fast as they are answered."""
    keys: int


def shares(access: dict[str, Any], prefix: str, load: Workload, seconds: int) -> list[WorkerLoad]:
    """The work of each process."""
    count = min(usable_cpus(), -(-load.writes_per_s // WRITES_PER_PROCESS))
    return [
        WorkerLoad(
            access, prefix, -(-load.clients // count), load.writes_per_s / count, seconds, -(-load.keys // count)
        )
    ] * count


def carry_out(all_shares: Sequence[WorkerLoad], stop: StopEvent) -> WriteResults:
    """Do the work, in as many processes; what became of all of it."""
    if len(all_shares) == 1:
        return _share(all_shares[0], stop)
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    # A terminal sends Ctrl-C to all of them: it is for the first process, which tells the others by `stop`.
    with (
        signals_blocked(SIGNALS),
        ProcessPoolExecutor(len(all_shares), get_context("spawn"), _stop_by, (stop,)) as pool,
    ):
        found = list(pool.map(_share, all_shares))
    errors = sum([times.errors for times in found], Counter[str]())
    return WriteResults(
        [took_s for times in found for took_s in times.took_s], errors, max(times.all_s for times in found)
    )


_stop: StopEvent = threading.Event()
"""In a process that does a share: its parent's."""


def _stop_by(stop: StopEvent) -> None:
    global _stop
    _stop = stop
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # for systems that cannot block it


def _share(share: WorkerLoad, stop: StopEvent | None = None) -> WriteResults:
    ended = stop or _stop

    async def work() -> WriteResults:
        due = at_rate(share.writes_per_s, share.seconds, ended) if share.seconds else so_many(share.keys, ended)
        async with AsyncClient(**share.access) as client:
            return await write(client, share.prefix, share.clients, due, VALUE)

    return asyncio.run(work())


async def _written(all_shares: Sequence[WorkerLoad]) -> tuple[WriteResults, bool]:
    """Do the work, until a signal comes: then what was written so far counts. Whether none has come."""
    stop: StopEvent = threading.Event()
    if len(all_shares) > 1:
        from multiprocessing import get_context

        stop = get_context("spawn").Event()

    with on_first_signal(stop.set):
        return await asyncio.to_thread(carry_out, all_shares, stop), not stop.is_set()


def perf(call: Invocation) -> int:
    """Runs `check perf`."""
    return asyncio.run(_perf(Session(call, patient=True), load_of(call.given["load"]), SECONDS))


async def _perf(session: Session, load: Workload, seconds: int) -> int:
    prefix: str = session.given["prefix"]
    async with open_client(session) as client:
        await _see_that_it_is_empty(client, prefix)
        times, _ = await _written(shares(session.access, prefix, load, seconds))
        await _tidy_up(session, client, prefix)
    lines, passed = verdict(times, load)
    session.write("\n".join(lines) + "\n")
    return 0 if passed else EXIT_FAILED


def datascale(call: Invocation) -> int:
    """Runs `check datascale`."""
    return asyncio.run(_datascale(Session(call, patient=True), load_of(call.given["load"])))


async def _datascale(session: Session, load: Workload) -> int:
    prefix: str = session.given["prefix"]
    async with open_client(session) as client:
        await _see_that_it_is_empty(client, prefix)
        before = _memory(session, "before")
        session.write(
            f"Start data scale check for work load [{load.keys} key-value pairs, {len(VALUE)} bytes per key-value,"
            f" {load.clients} concurrent clients].\n"
        )
        session.flush()
        times, complete = await _written(shares(session.access, prefix, load, 0))
        after = _memory(session, "after")
        await _tidy_up(session, client, prefix)
    if not complete:
        raise CommandFailed("stopped before all keys were written; they are deleted")
    problems = _problems(times.errors)
    if problems:
        session.write("\n".join(problems) + "\n")
        return EXIT_FAILED
    session.write(f"PASS: Approximate system memory used : {(after - before) / MIB:.2f} MB.\n")
    return 0


async def _see_that_it_is_empty(client: AsyncClient, prefix: str) -> None:
    if await client.count(prefix=prefix):
        text = f"prefix {quoted(prefix)} has keys. Delete with kvorumctl del --prefix {prefix} first"
        raise CommandFailed(text, EXIT_NOT_EMPTY)


def _memory(session: Session, when: str) -> float:
    """What the first endpoint's member takes."""
    context = http_context(session.access["tls"])
    try:
        found = total(read_metrics(session.endpoints[0], context, METRICS_S), MEMORY)
    except OSError:
        found = 0
    if not found:
        raise CommandFailed(f"FAIL: Could not read {MEMORY} {when} the put operations.")
    return found


async def _tidy_up(session: Session, client: AsyncClient, prefix: str) -> None:
    """Delete what was written, and give its space back if that is asked for."""
    revision = await delete_in_batches(client, prefix, len(VALUE))
    if session.given["auto-compact"]:
        session.write(f"Compacting with revision {revision}\n")
        await client.compact(revision, physical=True)
        session.write(f"Compacted with revision {revision}\n")
    if session.given["auto-defrag"]:
        for endpoint in session.endpoints:
            session.write(f"Defragmenting {quoted(endpoint)}\n")
            await client.defragment(endpoint)
            session.write(f"Defragmented {quoted(endpoint)}\n")
