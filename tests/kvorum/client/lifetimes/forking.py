"""A program that forks in the middle of each scenario. The child uses the object, leaves its blocks and exits."""

import asyncio
import gc
import os
import sys

from kvorum import AsyncClient, Client
from tests.kvorum.client.lifetimes.scenarios import ASYNC, BLOCKING, Admin, complete, done, reporting_watches
from tests.waiting import DEADLINE_S


async def run(scenario):
    async def in_child():
        await scenario.verify_in_child()
        assert await done(scenario.db.put("any", ""))

    async def fork():
        del scenario.in_use
        with scenario.admin._lock:
            child = os.fork()
        if not child:
            (asyncio.run if isinstance(scenario.db, AsyncClient) else complete)(in_child())
            raise ChildDone
        assert os.waitpid(child, 0)[1] == 0, scenario
        await scenario.verify_in_parent()

    with reporting_watches(scenario):
        await scenario.prepare()
        scenario.in_use = fork
        await scenario.use()
        await scenario.verify()
    assert "in_use" not in vars(scenario)


class ChildDone(SystemExit):
    """Unwinds the blocks that the parent has entered."""


async def run_async(kind, address, admin):
    db = AsyncClient(address, timeout=DEADLINE_S)
    try:
        await run(kind(db, admin))
    except ChildDone:
        os._exit(0)  # asyncio cannot shut down an inherited loop without harming the parent's
    await db.close()


def main():
    address, host = sys.argv[1:]
    gc.freeze()  # each child would otherwise copy and collect all imported modules when it exits
    with Client(address, timeout=DEADLINE_S) as client:
        for kind in ASYNC if host == "asyncio" else BLOCKING:
            if host == "asyncio":
                asyncio.run(run_async(kind, address, Admin(client)))
            else:
                with Client(address, timeout=DEADLINE_S) as db:
                    complete(run(kind(db, Admin(client))))
            print(kind.__name__, flush=True)
