"""Keeps several writes to a replica in flight, although the replica accepts them only in order.

A *replica* is a copy of a keyspace to which this process writes a source's events, or the rows of a snapshot. It
rejects a write that does not continue exactly where the last one ended. Waiting for each response would limit the rate
to one write per round trip, so writes are sent back to back, and each gets its predecessor to wait for in case it must
be retried. This module only schedules the writes: it drops none, and raises their errors in order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from kvorum.tools.replication.claim import Claim
from kvorum.tools.tasks import cancel_and_wait

Write = Callable[[Awaitable[None] | None], Coroutine[Any, Any, None]]
"""A function that performs one write. Like `Claim.write`, it takes the previous write, if that is in flight."""


class OrderedWrites:
    """The writes in flight, oldest first. `on_finished` is called after each has succeeded.

    Invariants:
    - Writes start in the order of the calls to `start`, and are awaited in that order.
    - After a failed try of any write, the next write starts only when all earlier ones have finished.
    - No write starts while one that is sent in chunks is in flight.
    """

    def __init__(self, claim: Claim, on_finished: Callable[[], None] = lambda: None) -> None:
        self._claim = claim
        self._on_finished = on_finished
        self._failed_writes = claim.failed_writes
        self._tasks: deque[asyncio.Task[None]] = deque()

    def __len__(self) -> int:
        return len(self._tasks)

    async def start(self, write: Write, size_bytes: int, max_in_flight: int) -> None:
        """Waits for a free slot and starts the write. Raises the error of an earlier one."""
        claim = self._claim
        # A write that is sent while an earlier one awaits its retry would be rejected too.
        while len(self._tasks) >= (max_in_flight if claim.failed_writes == self._failed_writes else 1):
            await self.finish_oldest()
        self._failed_writes = claim.failed_writes
        self._tasks.append(asyncio.create_task(write(self._tasks[-1] if self._tasks else None)))
        if size_bytes > claim.max_bytes:  # This write is sent in chunks, which later writes would overtake.
            await self.finish_all()

    async def finish_oldest(self) -> None:
        await self._tasks.popleft()
        self._on_finished()

    async def finish_all(self) -> None:
        while self._tasks:
            await self.finish_oldest()

    async def aclose(self) -> None:
        await cancel_and_wait(self._tasks)
