"""One Python client of `make stack`, with the default configuration. `journal/steady.go` is the same client in Go.

Each line on standard input is a command, which is confirmed with a line on standard output:

    connect REVISION   logs in, watches the prefix after that revision, and acquires the lock with its own name
    run N              starts the calls, waits for its rival's lock, takes turns at a shared lock, and holds N leases
"""

import argparse
import asyncio
import itertools
import json
import sys
import time
from pathlib import Path
from typing import TextIO

from kvorum import TLS, AsyncClient, EtcdError, LockLost
from kvorum.client import api
from kvorum.client.values import Change
from kvorum.pb.rpc_pb2 import RangeRequest
from loadtest.cutover.check import Row

INTERVAL_S = 0.2
BRIEF_HOLD_S = 0.4
SETUP_TIMEOUT_S = 30


def event_rows(change: Change) -> list[Row]:
    items = (event.item for event in change)
    return [Row(kv.name, kv.mod_revision, kv.text, kv.create_revision, kv.version, kv.lease) for kv in items]


class Load:
    def __init__(self, db: AsyncClient, args: argparse.Namespace, journal: TextIO) -> None:
        self._db = db
        self._args = args
        self._journal = journal

    async def serve(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            commands = asyncio.StreamReader()
            await asyncio.get_running_loop().connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(commands), sys.stdin
            )
            while True:
                match (await commands.readline()).split():
                    case b"connect", revision:
                        await self._db.get(self._args.prefix, timeout=SETUP_TIMEOUT_S)
                        tasks.create_task(self._watch(int(revision)))
                        tasks.create_task(self._hold_lock(self._args.name, float("inf")))
                    case b"run", count:
                        tasks.create_task(self._send_calls(tasks))
                        tasks.create_task(self._take_turns(self._args.rival))
                        tasks.create_task(self._take_turns("shared"))
                        # The renewals are spread over their period, so that any fault comes just before one.
                        for index in range(int(count)):
                            tasks.create_task(self._hold_lease(self._args.ttl / 3 * index / int(count)))
                    case unknown:
                        raise ValueError(f"unknown command: {unknown}")
                print(0, flush=True)

    def _record(self, kind: str, **fields: object) -> None:
        print(json.dumps({"kind": kind, "at_s": time.monotonic(), **fields}), file=self._journal, flush=True)

    async def _send_calls(self, tasks: asyncio.TaskGroup) -> None:
        """No call waits for an earlier one, so a pause does not depend on the timeout."""
        for number in itertools.count(1):
            key = f"{self._args.prefix}write/{self._args.name}/{number}"
            tasks.create_task(self._put(key))
            tasks.create_task(self._get(key))
            await asyncio.sleep(INTERVAL_S)

    async def _put(self, key: str) -> None:
        try:
            self._record("acknowledged", key=key, revision=(await self._db.put(key, key)).revision)
        except EtcdError as error:
            self._record("failed", call="put", error=str(error))

    async def _get(self, key: str) -> None:
        sent_s = time.monotonic()
        try:
            reply = await self._db.call(api.RANGE, RangeRequest(key=key.encode()))
            self._record("got", sent_s=sent_s, revision=reply.header.revision)
        except EtcdError as error:
            self._record("failed", call="get", error=str(error))

    async def _watch(self, after: int) -> None:
        try:
            async with self._db.watch(prefix=self._args.prefix, after=after) as changes:
                async for change in changes:
                    self._record("events", rows=event_rows(change))
        except EtcdError as error:
            self._record("watch failed", error=str(error))

    async def _hold_lease(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        lease = await self._db.lease(self._args.ttl).open(timeout=SETUP_TIMEOUT_S)
        self._record("granted", lease=lease.id)
        while not lease.lost.is_set():
            ends_at = lease.ends_at
            await asyncio.sleep(INTERVAL_S)
            if lease.ends_at > ends_at:
                self._record("renewed", lease=lease.id)
        self._record("lease lost", lease=lease.id)

    async def _hold_lock(self, name: str, duration_s: float) -> None:
        key = None
        try:
            async with self._db.lock(f"{self._args.prefix}lock/{name}", ttl=self._args.ttl) as lock:
                key = lock.key.decode()
                self._record("locked", lock=name, key=key)
                await asyncio.sleep(duration_s)
                self._record("unlocking", lock=name, key=key)
        except LockLost:
            self._record("lock lost" if key else "waiter lost", lock=name, key=key)
        except EtcdError as error:
            self._record("failed", call="lock", error=str(error))

    async def _take_turns(self, name: str) -> None:
        while True:
            await self._hold_lock(name, BRIEF_HOLD_S)
            await asyncio.sleep(INTERVAL_S)


async def run(args: argparse.Namespace, journal: TextIO) -> None:
    tls = TLS(args.cacert, args.cert, args.key)
    async with AsyncClient(args.endpoints.split(","), tls=tls, user=args.user, password=args.password) as db:
        await Load(db, args, journal).serve()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for flag in ("endpoints", "cacert", "cert", "key", "prefix", "journal", "name", "rival"):
        parser.add_argument(f"--{flag}", required=True)
    parser.add_argument("--user")
    parser.add_argument("--password")
    parser.add_argument("--ttl", type=int, required=True)
    args = parser.parse_args()
    with Path(args.journal).open("w") as journal:
        asyncio.run(run(args, journal))


if __name__ == "__main__":
    main()
