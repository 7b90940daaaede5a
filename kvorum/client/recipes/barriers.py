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
from kvorum.client.requests import key_range_of, range_request
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc


class AsyncBarrier:
    """A barrier, which blocks waiters while it is held."""

    def __init__(self, core: Core, name: Text) -> None:
        self._core = core
        self.name = to_bytes(name)

    async def hold(self, *, timeout: Timeout = ...) -> None:
        """Block waiters. Raises Conflict if the barrier is already held."""
        txn = Txn([missing(self.name)], [Put(self.name, b"")], [Get(self.name)])
        done = txn.done(
            reply := await self._core.call(api.TXN, txn.to_request(), timeout=timeout), reply.header.revision
        )
        if not done:
            raise Conflict(f"the barrier {self.name!r} is already held", done[0])

    async def release(self, *, timeout: Timeout = ...) -> None:
        """Unblock all waiters."""
        await self._core.call(api.DELETE_RANGE, Delete(self.name).to_request(), timeout=timeout)

    async def wait(self) -> None:
        """Wait until the barrier is not held."""
        while True:
            reply = await self._core.call(api.RANGE, rpc.RangeRequest(key=self.name))
            if not reply.kvs:
                return
            await _wait_for_delete(self._core, self.name, reply.header.revision)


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
            timestamp_ns = time.time_ns()
            while True:
                key = waiters + b"/%d" % timestamp_ns
                txn = Txn([missing(key)], [Put(key, b"", lease)])
                if (await self._core.call(api.TXN, txn.to_request())).succeeded:
                    break
                timestamp_ns += 1
            self._key = key
            reply = await self._core.call(api.RANGE, _range_oldest_first(waiters))
            position = [kv.key for kv in reply.kvs].index(key) if any(kv.key == key for kv in reply.kvs) else -1
            if position < 0:
                raise LockLost("the lease was lost while waiting for the other processes")
            if position >= self._count:
                raise Refused("the barrier is full", Code.FAILED_PRECONDITION)
            if position == self._count - 1:
                await self._core.call(api.PUT, rpc.PutRequest(key=ready))
            else:
                await self._wait_ready(ready, reply.kvs[position].create_revision)
            entered = True
        finally:
            if not entered:
                self._core.spawn_cleanup(lease.close())

    async def _wait_ready(self, ready: bytes, entered_revision: int) -> None:
        watch_put = rpc.WatchCreateRequest(
            key=ready, start_revision=entered_revision, filters=[rpc.WatchCreateRequest.NODELETE]
        )
        while not (await first_event(self._core, NextEvent((watch_put,)))).events:
            # The history was compacted or rolled back, so the current keys decide.
            reply = await self._core.call(api.TXN, Txn([], [Get(self._key), Get(ready)]).to_request())
            own, written = (response.response_range.kvs for response in reply.responses)
            if not own:
                raise LockLost("the waiter's key was deleted before all processes had entered")
            if written and written[0].mod_revision > entered_revision:
                return
            watch_put.start_revision = reply.header.revision + 1

    async def leave(self) -> None:
        """Wait until all processes have left."""
        waiters = self.name + b"/waiters"
        lease = self._lease
        if lease is None or not self._key:
            raise Refused("leave() was called before enter()", Code.FAILED_PRECONDITION)
        has_left = False
        while True:
            reply = await self._core.call(api.RANGE, _range_oldest_first(waiters))
            remaining: list[KeyValue] = [values.key_value_from_proto(kv) for kv in reply.kvs]
            if not remaining:
                break
            first, last = remaining[0], remaining[-1]
            if len(remaining) == 1 and first.key == self._key:
                await self._core.call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=self.name + b"/ready"))
                break
            if first.key == self._key:
                await _wait_for_delete(self._core, last.key, reply.header.revision)
                continue
            if not has_left:
                await self._core.call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=self._key))
                has_left = True
                continue
            await _wait_for_delete(self._core, first.key, reply.header.revision)
        self._key = b""
        await lease.close()


def _range_oldest_first(prefix: bytes) -> rpc.RangeRequest:
    return range_request(key_range_of(prefix=prefix), sort="created")


async def _wait_for_delete(core: Core, key: bytes, revision: int) -> None:
    """Wait until the key may have been deleted after a revision; the caller checks again."""
    request = rpc.WatchCreateRequest(key=key, start_revision=revision + 1, filters=[rpc.WatchCreateRequest.NOPUT])
    await first_event(core, NextEvent((request,)))
