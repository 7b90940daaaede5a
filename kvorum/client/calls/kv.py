"""The client's methods for keys, transactions and leases."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import TYPE_CHECKING

from kvorum import errors
from kvorum.base.tenancy.limit_errors import named_read_rate
from kvorum.client import api, values
from kvorum.client.calls.lease import grant, revoke
from kvorum.client.exceptions import Busy, Conflict, LeaseNotFound
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.client.requests import LeaseId, Sort, key_range_of, lease_id, put_request, range_request
from kvorum.client.retry import CALL_BACKOFF
from kvorum.client.values import Deleted, KeyValue, LeaseInfo, Page, Text, Written
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.client.core import Core
    from kvorum.client.operations import Condition, Operation
    from kvorum.client.values import Done

SCAN_PAGE_KEYS = 1000
"""The most keys per page, as in etcd's mirror."""

FIRST_PAGE_KEYS = 500
"""The first page is smaller, since neither the size of the values nor the read rate is known yet."""

SHARED_PAGE_S = 0.05
"""At a tenant's read rate, a page takes this much of it, so that other readers get many turns within their timeout."""

MIN_ATTEMPT_S = 0.1
"""With less time left, a rejected page is not requested again: a timeout would hide the cause."""


class KeyCalls:
    """KV and lease methods. Each raises EtcdError. `timeout` is in seconds, and defaults to the client's."""

    _core: UnaryCore

    async def get(
        self, key: Text, *, revision: int = 0, serializable: bool = False, timeout: Timeout = ...
    ) -> KeyValue | None:
        """Read a key, now or at `revision`; None if it does not exist. Reads are linearizable, unless `serializable`
        allows one member's possibly stale data, which needs no quorum."""
        request = rpc.RangeRequest(key=values.to_bytes(key))
        if revision:
            request.revision = revision
        if serializable:
            request.serializable = True
        reply = await self._core.call(api.RANGE, request, timeout=timeout)
        return values.key_value_from_proto(reply.kvs[0]) if reply.kvs else None

    async def range(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 0,
        revision: int = 0,
        serializable: bool = False,
        sort: Sort | None = None,
        descending: bool = False,
        keys_only: bool = False,
        timeout: Timeout = ...,
    ) -> Page:
        """Read the keys with a prefix, or in [`start`, `end`), in one response."""
        request = range_request(
            key_range_of(None, prefix, start, end),
            limit=limit,
            revision=revision,
            serializable=serializable,
            sort=sort,
            descending=descending,
            keys_only=keys_only,
        )
        return values.page_from_proto(await self._core.call(api.RANGE, request, timeout=timeout))

    async def count(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        revision: int = 0,
        timeout: Timeout = ...,
    ) -> int:
        """How many keys there are in a range."""
        request = range_request(key_range_of(None, prefix, start, end), revision=revision, count_only=True)
        return (await self._core.call(api.RANGE, request, timeout=timeout)).count

    async def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: LeaseId | None = 0,
        previous: bool = False,
        if_revision: int | None = None,
        if_value: Text | None = None,
        timeout: Timeout = ...,
    ) -> Written:
        """Write a key, attached to `lease` unless that is 0 or None. For compare-and-swap, `if_revision` must equal
        the key's `mod_revision` (0 if absent), and `if_value` its value; otherwise it raises Conflict."""
        if if_revision is None and if_value is None:
            request = put_request(key, value, lease, previous)
            return values.written_from_proto(await self._core.call(api.PUT, request, timeout=timeout))
        from kvorum.client.operations import Put

        done = await self._compare_and_swap(key, Put(key, value, lease, previous), if_revision, if_value, timeout)
        return Written(done.revision, done[0].previous)

    async def delete(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        previous: bool = False,
        if_revision: int | None = None,
        if_value: Text | None = None,
        timeout: Timeout = ...,
    ) -> Deleted:
        """Delete a key or a range. `if_revision` and `if_value` work as in `put`, for a single key."""
        range_start, range_end = key_range_of(key, prefix, start, end)
        if if_revision is None and if_value is None:
            request = rpc.DeleteRangeRequest(key=range_start, range_end=range_end, prev_kv=previous)
            return values.deleted_from_proto(await self._core.call(api.DELETE_RANGE, request, timeout=timeout))
        if key is None:
            raise TypeError("if_revision and if_value require a single key")
        from kvorum.client.operations import Delete

        done = await self._compare_and_swap(key, Delete(key, previous=previous), if_revision, if_value, timeout)
        return Deleted(done[0].count, done.revision, done[0].previous)

    async def txn(
        self,
        when: Sequence[Condition] = (),
        then: Sequence[Operation] = (),
        other: Sequence[Operation] = (),
        *,
        timeout: Timeout = ...,
    ) -> Done:
        """Atomically execute `then` if all conditions hold, otherwise `other`."""
        from kvorum.client.operations import Txn

        txn = Txn(when, then, other)
        reply = await self._core.call(api.TXN, txn.to_request(), timeout=timeout)
        return txn.done(reply, reply.header.revision)

    async def compact(self, revision: int, *, physical: bool = False, timeout: Timeout = ...) -> None:
        """Discard the history before a revision. `physical` waits until it is deleted from the database."""
        await self._core.call(api.COMPACT, rpc.CompactionRequest(revision=revision, physical=physical), timeout=timeout)

    async def _compare_and_swap(
        self, key: Text, operation: Operation, revision: int | None, value: Text | None, timeout: Timeout
    ) -> Done:
        from kvorum.client.operations import Get, Key

        when: list[Condition] = []
        if revision is not None:
            when.append(Key(key).mod_revision == revision)
        if value is not None:
            when.append(Key(key).value == value)
        done = await self.txn(when, [operation], [Get(key)], timeout=timeout)
        if not done:
            current: KeyValue | None = done[0]
            state = f"has revision {current.mod_revision}" if current is not None else "does not exist"
            raise Conflict(f"{key!r} {state}", current)
        return done

    # Leases by ID.

    async def grant_lease(self, ttl: int, *, id: int = 0, timeout: Timeout = ...) -> int:
        """Grant a lease of `ttl` seconds and return its ID. Unlike `lease`, this does not keep it alive."""
        return (await grant(self._core, ttl, id, timeout)).ID

    async def revoke_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> None:
        """Revoke a lease, which deletes its keys. Raises LeaseNotFound."""
        await revoke(self._core, lease_id(lease), timeout)

    async def renew_lease(self, lease: LeaseId, *, timeout: Timeout = ...) -> int:
        """Renew a lease once, and return its TTL in seconds. Raises LeaseNotFound."""
        reply = await self._core.renew(lease_id(lease), timeout)
        if reply.TTL <= 0:
            raise LeaseNotFound(errors.LEASE_NOT_FOUND.message, errors.LEASE_NOT_FOUND.code)
        return reply.TTL

    async def keep_alive_once(self, lease: LeaseId, *, timeout: Timeout = ...) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease once, and return the raw response. Its TTL is 0 if the lease does not exist."""
        return await self._core.renew(lease_id(lease), timeout)

    async def lease_info(self, lease: LeaseId, *, keys: bool = False, timeout: Timeout = ...) -> LeaseInfo:
        """A lease's remaining TTL, and optionally its keys. Raises LeaseNotFound."""
        request = rpc.LeaseTimeToLiveRequest(ID=lease_id(lease), keys=keys)
        reply = await self._core.call(api.TIME_TO_LIVE, request, timeout=timeout)
        if reply.TTL < 0:
            raise LeaseNotFound(errors.LEASE_NOT_FOUND.message, errors.LEASE_NOT_FOUND.code)
        return LeaseInfo(reply.ID, reply.TTL, reply.grantedTTL, tuple(reply.keys))

    async def leases(self, *, timeout: Timeout = ...) -> tuple[int, ...]:
        """The IDs of all leases."""
        reply = await self._core.call(api.LEASE_LEASES, rpc.LeaseLeasesRequest(), timeout=timeout)
        return tuple(lease.ID for lease in reply.leases)


