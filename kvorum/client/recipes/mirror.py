"""Everything under a prefix, then all that changes there: what a copy elsewhere is made from."""

from __future__ import annotations

from collections.abc import AsyncIterator

from kvorum.client.calls.kv import pages
from kvorum.client.core import Core
from kvorum.client.requests import span
from kvorum.client.values import Change, Page, Text
from kvorum.client.watch import AsyncWatch
from kvorum.pb import rpc_pb2 as rpc


class AsyncMirror:
    """A source to be copied. `revision` is how far the copy is: with it another mirror goes on where this one was."""

    def __init__(self, core: Core, prefix: Text, revision: int) -> None:
        self._core = core
        self._prefix = prefix
        self.revision = revision

    async def base(self) -> AsyncIterator[Page]:
        """All keys, in pages, as they are at one revision."""
        async for page in pages(self._core, span(prefix=self._prefix), revision=self.revision):
            self.revision = page.revision
            yield page

    async def changes(self) -> AsyncIterator[Change]:
        """What has changed after `revision`, without end. Raises Compacted when that is no longer known: then make the
        copy anew, without what it has and the base does not."""
        first, last = span(prefix=self._prefix)
        request = rpc.WatchCreateRequest(key=first, range_end=last, start_revision=self.revision + 1)
        async with AsyncWatch(self._core, request, seen=self.revision) as watch:
            async for change in watch:
                yield change
                self.revision = change.revision
