"""Distributed FIFO and priority queues, with the same keys as the Go client's."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client import api
from kvorum.client.cleanup import result_of
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Closed, Unavailable
from kvorum.client.exceptions import Timeout as TimedOut
from kvorum.client.interfaces import DEFAULT_TIMEOUT_S, Deadline, Timeout
from kvorum.client.interrupts import Undo
from kvorum.client.leases import AsyncLease
from kvorum.client.operations import Delete, Key, Put, Txn, missing
from kvorum.client.recipes.claims import Claim, Claims
from kvorum.client.recipes.driver import first_event
from kvorum.client.recipes.protocol import NextEvent
from kvorum.client.recipes.waiting_line import Place, Standing, WaitingLine
from kvorum.client.requests import Sort, key_range_of, range_request
from kvorum.client.retry import CALL_BACKOFF
from kvorum.client.values import Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

HIGHEST_PRIORITY = 65535

MIN_ATTEMPT_S = 1.0
"""The time that `take` has for its requests, however short its timeout is."""

MIN_LINE_WAIT_S = 10.0
"""A `take` with a shorter timeout joins the line only after another consumer has beaten it to an item. Otherwise a
program that polls an empty queue would write all the time."""


class _Attempt(NamedTuple):
    """The result of one attempt to take the head of a queue."""

    item: bytes | None
    revision: int = 0
    """Without an item, the next attempt is due once the queue has had a put after this revision."""
    is_beaten: bool = False
    """Whether another consumer has taken the head first."""


class AsyncQueue:
    """A FIFO queue. Each item goes to one consumer, and is deleted when it is taken."""

    _sort: Sort = "modified"

    def __init__(self, core: Core, new_lease: Callable[[int], AsyncLease], name: Text) -> None:
        self._core = core
        self.name = to_bytes(name)
        self._prefix = self.name + b"/"
        self._line = WaitingLine(core, new_lease, self._prefix)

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
        place = Place(self._line)
        wants_place = timeout is None or timeout >= MIN_LINE_WAIT_S
        try:
            while True:
                remaining_s = deadline.remaining_s
                attempt_s = self._core.timeout_s if remaining_s is None else max(remaining_s, MIN_ATTEMPT_S)
                attempt = await self._take_head(claims, Deadline(attempt_s), undo, place.key)
                if attempt.item is not None:
                    return attempt.item
                if attempt.is_beaten and (deadline.is_expired or not place.may_join):
                    continue
                await self._wait_for_turn(claims, place, attempt.revision, deadline, wants_place or attempt.is_beaten)
                wants_place = True
        finally:
            place.leave()

    async def _wait_for_turn(
        self, claims: Claims, place: Place, revision: int, deadline: Deadline, wants_place: bool
    ) -> None:
        """Returns when the next attempt is due, or raises Timeout."""
        put = rpc.WatchCreateRequest(
            key=self._prefix,
            range_end=end_of_prefix(self._prefix),
            start_revision=revision + 1,
            filters=[rpc.WatchCreateRequest.NODELETE],
        )
        claims.waiters += 1
        try:
            async with asyncio.timeout(deadline.remaining_s):
                if wants_place and place.may_join and not deadline.is_expired and await place.wait_until_first():
                    return
                await first_event(self._core, NextEvent((put,)))
        except TimeoutError:
            if place.standing is not Standing.BEHIND:
                raise TimedOut("timed out waiting for an item", Code.DEADLINE_EXCEEDED) from None
            place.leave()  # The first in line may have died beside an item, so this call gets a last attempt.
        finally:
            claims.waiters -= 1

    async def _take_now(self, timeout: Timeout, undo: Undo) -> bytes | None:
        deadline = Deadline(self._core.resolve_timeout(timeout))
        claims = Claims.of(self._core, self._prefix)
        while True:
            attempt = await self._take_head(claims, deadline, undo)
            if not attempt.is_beaten:
                return attempt.item

    async def _take_head(self, claims: Claims, deadline: Deadline, undo: Undo, place_key: bytes = b"") -> _Attempt:
        """`place_key` is deleted with the item, so that the line moves on even if the caller then blocks or dies."""
        core = self._core
        first = range_request(key_range_of(prefix=self._prefix), sort=self._sort, limit=1)
        while True:
            if not claims.abandoned:
                reply = await core.call(api.RANGE, first, timeout=deadline.remaining_s)
            if core.cleanup.is_closing:
                raise Closed("the client is closed", Code.CANCELLED)
            if claims.abandoned:
                claim = claims.adopt()
                if await _settle(claims, claim, deadline, undo):
                    return _Attempt(claim.item.value)
                continue
            if not reply.kvs:
                return _Attempt(None, reply.header.revision)
            head = reply.kvs[0]
            position = head.key.removeprefix(self._prefix).rpartition(b"/")[0], head.mod_revision
            deleting = core.cleanup.spawn(self._delete(head, deadline, place_key))
            if await _settle(claims, Claim(head, position, deleting, partial(self._put_back, head)), deadline, undo):
                return _Attempt(head.value)
            return _Attempt(None, head.mod_revision - 1, is_beaten=True)

    async def _delete(self, head: mvcc.KeyValue, deadline: Deadline, place_key: bytes) -> bool:
        """Deletes the first item, and returns whether this client has taken it.

        The call may outlast the caller's deadline, because only its response shows which client has the item.
        """
        deletes = [Delete(key) for key in (head.key, place_key) if key]
        txn = Txn([Key(head.key).mod_revision == head.mod_revision], deletes)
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
