"""Runs one workload with one client library. It imports no other library, since most cannot share a process.

    python loadtest/generators/client_load.py LIBRARY CASE ADDRESS COUNT

Prints operations per second and this process's CPU time per operation, in microseconds. Libraries: `kvorum`,
`kvorum-asyncio`, `pyetcd` (python-etcd3 as distributed by etcd-sdk-python), `aetcd`.
"""

import asyncio
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

CONCURRENCY = 64
VALUE = "x" * 256


def main(library: str, case: str, address: str, count: int) -> None:
    host, _, port = address.partition(":")
    if library == "kvorum":
        from kvorum import Client

        with Client(address, timeout=60) as db:
            measure(case, count, lambda: db.put("a", VALUE), lambda: db.get("a"), lambda: events_of(db))
    elif library == "pyetcd":
        import pyetcd

        client = pyetcd.client(host=host, port=int(port))
        measure(case, count, lambda: client.put("a", VALUE), lambda: client.get("a"), lambda: client.watch("a")[0])
    elif library == "kvorum-asyncio":
        asyncio.run(measure_kvorum_asyncio(case, address, count))
    else:
        asyncio.run(measure_aetcd(case, host, int(port), count))


def events_of(db: Any) -> Iterator[object]:
    with db.watch("a") as changes:
        yield None
        for change in changes:
            yield from change


def measure(case: str, count: int, put: Callable[[], Any], get: Callable[[], Any], watch: Callable[[], Any]) -> None:
    put()
    if case == "events":
        events = watch()
        if next(events, None) is not None:
            count -= 1
        time_and_print(count, lambda: [next(events) for _ in range(count)])
        return
    call = put if case.startswith("put") else get
    remaining = [CONCURRENCY]

    def work() -> None:
        while remaining[0] > 0:
            remaining[0] -= 1
            call()

    def run() -> None:
        threads = [threading.Thread(target=work) for _ in range(1 if case.endswith("-1") else CONCURRENCY)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    run()  # warm-up, to exclude one-time costs
    remaining[0] = count
    time_and_print(count, run)


def time_and_print(count: int, run: Callable[[], object]) -> None:
    started, cpu = time.perf_counter(), time.process_time()
    run()
    print_rates(count, started, cpu)


def print_rates(count: int, started: float, cpu: float) -> None:
    print(count / (time.perf_counter() - started), (time.process_time() - cpu) / count * 1e6, flush=True)


async def measure_kvorum_asyncio(case: str, address: str, count: int) -> None:
    from kvorum import AsyncClient

    async with AsyncClient(address, timeout=60) as db:
        await measure_asyncio(case, count, lambda: db.put("a", VALUE), lambda: db.get("a"), lambda: changes_of(db))


async def changes_of(db: Any) -> AsyncIterator[object]:
    async with db.watch("a") as changes:
        yield None
        async for change in changes:
            for event in change:
                yield event


async def measure_aetcd(case: str, host: str, port: int, count: int) -> None:
    import aetcd

    async with aetcd.Client(host=host, port=port) as db:
        value = VALUE.encode()

        async def events() -> AsyncIterator[object]:
            async for event in await db.watch(b"a"):
                yield event

        await measure_asyncio(case, count, lambda: db.put(b"a", value), lambda: db.get(b"a"), events)


async def measure_asyncio(
    case: str,
    count: int,
    put: Callable[[], Awaitable[Any]],
    get: Callable[[], Awaitable[Any]],
    watch: Callable[[], AsyncIterator[Any]],
) -> None:
    await put()
    if case == "events":
        events = watch()
        if await anext(events) is not None:
            count -= 1
        started, cpu = time.perf_counter(), time.process_time()
        for _ in range(count):
            await anext(events)
        print_rates(count, started, cpu)
        return
    call = put if case.startswith("put") else get
    remaining = CONCURRENCY

    async def work() -> None:
        nonlocal remaining
        while remaining > 0:
            remaining -= 1
            await call()

    async def run() -> None:
        await asyncio.gather(*(work() for _ in range(1 if case.endswith("-1") else CONCURRENCY)))

    await run()
    remaining = count
    started, cpu = time.perf_counter(), time.process_time()
    await run()
    print_rates(count, started, cpu)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]))
