"""Distributed FIFO and priority queues, with the same keys as the Go client's."""

from __future__ import annotations

import asyncio
import time
from functools import partial

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client import api
from kvorum.client.cleanup import result_of
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Closed, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, Deadline, Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.operations import Delete, Key, Put, Txn, missing
from kvorum.client.recipes.claims import Claim, Claims
from kvorum.client.recipes.driver import first_event
from kvorum.client.recipes.protocol import NextEvent
from kvorum.client.requests import Sort, key_range_of, range_request
from kvorum.client.retry import CALL_BACKOFF
from kvorum.client.values import Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

HIGHEST_PRIORITY = 65535

MIN_ATTEMPT_S = 1.0
"""The time that `take` has for its requests, however short its timeout is."""


class AsyncQueue:
    """A FIFO queue. Each item goes to one consumer, and is deleted when it is taken."""

    _sort: Sort = "modified"

    def __init__(self, core: Core, name: Text) -> None:
        self._core = core
        self.name = to_bytes(name)
        self._prefix = self.name + b"/"

    async def put(self, item: Text, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        deadline = Deadline(self._core.resolve_timeout(timeout))
        timestamp_ns = time.time_ns()
        while True:
            key = self._prefix + b"%d" % timestamp_ns
            txn = Txn([missing(key)], [Put(key, item)])
            if (await self._core.call(api.TXN, txn.to_request(), timeout=deadline.remaining_s)).succeeded:
                return
            timestamp_ns += 1

    async def take(self, *, timeout: float | None = None) -> bytes:
        """The next item. Waits until there is one, or raises Timeout after `timeout` seconds. Cancelling it loses no
        item. An error whose `maybe_applied` is true means that an item may have been deleted."""
        with Undo() as undo:
            return await self._take(timeout, undo)

    async def take_now(self, *, timeout: Timeout = ...) -> bytes | None:
        """The next item, or None if there is none."""
        with Undo() as undo:
            return await self._take_now(timeout, undo)

    async def _take(self, timeout: float | None, undo: Undo) -> bytes:
        deadline = Deadline(timeout)
        claims = Claims.of(self._core, self._prefix)
        while True:
            remaining_s = deadline.remaining_s
            attempt_s = self._core.timeout_s if remaining_s is None else max(remaining_s, MIN_ATTEMPT_S)
            item, revision = await self._take_head(claims, Deadline(attempt_s), undo)
            if item is not None:
                return item
            put = rpc.WatchCreateRequest(
                key=self._prefix,
                range_end=end_of_prefix(self._prefix),
                start_revision=revision + 1,
                filters=[rpc.WatchCreateRequest.NODELETE],
            )
            claims.waiters += 1
            try:
                async with asyncio.timeout(deadline.remaining_s):
                    await first_event(self._core, NextEvent((put,)))
            except TimeoutError:
                raise TimedOut("timed out waiting for an item", Code.DEADLINE_EXCEEDED) from None
            finally:
                claims.waiters -= 1

    async def _take_now(self, timeout: Timeout, undo: Undo) -> bytes | None:
        deadline = Deadline(self._core.resolve_timeout(timeout))
        return (await self._take_head(Claims.of(self._core, self._prefix), deadline, undo))[0]

    async def _take_head(self, claims: Claims, deadline: Deadline, undo: Undo) -> tuple[bytes | None, int]:
        """The item, or the revision at which the queue was empty."""
        core = self._core
        first = range_request(key_range_of(prefix=self._prefix), sort=self._sort, limit=1)
        while True:
            if not claims.abandoned:
                reply = await core.call(api.RANGE, first, timeout=deadline.remaining_s)
            if core.cleanup.is_closing:
                raise Closed("the client is closed", Code.CANCELLED)
            if claims.abandoned:
                claim = claims.adopt()
            elif reply.kvs:
                head = reply.kvs[0]
                position = head.key.removeprefix(self._prefix).rpartition(b"/")[0], head.mod_revision
                deleting = core.cleanup.spawn(self._delete(head, deadline))
                claim = Claim(head, position, deleting, partial(self._put_back, head))
            else:
                return None, reply.header.revision
            if await _settle(claims, claim, deadline, undo):
                return claim.item.value, 0

    async def _delete(self, head: mvcc.KeyValue, deadline: Deadline) -> bool:
        """Deletes the first item, and returns whether this client has taken it.

        The call may outlast the caller's deadline, because only its response shows which client has the item.
        """
        txn = Txn([Key(head.key).mod_revision == head.mod_revision], [Delete(head.key)])
        remaining_s = deadline.remaining_s
        timeout_s = None if remaining_s is None else max(remaining_s, self._core.timeout_s or 0, DEFAULT_TIMEOUT_S)
        return (await self._core.call(api.TXN, txn.to_request(), timeout=timeout_s)).succeeded

    async def _put_back(self, item: mvcc.KeyValue) -> None:
        txn = Txn([missing(item.key)], [Put(item.key, item.value)])
        while True:
            try:
                if not (await self._core.call(api.TXN, txn.to_request())).succeeded:
                    await self._put_under_new_key(item)
                return
            except (Busy, Unavailable, TimedOut) as error:
                if error.maybe_applied:
                    raise
            await self._core.sleep_with_jitter(CALL_BACKOFF.max_s)

    async def _put_under_new_key(self, item: mvcc.KeyValue) -> None:
        await self.put(item.value)


async def _settle(claims: Claims, claim: Claim, deadline: Deadline, undo: Undo) -> bool:
    """Whether the claim has won the item. Unless it has failed, `undo` leaves it to the next `take`."""
    try:
        if not claim.won.done():
            await asyncio.wait([claim.won], timeout=deadline.remaining_s)
    except asyncio.CancelledError:
        undo.add(partial(claims.abandon, claim))
        raise
    if claim.won.done() and not await result_of(claim.won):
        return False
    undo.add(partial(claims.abandon, claim))
    if not claim.won.done():
        raise TimedOut("timed out taking an item; the next take gets it", Code.DEADLINE_EXCEEDED, maybe_applied=True)
    return True


class AsyncPriorityQueue(AsyncQueue):
    """A queue that yields the lowest priority number first, and is FIFO within one priority."""

    _sort = "key"

    async def put(self, item: Text, priority: int = 0, *, timeout: Timeout = ...) -> None:
        """Add an item."""
        if not 0 <= priority <= HIGHEST_PRIORITY:
            raise ValueError(f"priorities are from 0 to {HIGHEST_PRIORITY}")
        group = self._prefix + b"%05d" % priority
        counter = b"__" + group
        last = range_request(key_range_of(prefix=group + b"/"), descending=True, limit=1, keys_only=True)
        deadline = Deadline(self._core.resolve_timeout(timeout))
        while True:
            reply = await self._core.call(api.RANGE, last, timeout=deadline.remaining_s)
            number = int(reply.kvs[0].key.rpartition(b"/")[2]) + 1 if reply.kvs else 0
            key = group + b"/%016d" % number  # a cancelled `take` may put an item back under it
            txn = Txn(
                [Key(counter).mod_revision < reply.header.revision + 1, missing(key)],
                [Put(counter, b""), Put(key, item)],
            )
            if (await self._core.call(api.TXN, txn.to_request(), timeout=deadline.remaining_s)).succeeded:
                return

    async def _put_under_new_key(self, item: mvcc.KeyValue) -> None:
        await self.put(item.value, int(item.key.removeprefix(self._prefix).partition(b"/")[0]))
