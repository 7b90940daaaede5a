"""Distributed barriers, with the same keys as the Go client's."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from kvorum.client import api, forks, values
from kvorum.client.core import Core
from kvorum.client.exceptions import Conflict, LeaseNotFound, LockLost, Refused
from kvorum.client.interfaces import Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Delete, Get, Put, Txn, missing
from kvorum.client.recipes.driver import call_idempotent, first_event
from kvorum.client.recipes.protocol import NextEvent
from kvorum.client.requests import key_range_of, range_request
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

_KEY_DELETED = "the waiter's key was deleted before all processes had entered"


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


class AsyncDoubleBarrier(forks.Checked):
    """A barrier that `count` processes enter together and leave together."""

    def __init__(self, core: Core, new_lease: Callable[[], AsyncLease], name: Text, count: int) -> None:
        if count < 1:
            raise ValueError("a double barrier's count must be at least 1")
        self._core = core
        self._new_lease = new_lease
        self._entered: dict[AsyncLease, bytes] = {}
        """The lease and key of each participant that has entered through this object. They are interchangeable."""
        self._unfinished_leaves = 0
        self._count = count
        self.name = to_bytes(name)
        forks.register(self)

    async def enter(self) -> None:
        """Wait until all processes have entered. Raises Refused if there are more than `count`."""
        with Undo() as undo:
            await self._enter(undo)

    async def _enter(self, undo: Undo) -> None:
        lease = self._new_lease()
        await lease._open(..., undo)
        try:
            self._entered[lease] = await lease._while_alive(partial(self._join, lease))
        except LeaseNotFound:
            raise LockLost("the lease was lost while waiting for the other processes") from None
        undo.add(partial(self._entered.pop, lease, None))

    async def _join(self, lease: AsyncLease) -> bytes:
        waiters = self.name + b"/waiters"
        ready = self.name + b"/ready"
        timestamp_ns = time.time_ns()
        while True:
            key = waiters + b"/%d" % timestamp_ns
            txn = Txn([missing(key)], [Put(key, b"", lease)])
            if (await self._core.call(api.TXN, txn.to_request())).succeeded:
                break
            timestamp_ns += 1
        reply = await call_idempotent(self._core, api.RANGE, _range_oldest_first(waiters))
        keys = [kv.key for kv in reply.kvs]
        if key not in keys:
            raise LockLost(_KEY_DELETED)
        position = keys.index(key)
        if position >= self._count:
            raise Refused("the barrier is full", Code.FAILED_PRECONDITION)
        if position == self._count - 1:
            await self._core.call(api.PUT, rpc.PutRequest(key=ready))
        else:
            await self._wait_ready(key, ready, reply.kvs[position].create_revision)
        return key

    async def _wait_ready(self, key: bytes, ready: bytes, entered_revision: int) -> None:
        watch_put = rpc.WatchCreateRequest(
            key=ready, start_revision=entered_revision, filters=[rpc.WatchCreateRequest.NODELETE]
        )
        watch_own = rpc.WatchCreateRequest(
            key=key, start_revision=entered_revision, filters=[rpc.WatchCreateRequest.NOPUT]
        )
        while True:
            events = (await first_event(self._core, NextEvent((watch_put, watch_own)))).events
            if events and events[0].kv.key == ready:
                return
            # The key was deleted or the history is unavailable, so the current keys decide.
            reply = await call_idempotent(self._core, api.TXN, Txn([], [Get(key), Get(ready)]).to_request())
            own, written = (response.response_range.kvs for response in reply.responses)
            if not own:
                raise LockLost(_KEY_DELETED)
            if written and written[0].mod_revision > entered_revision:
                return
            watch_put.start_revision = watch_own.start_revision = reply.header.revision + 1

    async def leave(self) -> None:
        """Wait until all processes have left. If the wait is interrupted, the caller has left, and may wait again."""
        lease = None
        key = b""
        if self._entered:
            lease, key = self._entered.popitem()
            self._unfinished_leaves += 1
        elif not self._unfinished_leaves:
            raise Refused("leave() was called before enter() in this process", Code.FAILED_PRECONDITION)
        with Undo() as undo:
            if lease is not None:
                undo.add(lease._discard)
            await self._wait_for_others(key)
        if lease is not None:
            await lease.close()
        self._unfinished_leaves = max(0, self._unfinished_leaves - 1)

    def _after_fork(self) -> None:
        self._entered = {}
        self._unfinished_leaves = 0

    async def _wait_for_others(self, key: bytes) -> None:
        waiters = self.name + b"/waiters"
        has_left = not key
        while True:
            reply = await self._core.call(api.RANGE, _range_oldest_first(waiters))
            remaining: list[KeyValue] = [values.key_value_from_proto(kv) for kv in reply.kvs]
            if not remaining:
                break
            first = remaining[0]
            last = remaining[-1]
            if len(remaining) == 1 and first.key == key:
                await self._core.call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=self.name + b"/ready"))
                break
            if first.key == key:
                await _wait_for_delete(self._core, last.key, reply.header.revision)
                continue
            if not has_left:
                await self._core.call(api.DELETE_RANGE, rpc.DeleteRangeRequest(key=key))
                has_left = True
                continue
            await _wait_for_delete(self._core, first.key, reply.header.revision)


def _range_oldest_first(prefix: bytes) -> rpc.RangeRequest:
    return range_request(key_range_of(prefix=prefix), sort="created")


async def _wait_for_delete(core: Core, key: bytes, revision: int) -> None:
    """Wait until the key may have been deleted after a revision; the caller checks again."""
    request = rpc.WatchCreateRequest(key=key, start_revision=revision + 1, filters=[rpc.WatchCreateRequest.NOPUT])
    await first_event(core, NextEvent((request,)))