async def iter_pages(
    core: Core,
    key_range: tuple[bytes, bytes],
    *,
    revision: int = 0,
    keys_only: bool = False,
    timeout: Timeout = ...,
) -> AsyncIterator[Page]:
    """All pages are read at one revision, which each reports: `revision`, or else that of the first page.

    Each page waits while the server is busy. A caller that started over instead would never finish, since its own
    earlier pages use up a tenant's read rate.
    """
    range_start, range_end = key_range
    reader = _PageReader(core, timeout)
    while True:
        request = rpc.RangeRequest(key=range_start, range_end=range_end, revision=revision, keys_only=keys_only)
        page = values.page_from_proto(await reader.read(request))
        revision = revision or page.revision
        yield Page(page.items, page.count, page.more, revision)
        if not page.more:
            return
        range_start = page.items[-1].key + b"\0"


class _PageReader:
    """Sizes and retries the pages of one range. They double in size, and start small again at a tenant's read rate."""

    def __init__(self, core: Core, timeout: Timeout) -> None:
        self._core = core
        self._timeout = timeout
        self._limit = FIRST_PAGE_KEYS
        self._previous_keys = 0
        self._previous_bytes = 0
        self._backoff_s = 0.0
        """Kept between pages. Otherwise the reader that has just had a turn would be the likeliest to get the next."""

    async def read(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        """Sets the request's limit. Raises Busy if the server stays busy for the timeout."""
        reply = await self._wait_for_turn(request)
        self._limit = 2 * request.limit
        if reply.more:
            self._previous_keys, self._previous_bytes = len(reply.kvs), reply.ByteSize()
        return reply

    async def _wait_for_turn(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        timeout_s = attempt_s = self._core.resolve_timeout(self._timeout)
        deadline = Deadline(timeout_s)
        read_rate = None
        while True:
            request.limit = min(self._limit, SCAN_PAGE_KEYS)
            try:
                return await self._core.call(api.RANGE, request, timeout=attempt_s)
            except Busy as error:
                if read_rate is None and (read_rate := named_read_rate(error.message)):
                    deadline = self._adapt_to(read_rate, deadline)
                self._backoff_s = CALL_BACKOFF.after(self._backoff_s)
                if (remaining_s := deadline.remaining_s) is not None and remaining_s <= self._backoff_s + MIN_ATTEMPT_S:
                    raise
            await self._core.sleep_with_jitter(self._backoff_s)
            if timeout_s is not None:
                attempt_s = min(timeout_s, deadline.remaining_s or 0.0)

    def _adapt_to(self, read_rate: int, deadline: Deadline) -> Deadline:
        """Shrinks the page, and returns its deadline. The tenant pays for the previous page afterwards, however large
        that was, so this time is added to the client's timeout. A timeout given for this read stays as it is."""
        if not self._previous_keys:
            return deadline
        previous_s = self._previous_bytes / read_rate
        self._limit = max(1, int(self._previous_keys * SHARED_PAGE_S / previous_s))
        if self._timeout is not ... or (remaining_s := deadline.remaining_s) is None:
            return deadline
        return Deadline(remaining_s + previous_s)
