"""Copies events from the source's watch to the replica, with a bounded buffer and several writes in flight."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Final, NoReturn

from kvorum.replication.batches import BATCH_BYTES, BATCH_EVENTS, Batch, RawWatchResponse
from kvorum.replication.claim import Claim
from kvorum.replication.etcd import Source
from kvorum.replication.interfaces import Diverged
from kvorum.replication.ordered_writes import OrderedWrites
from kvorum.replication.spool import Spool

BUFFER_BYTES: Final = 16 << 20
_RESPONSE_OVERHEAD_BYTES: Final = 1024
"""The memory of a buffered response, apart from its data."""
MAX_IN_FLIGHT: Final = 32
"""Concurrent writes; fewer if they exceed BATCH_BYTES."""
LINGER_S: Final = 0.01
"""The pause after the buffer runs empty. Each write costs the replica a WAL sync."""


class Pipeline:
    """`read` may start before the replica is claimed, so that a takeover leaves no gap for a compaction."""

    def __init__(self, source: Source | Spool, after: int) -> None:
        self._source = source
        self.received_revision = after
        """The last revision that the watch has delivered."""
        self._buffer: deque[RawWatchResponse] = deque()
        self._buffered_bytes = 0
        self._changed = asyncio.Event()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition on the received or written revisions."""
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def read(self) -> NoReturn:
        async with aclosing(self._source.watch(self.received_revision + 1)) as responses:
            while True:
                events = await anext(responses)
                if events.first > self.received_revision + 1:
                    raise Diverged(
                        f"the source's history skips from revision {self.received_revision} to {events.first}"
                    )
                self.received_revision = max(self.received_revision, events.last)
                self._buffer.append(events)
                self._buffered_bytes += events.size + _RESPONSE_OVERHEAD_BYTES
                self._changed.set()
                if self._buffered_bytes >= BUFFER_BYTES:
                    await self.wait_until(lambda: self._buffered_bytes < BUFFER_BYTES)

    async def write(self, claim: Claim) -> NoReturn:
        after = claim.revision
        async with aclosing(OrderedWrites(claim, self._changed.set)) as writes:
            while True:
                await self.wait_until(lambda: self._buffer)
                after = await self._drain(claim, writes, after)
                while writes and self._buffered_bytes < BATCH_BYTES:
                    await writes.finish_oldest()
                if self._buffered_bytes < BATCH_BYTES:
                    await asyncio.sleep(LINGER_S)

    async def _drain(self, claim: Claim, writes: OrderedWrites, after: int) -> int:
        group: list[Batch] = []
        size = count = 0
        limit = min(BATCH_BYTES, claim.max_bytes)
        while self._buffer:
            events = self._buffer.popleft()
            for batch in events.batches(after, limit):
                if group and (size + len(batch.data) > limit or count + batch.events > BATCH_EVENTS):
                    await _start_write(claim, writes, group)
                    group, size, count = [], 0, 0
                group.append(batch)
                size, count, after = size + len(batch.data), count + batch.events, batch.last
            self._buffered_bytes -= events.size + _RESPONSE_OVERHEAD_BYTES
            self._changed.set()
        if group:
            await _start_write(claim, writes, group)
        return after


async def _start_write(claim: Claim, writes: OrderedWrites, group: list[Batch]) -> None:
    data = b"".join([batch.data for batch in group])
    max_in_flight = max(2, MAX_IN_FLIGHT * BATCH_BYTES // max(BATCH_BYTES, len(data)))
    await writes.start(partial(claim.write, data, group[-1].last), len(data), max_in_flight)
