"""Distributed barriers, with the same keys as the Go client's."""

from __future__ import annotations

import time
from collections.abc import Callable

from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import Conflict, LockLost, Refused
from kvorum.client.interfaces import Timeout
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Delete, Get, Put, Txn, missing
from kvorum.client.recipes.driver import first_event
from kvorum.client.recipes.protocol import NextEvent
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.ranges import end_of_prefix


class AsyncBarrier:
    """A barrier, which blocks waiters while it is held."""

    def __init__(self, core: Core, name: Text) -> None:
        self._core = core
        self.name = to_bytes(name)

    async def hold(self, *, timeout: Timeout = ...) -> None:
        """Block waiters. Raises Conflict if the barrier is already held."""
        txn = Txn([missing(self.name)], [Put(self.name, b"")], [Get(self.name)])
        done = txn.done(
            reply := await self._core.ask(api.TXN, txn.to_request(), timeout=timeout), reply.header.revision
        )
        if not done:
            raise Conflict(f"the barrier {self.name!r} is already held", done[0])

    async def release(self, *, timeout: Timeout = ...) -> None:
        """Unblock all waiters."""
        await self._core.ask(api.DELETE_RANGE, Delete(self.name).to_request(), timeout=timeout)

    async def wait(self) -> None:
        """Wait until the barrier is not held."""
        while True:
            reply = await self._core.ask(api.RANGE, rpc.RangeRequest(key=self.name))
            if not reply.kvs:
                return
            await _gone(self._core, self.name, reply.header.revision)


class AsyncDoubleBarrier:
    """A barrier that `count` processes enter together and leave together."""

    def __init__(self, core: Core, new_lease: Callable[[], AsyncLease], name: Text, count: int) -> None:
        if count < 1:
            raise ValueError("a double barrier's count must be at least 1")
        self._core = core
        self._new_lease = new_lease
        self._lease: AsyncLease | None = None
        self._count = count
        self._key = b""
        self.name = to_bytes(name)

    async def enter(self) -> None:
        """Wait until all processes have entered. Raises Refused if there are more than `count`."""
        waiters = self.name + b"/waiters"
        ready = self.name + b"/ready"
        lease = self._lease = self._new_lease()
        await lease.open()
        entered = False
        try:
            stamp = time.time_ns()
            while True:
                key = waiters + b"/%d" % stamp
                txn = Txn([missing(key)], [Put(key, b"", lease)])
                if (await self._core.ask(api.TXN, txn.to_request())).succeeded:
                    break
                stamp += 1
            self._key = key
            reply = await self._core.ask(api.RANGE, _by_age(waiters))
            place = [one.key for one in reply.kvs].index(key) if any(one.key == key for one in reply.kvs) else -1
            if place < 0:
                raise LockLost("the lease was lost while waiting for the other processes")
            if place >= self._count:
                raise Refused("the barrier is full", Code.FAILED_PRECONDITION)
            if place == self._count - 1:
                await self._core.ask(api.PUT, rpc.PutRequest(key=ready))
            else:
                await self._wait_ready(ready, reply.kvs[place].create_revision)
            entered = True
        finally:
            if not entered:
                self._core.tidy(lease.close())

    async def _wait_ready(self, ready: bytes, entered_at: int) -> None:
        """Return when the last process has written the key `ready`."""
        put = rpc.WatchCreateRequest(key=ready, start_revision=entered_at, filters=[rpc.WatchCreateRequest.NODELETE])
        while not (await first_event(self._core, NextEvent((put,)))).events:
            # The history was compacted or rolled back, so the current keys decide.
            reply = await self._core.ask(api.TXN, Txn([], [Get(self._key), Get(ready)]).to_request())
            own, written = (response.response_range.kvs for response in reply.responses)
            if not own:
                raise LockLost("the waiter's key was deleted before all processes had entered")
            if written and written[0].mod_revision > entered_at:
                return
            put.start_revision = reply.header.revision + 1

    async def leave(self) -> None:
        """Wait until all processes have left."""
        waiters = self.name + b"/waiters"
        lease = self._lease
        if lease is None or not self._key:
            raise Refused("leave() was called before enter()", Code.FAILED_PRECONDITION)
        gone = False
        while True:
            reply = await self._core.ask(api.RANGE, _by_age(waiters))
            there: list[KeyValue] = [values.key_value(one) for one in reply.kvs]
            if not there:
                break
            first, last = there[0], there[-1]
            if len(there) == 1 and first.key == self._key:
                await self._core.ask(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=self.name + b"/ready"))
                break
            if first.key == self._key:
                await _gone(self._core, last.key, reply.header.revision)
                continue
            if not gone:
                await self._core.ask(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=self._key))
                gone = True
                continue
            await _gone(self._core, first.key, reply.header.revision)
        self._key = b""
        await lease.close()


def _by_age(prefix: bytes) -> rpc.RangeRequest:
    """All keys with a prefix, the oldest first."""
    return rpc.RangeRequest(
        key=prefix,
        range_end=end_of_prefix(prefix),
        sort_target=rpc.RangeRequest.CREATE,
        sort_order=rpc.RangeRequest.ASCEND,
    )


async def _gone(core: Core, key: bytes, revision: int) -> None:
    """Wait until the key may have been deleted after a revision; the caller checks again."""
    request = rpc.WatchCreateRequest(key=key, start_revision=revision + 1, filters=[rpc.WatchCreateRequest.NOPUT])
    await first_event(core, NextEvent((request,)))
