"""Executes a revert's writes in transactions that are guarded by each key's revision."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from enum import Enum
from typing import Final

from kvorum import AsyncClient, EtcdError, LeaseNotFound, PermissionDenied, errors
from kvorum.client import api
from kvorum.ctl.long_jobs import call, map_concurrently
from kvorum.ctl.subcommands.revert.plan import TxnLimits, Write, split
from kvorum.pb.rpc_pb2 import Compare, LeaseTimeToLiveRequest, RangeRequest, TxnRequest

_GRPC_TOO_LARGE: Final = "message larger than max"


class Skip(Enum):
    """Why a key is left as it is."""

    LEASE_GONE = "its lease is gone"
    CHANGED = "it changed after it was shown"
    TOO_LARGE = "its value and guard exceed the server's request size limit"
    KEY_TOO_LONG = "it is longer than a named keyspace allows"
    DENIED = "this user may not write it, or another key of its lease"


async def gone_leases(client: AsyncClient, leases: Iterable[int]) -> set[int]:
    """Returns the leases among these that have expired or were revoked."""

    async def if_gone(lease: int) -> int:
        return lease if (await call(client, api.TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=lease))).TTL < 0 else 0

    return {lease async for lease in map_concurrently(if_gone, set(leases) - {0})} - {0}


async def probe_max_ops(client: AsyncClient, key: bytes, max_ops: int) -> int:
    """The server's --max-txn-ops, up to `max_ops`. No call reports it, so this sends transactions that only compare."""
    accepted = 0
    rejected = max_ops + 1
    ops = max_ops
    while ops > accepted:
        try:
            await call(client, api.TXN, TxnRequest(compare=[Compare(key=key)] * ops))
            accepted = ops
        except EtcdError as error:
            if ops == 1 or not (error.message == errors.TOO_MANY_OPS.message or _is_too_large(error)):
                raise
            rejected = ops
        ops = (accepted + rejected) // 2
    return accepted


def _is_too_large(error: EtcdError) -> bool:
    return error.message == errors.REQUEST_TOO_LARGE.message or _GRPC_TOO_LARGE in error.message


def _guarded_txn(writes: list[Write]) -> TxnRequest:
    """Not a nested transaction per key: etcd 3.5 and earlier check no permissions in those (X26)."""
    request = TxnRequest()
    for key, value, lease, mod_revision in writes:
        request.compare.add(key=key, target=Compare.MOD, mod_revision=mod_revision)
        if value is None:
            request.success.add().request_delete_range.key = key
        else:
            put = request.success.add().request_put
            put.key = key
            put.value = value
            put.lease = lease
    return request


class Writer:
    """`on_skip` gets each write that is left out. `on_split` is awaited before a batch is divided."""

    def __init__(
        self,
        client: AsyncClient,
        limits: TxnLimits,
        on_skip: Callable[[Write, Skip], None],
        on_split: Callable[[], Awaitable[None]],
    ) -> None:
        self._client = client
        self._limits = limits
        self._on_skip = on_skip
        self._on_split = on_split
        self.reverted = 0

    async def write(self, batch: list[Write]) -> None:
        """Raises EtcdError for a failure that is not specific to a key."""
        pending = [batch]
        while pending:
            writes = pending.pop()
            parts = split(writes, self._limits)
            if len(parts) == 1:
                parts = await self._attempt(writes)
            if len(parts) > 1:
                await self._on_split()
            pending += filter(None, reversed(parts))

    async def _attempt(self, writes: list[Write]) -> list[list[Write]]:
        """Returns the batches that remain. After a lost response the request is repeated: its guards then fail."""
        try:
            reply = await call(self._client, api.TXN, _guarded_txn(writes))
        except EtcdError as error:
            return await self._after_error(writes, error)
        if reply.succeeded:
            self.reverted += len(writes)
            return []
        unchanged = await self._without_changed(writes)
        return [unchanged] if len(unchanged) < len(writes) else self._isolate(writes, Skip.CHANGED)

    async def _after_error(self, writes: list[Write], error: EtcdError) -> list[list[Write]]:
        if isinstance(error, LeaseNotFound):
            gone = await gone_leases(self._client, (write.lease for write in writes))
            for write in writes:
                if write.lease in gone:
                    self._on_skip(write, Skip.LEASE_GONE)
            remaining = [write for write in writes if write.lease not in gone]
            return [remaining] if gone else self._isolate(writes, Skip.LEASE_GONE)
        if isinstance(error, PermissionDenied) and any(write.lease for write in writes):
            return self._isolate(writes, Skip.DENIED)
        if _is_too_large(error):
            if len(writes) > 1:
                self._limits.max_bytes = sum(write.size_bytes for write in writes) // 2
            return self._isolate(writes, Skip.TOO_LARGE)
        if error.message.startswith(errors.KEY_TOO_LONG):
            return self._isolate(writes, Skip.KEY_TOO_LONG)
        if error.message == errors.TOO_MANY_OPS.message and len(writes) > 1:  # another member than the probed one
            self._limits.max_ops = len(writes) // 2
            return [writes]
        raise error

    def _isolate(self, writes: list[Write], reason: Skip) -> list[list[Write]]:
        """Bisects a batch until the write that fails is found."""
        if len(writes) > 1:
            return [writes[: len(writes) // 2], writes[len(writes) // 2 :]]
        self._on_skip(writes[0], reason)
        return []

    async def _without_changed(self, writes: list[Write]) -> list[Write]:
        """The writes whose guards still hold. A key that already has its old value counts as reverted."""
        reads = TxnRequest()
        for write in writes:
            reads.success.add(request_range=RangeRequest(key=write.key, keys_only=True))
        unchanged = []
        for write, response in zip(writes, (await call(self._client, api.TXN, reads)).responses, strict=True):
            if sum(kv.mod_revision for kv in response.response_range.kvs) == write.mod_revision:
                unchanged.append(write)
                continue
            current = (await call(self._client, api.RANGE, RangeRequest(key=write.key))).kvs
            if write.is_satisfied_by(current[0] if current else None):
                self.reverted += 1
            else:
                self._on_skip(write, Skip.CHANGED)
        return unchanged
