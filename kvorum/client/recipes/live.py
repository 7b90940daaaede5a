"""A local cache of a key prefix, kept current by list and watch."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self

from kvorum.base.backoff import Backoff
from kvorum.client import forks, values
from kvorum.client.calls.kv import iter_pages
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Closed, Compacted, EtcdError, FutureRevision, Refused, Timeout, Unavailable
from kvorum.client.interrupts import Undo
from kvorum.client.recipes.contents import Changes, Contents, LiveSnapshot
from kvorum.client.recipes.driver import RetryingReads, open_within
from kvorum.client.recipes.freshness import Freshness
from kvorum.client.requests import key_range_of
from kvorum.client.settings import log
from kvorum.client.values import KeyValue, Text, to_bytes
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from kvorum.client.recipes.live_cache import LiveCache

RELOAD_BACKOFF: Final = Backoff(0.05, 5.0)
"""The pause between lists while no watch works, as at a tenant's limit of watches."""

_Listed = tuple[dict[bytes, KeyValue], int, float]
"""All keys at one revision, that revision, and a time at which they were current."""


class AsyncLive(Mapping[Text, KeyValue]):
    """A read-only mapping of a prefix, which a watch keeps current within `async with`: `cfg["cfg/mode"].text`.

    It survives lost connections. After a compaction or a rollback of the cluster it reads all keys again. If its
    updates fail permanently, as after a revoked permission, reading it raises that error. Each read shows one revision,
    and `snapshot` keeps one for several reads.
    """

    def __init__(self, core: Core, prefix: Text, cache: str | os.PathLike[str] | None, wait_s: float | None) -> None:
        self._core = core
        self._cache_path = cache
        self._cache: LiveCache | None = None
        self._wait_s = wait_s
        self._range = key_range_of(prefix=prefix)
        self._contents = Contents({}, 0)
        self._task: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        """Set and replaced at each change."""
        self._error: EtcdError | None = Refused(
            "the live prefix is not open: use `with db.live(prefix) as mapping:` (or `async with`), or call open()",
            Code.FAILED_PRECONDITION,
        )
        self._is_open = False
        self._must_resume = False
        """Whether it was inherited from a parent process, and has not tried to catch up yet."""
        self._blocks: list[Undo] = []
        """The `with` blocks that use it. The last one closes it."""
        self._freshness = Freshness()
        self._backoff_s = 0.0
        self._reloads = 0
        self._reloads_reported = 0
        """A reload after a rollback is a change that does not raise the revision."""
        self.revision = 0
        """The mapping is at least as new as this revision."""
        self.from_cache = False
        """Whether the contents are those of the cache, because the cluster has not responded yet."""
        forks.register(self)

    @property
    def age(self) -> float:
        """The seconds since the mapping was last known to be current. It stays below about 5, even without changes,
        and grows while the client, its proxy or its member is cut off."""
        return self._freshness.age()

    # As a mapping. Keys go in as text or bytes, and come out as bytes.

    def __getitem__(self, key: Text) -> KeyValue:
        encoded = to_bytes(key)
        if (item := self._readable().get(encoded)) is None:
            raise KeyError(encoded)
        return item

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        return len(self._readable())

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str | bytes) and self._readable().get(to_bytes(key)) is not None

    def snapshot(self) -> LiveSnapshot:
        """A copy of the contents at one revision, which it has as `revision`."""
        return self._readable().snapshot()

    def keys(self) -> KeysView[bytes]:
        """A copy, like `items`."""
        return self.snapshot().keys()

    def items(self) -> ItemsView[bytes, KeyValue]:
        """A copy, so that a key may be deleted during the iteration."""
        return self.snapshot().items()

    def values(self) -> ValuesView[KeyValue]:
        """A copy, like `items`."""
        return self.snapshot().values()

    async def open(self) -> Self:
        """Read all keys and start the watch. In a forked child, resume it."""
        await self._open(Undo())
        return self

    async def changed(self, after: int | None = None, *, timeout: float | None = None) -> int:
        """Wait for the next change, or one after revision `after`, and return its revision. Raises Timeout after
        `timeout` seconds, EtcdError if the watch has failed, and Closed after `close`."""
        seen = self.revision if after is None else after
        reloads = self._reloads_reported if seen > self.revision else self._reloads
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._resume()
                while self.revision <= seen and self._reloads <= reloads and self._error is None:
                    await self._changed.wait()
        if self.revision <= seen and self._reloads <= reloads:
            error = self._error or Timeout(f"the live prefix did not change within {timeout} s", Code.DEADLINE_EXCEEDED)
            raise error.with_traceback(None)
        self._reloads_reported = self._reloads
        return self.revision

    async def close(self) -> None:
        """Stop the watch. The mapping keeps its contents, and waiters get Closed."""
        self._close()

    async def __aenter__(self) -> Self:
        await self._enter(Undo())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        await self._exit(None)

    def _readable(self) -> Contents:
        forks.check()
        if self._must_resume:
            raise Refused("the live prefix was opened before a fork: await its open() again", Code.FAILED_PRECONDITION)
        if self._error is not None and not isinstance(self._error, Closed):
            raise self._error.with_traceback(None)
        return self._contents

    async def _enter(self, block: Undo) -> None:
        await self._open(Undo())
        self._blocks.append(block)
        block.add(partial(self._end_block, block))

    async def _exit(self, block: Undo | None) -> None:
        if self._blocks:
            self._end_block(block or self._blocks[-1])
        else:
            self._close()

    def _end_block(self, block: Undo) -> None:
        if block in self._blocks:
            self._blocks.remove(block)
            if not self._blocks:
                self._close()

    async def _open(self, undo: Undo) -> None:
        await self._resume()
        if self._task is not None:
            return
        cache = self._open_cache()
        listed, is_cached = await open_within(self._core, self._wait_s, partial(self._list_or_load, cache))
        if cache is not None and not is_cached:
            items, revision, sent_at = listed
            await cache.save(LiveSnapshot(items, revision), time.monotonic() - sent_at)
        if self._task is None:  # another caller may have been faster
            revision = self._replace(*listed)
            self._cache = cache
            self.from_cache = is_cached
            self._start(None if is_cached else revision)  # a restored cluster may have reused the cache's revisions
            undo.add(self._close)

    def _open_cache(self) -> LiveCache | None:
        """Raises OSError."""
        if self._cache_path is None:
            return None
        from kvorum.client.recipes.live_cache import LiveCache, origin_of

        return LiveCache(Path(self._cache_path).absolute(), origin_of(self._core, self._range))

    async def _list_or_load(self, cache: LiveCache | None) -> tuple[_Listed, bool]:
        """Returns the keys, and whether they are the cache's. A denial is raised even if there is a cache."""
        try:
            return await self._list(self._core), False
        except (Unavailable, Timeout, Busy) as error:
            if cache is None or (cached := cache.load()) is None:
                raise
            log().warning("starting from a cache that is %.0f s old: %s", cached.age_s, error)
            return (dict(cached.snapshot.items()), cached.snapshot.revision, time.monotonic() - cached.age_s), True

    async def _resume(self) -> None:
        """Catches up in a forked child. If that takes too long, the mapping is as stale as in any other outage."""
        forks.check()
        if self._must_resume:
            if self._task is None:
                self._start(None)
            try:
                async with asyncio.timeout(self._core.timeout_s):
                    await self._changed.wait()
            except TimeoutError:
                log().warning("a live prefix has not caught up after a fork, and keeps trying")
                self._must_resume = False

    def _start(self, revision: int | None) -> None:
        self._error, self._is_open = None, True
        self._task = asyncio.create_task(self._follow_and_cache(revision))
        self._task.add_done_callback(self._on_task_done)
        self._core.cleanup.on_close.add(self._close)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if task is self._task:
            self._stop(
                Unavailable("the live prefix is no longer updated: its event loop has stopped", Code.UNAVAILABLE)
            )

    def _close(self) -> None:
        forks.check()
        self._is_open = False
        self._stop(Closed("the live prefix is closed", Code.CANCELLED))

    def _stop(self, error: EtcdError) -> None:
        self._core.cleanup.on_close.discard(self._close)
        task, self._task, self._error = self._task, None, error
        if task is not None:
            task.cancel()
            if self._cache is not None:
                self._cache.close(self._contents.snapshot(), self._freshness.unobserved_age())
        self._cache = None
        self._notify_waiters(self.revision)

    def _after_fork(self) -> object:
        inherited = self._task, self._changed
        self._cache = None  # the parent writes it
        self._task, self._changed, self._must_resume = None, asyncio.Event(), self._is_open
        return inherited

    async def _list(self, core: Core) -> _Listed:
        sent_at = time.monotonic()
        items: dict[bytes, KeyValue] = {}
        async for page in iter_pages(core, self._range):
            items.update((item.key, item) for item in page.items)
        return items, page.revision, sent_at

    def _replace(self, items: dict[bytes, KeyValue], revision: int, sent_at: float, *, is_poll: bool = False) -> int:
        """`is_poll`: no history was lost, so equal contents are not reported as a change."""
        is_same = (
            is_poll
            and not self.from_cache
            and revision >= self.revision
            and items.items() == self._contents.snapshot().items()
        )
        self._contents = Contents(items, self.revision if is_same else revision)
        self.from_cache = False
        self._freshness.on_listed(revision, sent_at)
        if revision <= self.revision and not is_same:
            self._reloads += 1
        self._notify_waiters(self.revision if is_same else revision)
        return revision

    async def _follow_and_cache(self, revision: int | None) -> None:
        if self._cache is None:
            await self._follow(revision)
            return
        keeping = self._cache.keep_current(lambda: self._contents.snapshot(), self._freshness.unobserved_age)
        caching = asyncio.create_task(keeping)
        try:
            await self._follow(revision)
        finally:
            caching.cancel()

    async def _follow(self, revision: int | None) -> None:
        """Watches after `revision`. Lists first if that is None, and again whenever the watch cannot continue."""
        is_poll = True
        while True:
            try:
                if revision is None:
                    revision = self._replace(*await self._list(RetryingReads(self._core)), is_poll=is_poll)
                await self._apply_events(revision)
            except (Compacted, FutureRevision, Busy, Unavailable, Timeout) as error:
                log().info("reloading a live prefix: %s", error)
                revision, is_poll = None, not isinstance(error, Compacted | FutureRevision)
            except EtcdError as error:
                if not isinstance(error, Closed):
                    log().warning("a live prefix is no longer updated: %s", error)
                self._stop(error)
                return
            self._backoff_s = RELOAD_BACKOFF.after(self._backoff_s)
            await self._core.sleep_with_jitter(self._backoff_s)

    async def _apply_events(self, revision: int) -> None:
        request = rpc.WatchCreateRequest(key=self._range[0], range_end=self._range[1], start_revision=revision + 1)
        watch = AsyncWatchReplies(self._core, request, progress=True, seen=revision, can_poll=True)
        checking = asyncio.create_task(self._freshness.check_forever(self._core, self._range[0], watch))
        try:
            while True:
                reply = await watch.next()
                self._backoff_s = 0.0
                if reply.events:
                    revision = reply.events[-1].kv.mod_revision
                    self._contents.update(_changes_in(reply), revision)
                    self._notify_waiters(revision)
                self._freshness.on_response(self.revision if reply.events else reply.header.revision)
        finally:
            checking.cancel()
            watch.close()

    def _notify_waiters(self, revision: int) -> None:
        if self._cache is not None:
            self._cache.is_outdated = True
        self.revision, self._must_resume = revision, False
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


def _changes_in(reply: rpc.WatchResponse) -> Changes:
    return {
        event.kv.key: None if event.type == mvcc.Event.DELETE else values.key_value_from_proto(event.kv)
        for event in reply.events
    }
