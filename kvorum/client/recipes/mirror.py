"""The source of a mirror: lists a prefix at one revision, then yields its changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator

from kvorum.client.calls.kv import iter_pages
from kvorum.client.core import Core
from kvorum.client.recipes.feed import Feed
from kvorum.client.requests import key_range_of
from kvorum.client.values import Change, Page, Text
from kvorum.client.watch import AsyncWatch
from kvorum.pb import rpc_pb2 as rpc


class AsyncMirror:
    """A source for copying a prefix. `revision` is the copy's progress, from which another mirror can resume."""

    def __init__(self, core: Core, prefix: Text, revision: int) -> None:
        self._core = core
        self._prefix = prefix
        self.revision = revision

    def base(self) -> AsyncIterator[Page]:
        """Yield all keys at one revision, in pages."""
        start, end = key_range_of(prefix=self._prefix)

        async def remaining_pages() -> AsyncGenerator[Page]:
            nonlocal start
            async for page in iter_pages(self._core, (start, end), revision=self.revision):
                self.revision = page.revision
                if page.items:
                    start = page.items[-1].key + b"\0"
                yield page

        return Feed(remaining_pages)

    def changes(self) -> AsyncIterator[Change]:
        """Yield the changes after `revision`, forever. After Compacted, copy `base` again and delete the keys that it
        lacks."""
        return Feed(self._changes)

    async def _changes(self) -> AsyncGenerator[Change]:
        range_start, range_end = key_range_of(prefix=self._prefix)
        request = rpc.WatchCreateRequest(key=range_start, range_end=range_end, start_revision=self.revision + 1)
        async with AsyncWatch(self._core, request, seen=self.revision) as watch:
            async for change in watch:
                yield change
                self.revision = change.revision
