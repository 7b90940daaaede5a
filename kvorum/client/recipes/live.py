"""A local cache of a key prefix, kept current by list and watch."""

from __future__ import annotations

import asyncio
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from contextlib import suppress
from types import TracebackType
from typing import Self

from kvorum.client import values
from kvorum.client.calls.kv import iter_pages
from kvorum.client.core import Core
from kvorum.client.exceptions import Closed, Compacted, EtcdError, FutureRevision, Timeout, Unavailable
from kvorum.client.requests import key_range_of
from kvorum.client.retry import CALL_BACKOFF
from kvorum.client.settings import log
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc


class AsyncLive(Mapping[Text, KeyValue]):
    """A read-only mapping of a prefix, which a watch keeps current within `async with`: `cfg["cfg/mode"].text`.

    It survives lost connections. After a compaction or a rollback of the cluster it reads all keys again.
    """

    def __init__(self, core: Core, prefix: Text) -> None:
        self._core = core
        self._range = key_range_of(prefix=prefix)
        self._items: dict[bytes, KeyValue] = {}
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Condition()
        self._error: EtcdError | None = None
        self._reloads = 0
        self._reloads_reported = 0
        """A reload after a rollback is a change that does not raise the revision."""
        self.revision = 0
        """The mapping is at least as new as this revision."""

    # As a mapping. Keys go in as text or bytes, and come out as bytes.

    def __getitem__(self, key: Text) -> KeyValue:
        return self._items[to_bytes(key)]

    def __iter__(self) -> Iterator[bytes]:
        return iter(list(self._items))

    def __len__(self) -> int:
        return len(self._items)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and to_bytes(key) in self._items

    def items(self) -> ItemsView[bytes, KeyValue]:
        """A copy, so that a key may be deleted during the iteration."""
        return self._items.copy().items()

    def values(self) -> ValuesView[KeyValue]:
        """A copy, like `items`."""
        return self._items.copy().values()

    async def open(self) -> Self:
        """Read all keys and start the watch."""
        if self._task is None:
            self._error = None
            watch = await self._load()
            self._task = asyncio.get_running_loop().create_task(self._apply_events(watch))
        return self

    async def changed(self, after: int | None = None) -> int:
        """Wait for the next change, or one after revision `after`, and return its revision. Raises EtcdError if the
        watch has failed, and Closed after `close`."""
        seen = self.revision if after is None else after
        reloads = self._reloads_reported if seen > self.revision else self._reloads

        def has_changed() -> bool:
            return self.revision > seen or self._reloads > reloads

        async with self._changed:
            await self._changed.wait_for(lambda: has_changed() or self._error is not None)
        if not has_changed() and self._error is not None:
            raise self._error
        self._reloads_reported = self._reloads
        return self.revision

    async def close(self) -> None:
        """Stop the watch. The mapping keeps its contents, and waiters get Closed."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
        self._error = self._error or Closed("the live prefix is closed", Code.CANCELLED)
        await self._notify_waiters(self.revision)

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self.close()

    async def _load(self) -> AsyncWatchReplies:
        """List all keys at one revision, and return the watch that follows it."""
        items: dict[bytes, KeyValue] = {}
        async for page in iter_pages(self._core, self._range):
            items.update((item.key, item) for item in page.items)
        revision = page.revision
        self._items = items
        if revision <= self.revision:
            self._reloads += 1
        await self._notify_waiters(revision)
        request = rpc.WatchCreateRequest(key=self._range[0], range_end=self._range[1], start_revision=revision + 1)
        return AsyncWatchReplies(self._core, request, seen=revision)

    async def _apply_events(self, watch: AsyncWatchReplies) -> None:
        try:
            while True:
                try:
                    reply = await watch.next()
                except Compacted as error:
                    log().info("reloading a live prefix: %s", error)
                    watch = await self._reload_with_retries()
                    continue
                for event in reply.events:
                    if event.type == mvcc.Event.DELETE:
                        self._items.pop(event.kv.key, None)
                    else:
                        self._items[event.kv.key] = values.key_value_from_proto(event.kv)
                await self._notify_waiters(reply.events[-1].kv.mod_revision)
        except EtcdError as error:
            if not isinstance(error, Closed):
                log().warning("a live prefix is no longer updated: %s", error)
            self._error = error
            await self._notify_waiters(self.revision)
        finally:
            watch.close()

    async def _reload_with_retries(self) -> AsyncWatchReplies:
        while True:
            try:
                return await self._load()
            except (Unavailable, Timeout, Compacted, FutureRevision):
                await asyncio.sleep(CALL_BACKOFF.max_s)

    async def _notify_waiters(self, revision: int) -> None:
        async with self._changed:
            self.revision = revision
            self._changed.notify_all()
