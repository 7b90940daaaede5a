"""Keeps the queue items that were deleted for a `take` whose caller was cancelled.

The client's next `take` gets such an item. If none comes, the item goes back to the queue.
"""

from __future__ import annotations

import asyncio
from bisect import insort
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final
from weakref import WeakValueDictionary

from kvorum.client.cleanup import Cleanup, result_of
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.settings import log
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc

KEEP_S: Final = 5.0
"""How long an item waits for the next `take`. Putting it back sooner would cost more items their position."""

Position = tuple[bytes, int]
"""Sorts items in the order of their queue: by priority, if they have one, and then by revision."""


class Claim:
    """One attempt to delete the head of a queue."""

    def __init__(
        self, item: mvcc.KeyValue, position: Position, won: asyncio.Task[bool], put_back: Callable[[], Awaitable[None]]
    ) -> None:
        self.item = item
        self.position = position
        self.won = won
        """Whether the item belongs to this client."""
        self.put_back = put_back


class Claims:
    """One client's abandoned claims on one queue."""

    def __init__(self, cleanup: Cleanup) -> None:
        self._cleanup = cleanup
        self.abandoned: list[Claim] = []
        self.waiters = 0
        """The calls of `take` that wait for a new key."""
        self._wake: dict[Claim, asyncio.Event] = {}

    @staticmethod
    def of(core: Core, prefix: bytes) -> Claims:
        """All objects for one queue share the result, whichever namespace they come from."""
        full_prefix = core.rewrite_watch_request(rpc.WatchCreateRequest(key=prefix)).key
        return _CLAIMS.setdefault((id(core.cleanup), full_prefix), Claims(core.cleanup))

    def abandon(self, claim: Claim) -> None:
        insort(self.abandoned, claim, key=lambda other: other.position)
        wake = self._wake[claim] = asyncio.Event()
        self._cleanup.on_close.add(self._wake_all)  # this also keeps the object alive
        if self.waiters or self._cleanup.is_closing:
            wake.set()
        self._cleanup.spawn(self._expire(claim, wake))

    def adopt(self) -> Claim:
        claim = self.abandoned[0]
        self._remove(claim)
        return claim

    def _remove(self, claim: Claim) -> None:
        self.abandoned.remove(claim)
        self._wake.pop(claim).set()
        if not self.abandoned:
            self._cleanup.on_close.discard(self._wake_all)

    def _wake_all(self) -> None:
        for claim in self.abandoned:
            self._wake[claim].set()

    async def _expire(self, claim: Claim, wake: asyncio.Event) -> None:
        # A loop that stops cancels its tasks and then waits for them, so an unclosed client returns its items too.
        with suppress(TimeoutError, asyncio.CancelledError):
            async with asyncio.timeout(KEEP_S):
                await wake.wait()
        if self._wake.get(claim) is not wake:
            return
        claim.won = self._cleanup.spawn(_give_up(claim, claim.won))
        # After a failure the claim stays, and the next `take` gets the item or the error.
        if not await result_of(claim.won) and self._wake.get(claim) is wake:
            self._remove(claim)


async def _give_up(claim: Claim, won: asyncio.Task[bool]) -> bool:
    """Returns whether the item still belongs to this client."""
    is_won = False
    try:
        if is_won := await result_of(won):
            await claim.put_back()
    except (EtcdError, asyncio.CancelledError) as error:
        is_certain = isinstance(error, EtcdError) and not error.maybe_applied
        if is_won or not is_certain:
            log().warning("the item %r of a cancelled take may be missing from its queue: %r", claim.item.key, error)
        if not is_certain:
            raise
        return is_won
    return False


_CLAIMS: Final[WeakValueDictionary[tuple[int, bytes], Claims]] = WeakValueDictionary()
