"""A typical client program: it contends for a lock and an election, writes, watches, and prints what it sees.

Usage: `python -m tests.kvorum.client.faults.program API NAME AFTER ADDRESS…`

API is `blocking` or `asyncio`. It watches all keys after revision AFTER and exits when it sees the key `end`. Each line
is a JSON list whose first item is the record's kind. Times are from the monotonic clock, which all processes share.
"""

import asyncio
import itertools
import json
import os
import random
import sys
import threading
import time

from kvorum import AsyncClient, Client, EtcdError, Put

RESOURCES = ("lock", "term")
TTL_S = 3
HOLD_S = 0.2
POLL_S = 0.02
WRITE_INTERVAL_S = 0.05
TIMEOUT_S = 10.0


def emit(*record: object) -> None:
    """Prints one line with one write, so that threads do not interleave and a killed process leaves no partial line."""
    os.write(1, json.dumps(record).encode() + b"\n")


def put_fence(resource: str, fence: int) -> Put:
    """The write of a holder while it holds the resource: the fence must never decrease."""
    return Put(f"fence/{resource}", str(fence))


def emit_write(text: str, error: EtcdError | None, revision: int = 0) -> None:
    emit("put", text, revision, error is not None and error.maybe_applied)


class BlockingProgram:
    """The program on the blocking client, with threads."""

    def __init__(self, name: str, after: int, addresses: list[str]) -> None:
        self._name = name
        self._after = after
        self._db = Client(addresses, timeout=TIMEOUT_S)
        self._stop = threading.Event()

    def run(self) -> None:
        factories = {
            "lock": lambda: self._db.lock("lock", ttl=TTL_S),
            "term": lambda: self._db.campaign("term", self._name, ttl=TTL_S),
        }
        threads = [threading.Thread(target=self._contend, args=entry) for entry in factories.items()]
        threads.append(threading.Thread(target=self._write))
        for thread in threads:
            thread.start()
        with self._db.watch(prefix="", after=self._after) as changes:
            for change in changes:
                for event in change:
                    emit("event", change.revision, event.kind, event.name, event.text)
                if any(event.name == "end" for event in change):
                    break
        self._stop.set()
        for thread in threads:
            thread.join()
        self._db.close()

    def _contend(self, resource, make_lock) -> None:
        while not self._stop.is_set():
            try:
                with make_lock() as hold:
                    self._db.txn([hold.held], [put_fence(resource, hold.fence)])
                    deadline = time.monotonic() + random.uniform(0, HOLD_S)
                    while True:
                        now = time.monotonic()
                        if not hold.locked:  # checked afterwards, so that it was held at `now`
                            break
                        emit("held", resource, hold.fence, hold.key.decode(), now)
                        if now > deadline:
                            break
                        time.sleep(POLL_S)
            except EtcdError as error:
                emit("error", resource, repr(error))

    def _write(self) -> None:
        for number in itertools.count():
            if self._stop.wait(WRITE_INTERVAL_S):
                return
            text = f"{self._name}-{number}"
            try:
                emit_write(text, None, self._db.put(f"key/{number % 7}", text).revision)
            except EtcdError as error:
                emit_write(text, error)


class AsyncioProgram:
    """The program on the asyncio client, with tasks."""

    def __init__(self, name: str, after: int, addresses: list[str]) -> None:
        self._name = name
        self._after = after
        self._db = AsyncClient(addresses, timeout=TIMEOUT_S)
        self._is_stopping = False

    def run(self) -> None:
        asyncio.run(self._run())

    async def _run(self) -> None:
        async with self._db as db, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._contend("lock", lambda: db.lock("lock", ttl=TTL_S)))
            tasks.create_task(self._contend("term", lambda: db.campaign("term", self._name, ttl=TTL_S)))
            tasks.create_task(self._write())
            async with db.watch(prefix="", after=self._after) as changes:
                async for change in changes:
                    for event in change:
                        emit("event", change.revision, event.kind, event.name, event.text)
                    if any(event.name == "end" for event in change):
                        break
            self._is_stopping = True

    async def _contend(self, resource, make_lock) -> None:
        while not self._is_stopping:
            try:
                async with make_lock() as hold:
                    await self._db.txn([hold.held], [put_fence(resource, hold.fence)])
                    deadline = time.monotonic() + random.uniform(0, HOLD_S)
                    while True:
                        now = time.monotonic()
                        if not hold.locked:
                            break
                        emit("held", resource, hold.fence, hold.key.decode(), now)
                        if now > deadline:
                            break
                        await asyncio.sleep(POLL_S)
            except EtcdError as error:
                emit("error", resource, repr(error))

    async def _write(self) -> None:
        for number in itertools.count():
            if self._is_stopping:
                return
            await asyncio.sleep(WRITE_INTERVAL_S)
            text = f"{self._name}-{number}"
            try:
                emit_write(text, None, (await self._db.put(f"key/{number % 7}", text)).revision)
            except EtcdError as error:
                emit_write(text, error)


PROGRAM_TYPES = {"blocking": BlockingProgram, "asyncio": AsyncioProgram}

if __name__ == "__main__":
    client_api, name, after, *addresses = sys.argv[1:]
    PROGRAM_TYPES[client_api](name, int(after), addresses).run()
