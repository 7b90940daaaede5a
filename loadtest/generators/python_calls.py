"""The load `ordinary` of `realload/overload` on kvorum's Python client, with the same flags, input and output."""

import asyncio
import contextlib
import json
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping

from kvorum import TLS, AsyncClient, AsyncWatch, EtcdError


async def main(flags: Mapping[str, str]) -> None:
    clients, in_flight, repeats = (int(flags.get(name, 1)) for name in ("clients", "in-flight", "repeats"))
    prefix, value, workers = flags["prefix"], os.urandom(int(flags["size"])), clients * in_flight
    tls, timeout_s = TLS(flags["cacert"], flags["cert"], flags["key"]), float(flags["timeout"].removesuffix("s"))
    user, password = flags["user"].split(":") if "user" in flags else (None, None)
    numbers, errors = Counter[str](), Counter[str]()

    async def work(db: AsyncClient, worker: int) -> None:
        for number in range(worker, workers * repeats, workers):
            key = f"{prefix}client{worker % clients}/{number}"
            try:
                if flags["call"] == "put":
                    await db.put(key, value)
                elif flags["call"] == "list":
                    await db.range(prefix=prefix, limit=int(flags["keys"]) + number)
                else:
                    async with db.lock(key):
                        pass
                numbers["completed"] += 1
            except EtcdError as error:
                errors[f"{type(error).__name__}: {error}"[:90]] += 1

    async def read(watch: AsyncWatch) -> None:
        events = 0
        try:
            while events < in_flight * repeats:
                events += len(list(await asyncio.wait_for(anext(watch), timeout_s)))
        except (EtcdError, TimeoutError) as error:
            errors[f"a watch has missed events: {type(error).__name__}"] += 1

    async with contextlib.AsyncExitStack() as stack:
        dbs, watches = [], []
        for client in range(clients):
            db = AsyncClient(flags["endpoint"], tls=tls, user=user, password=password, timeout=timeout_s)
            dbs.append(await stack.enter_async_context(db))
            own = [db.watch(prefix=f"{prefix}client{client}/") for _ in range(int(flags.get("watches", 0)))]
            watches += [await stack.enter_async_context(watch) for watch in own]
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        started_at = time.monotonic()
        await asyncio.gather(*(work(dbs[worker % clients], worker) for worker in range(workers)), *map(read, watches))
        totals = {**numbers, "failed": errors.total(), "seconds": time.monotonic() - started_at}
    print(json.dumps({"numbers": totals, "errors": errors}))


if __name__ == "__main__":
    asyncio.run(main(dict(argument[1:].split("=", 1) for argument in sys.argv[1:])))
