"""Software transactional memory: transactions written as functions, with the Go client's four isolation levels.

The function reads and writes through a handle. Its writes are buffered and committed in one transaction, guarded by its
reads. It is retried after a conflict, so it must have no other side effects.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from functools import wraps
from typing import Any, Concatenate, Final, Literal

from kvorum.base.backoff import Backoff
from kvorum.client import api, values
from kvorum.client.core import Core
from kvorum.client.exceptions import Compacted
from kvorum.client.operations import Condition, Delete, Key, Put
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.pb import rpc_pb2 as rpc

Level = Literal["snapshot", "serializable", "repeatable", "committed"]
"""The isolation level. With `snapshot`, all reads are at one revision, and no key that was read or written has changed
since. `serializable` allows changes to keys that are only written. With `repeatable`, the keys read are unchanged at
the commit, but an attempt may see several revisions. `committed` overwrites concurrent changes."""

BACKOFF: Final = Backoff(0.001, 0.1)


class AsyncAttempt:
    """The handle through which one attempt of an `atomic` function reads and writes."""

    def __init__(self, core: Core, level: Level, known: dict[bytes, KeyValue | None], revision: int) -> None:
        self._core = core
        self._level = level
        self._prefetched = known
        """The stored keys that the last attempt read, at `revision`."""
        self._read_set: dict[bytes, KeyValue | None] = {}
        self._writes: dict[bytes, Put | Delete] = {}
        self._revision = revision

    async def get(self, key: Text) -> bytes | None:
        """The value of a key, including this attempt's writes; None if it does not exist."""
        name = to_bytes(key)
        written = self._writes.get(name)
        if written is not None:
            return to_bytes(written.value) if isinstance(written, Put) else None
        item = await self.item(name)
        return item.value if item is not None else None

    async def text(self, key: Text) -> str | None:
        """The value as text (UTF-8)."""
        value = await self.get(key)
        return value.decode() if value is not None else None

    async def item(self, key: Text) -> KeyValue | None:
        """The stored key, without this attempt's writes."""
        name = to_bytes(key)
        if name not in self._read_set:
            if name in self._prefetched:
                self._read_set[name] = self._prefetched[name]
            else:
                self._read_set[name] = await self._fetch(name)
        return self._read_set[name]

    def put(self, key: Text, value: Text, *, lease: int = 0) -> None:
        """Write a key at the commit."""
        self._writes[to_bytes(key)] = Put(key, value, lease)

    def delete(self, key: Text) -> None:
        """Delete a key at the commit."""
        self._writes[to_bytes(key)] = Delete(key)

    async def _fetch(self, key: bytes) -> KeyValue | None:
        strict = self._level in ("snapshot", "serializable")
        request = rpc.RangeRequest(key=key, revision=self._revision if strict else 0, serializable=not strict)
        reply = await self._core.call(api.RANGE, request)
        if strict and not self._revision:
            self._revision = reply.header.revision
        return values.key_value_from_proto(reply.kvs[0]) if reply.kvs else None

    def _conditions(self) -> list[Condition]:
        if self._level == "committed":
            return []
        conditions = [
            Key(key).mod_revision == (item.mod_revision if item is not None else 0)
            for key, item in self._read_set.items()
        ]
        if self._level == "snapshot" and self._revision:
            conditions += [
                Key(key).mod_revision < self._revision + 1 for key in self._writes if key not in self._read_set
            ]
        return conditions

    async def commit(self) -> tuple[dict[bytes, KeyValue | None], int] | None:
        """Commit the writes. After a conflict, return the current state of the keys that were read, and its
        revision."""
        conditions = self._conditions()
        if not self._writes and (not conditions or self._level in ("snapshot", "serializable")):
            return None  # all it read was of one revision
        rereads = [rpc.RequestOp(request_range=rpc.RangeRequest(key=key)) for key in self._read_set]
        request = rpc.TxnRequest(
            compare=[condition.to_message() for condition in conditions],
            success=[operation.to_message() for operation in self._writes.values()],
            failure=rereads,
        )
        reply = await self._core.call(api.TXN, request)
        if reply.succeeded:
            return None
        current: dict[bytes, KeyValue | None] = {}
        for key, part in zip(self._read_set, reply.responses, strict=True):
            kvs = part.response_range.kvs
            current[key] = values.key_value_from_proto(kvs[0]) if kvs else None
        return current, reply.header.revision


class Attempts:
    """The attempts of one transaction. Each starts with the keys that the previous one read."""

    def __init__(self, core: Core, level: Level) -> None:
        self._core = core
        self._level = level
        self._prefetched: dict[bytes, KeyValue | None] = {}
        self._revision = 0
        self._backoff_s = 0.0

    def next(self) -> AsyncAttempt:
        return AsyncAttempt(self._core, self._level, self._prefetched, self._revision)

    async def commit(self, handle: AsyncAttempt) -> bool:
        """Returns False after a conflict: the function must run again."""
        conflict = await handle.commit()
        if conflict is None:
            return True
        self._prefetched, self._revision = conflict
        if self._backoff_s:
            await asyncio.sleep(self._backoff_s * random.random())
        self._backoff_s = BACKOFF.after(self._backoff_s)
        return False

    def reset(self) -> None:
        """The read revision was compacted, so the next attempt reads all keys again."""
        self._prefetched, self._revision = {}, 0


def atomic[**P, T](
    core: Core, function: Callable[Concatenate[AsyncAttempt, P], Awaitable[T]], level: Level
) -> Callable[P, Coroutine[Any, Any, T]]:

    @wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> T:
        attempts = Attempts(core, level)
        while True:
            handle = attempts.next()
            try:
                result = await function(handle, *args, **kwargs)
                if await attempts.commit(handle):
                    return result
            except Compacted:
                attempts.reset()

    return run
