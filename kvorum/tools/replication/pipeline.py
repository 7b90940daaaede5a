"""Copies events from a watch on the source to the replica, with a bounded buffer and several writes in flight.

A *replica* is a copy of a keyspace that applies the source's events at the same revisions. A *pipeline* has two loops:
`read` fills a buffer from the watch, and `write` sends the buffered revisions to the replica in batches. Reading pauses
while the buffer is full. A pipeline has a *backlog* while it buffers at least one full batch.

A pipeline skips only revisions that the replica already has. It fails with Diverged if the source's history has a gap.
In a process that follows many keyspaces, it fails with TransientError if all backlogs together take too much memory;
the caller then opens a new watch later.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple, NoReturn

from kvorum.tools.replication.claim import Claim
from kvorum.tools.replication.ordered_writes import OrderedWrites
from kvorum.tools.replication.spool import WatchSpool
from kvorum.tools.source.batches import BATCH_BYTES, BATCH_EVENTS, KEYSPACE_BATCH_EVENTS, Batch, RawWatchResponse
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import Diverged, TransientError

_RESPONSE_OVERHEAD_BYTES: Final = 1024
"""The memory of a buffered response, apart from its data."""

BACKLOG_BYTES: Final = 128 << 20
"""The limit on the memory of all backlogs in a process that follows many keyspaces."""
SHARED_WINDOW_BYTES: Final = 512 << 10
"""The HTTP/2 stream window of each watch in such a process."""
_TRANSPORT_BYTES: Final = 2 << 20
"""The memory that a pipeline with a backlog holds besides its buffer: that window, an unread response and its
writes."""


class _Pace(NamedTuple):
    """The limits of a pipeline. They are lower if it shares its process with the pipelines of other keyspaces."""

    buffer_bytes: int
    max_in_flight: int
    """The limit on concurrent writes. It is reduced for writes that exceed BATCH_BYTES."""
    linger_s: float
    """The pause that lets events accumulate after the buffer has run low. Each write costs the replica a WAL sync."""


_EXCLUSIVE: Final = _Pace(16 << 20, 32, 0.01)
_SHARED: Final = _Pace(512 << 10, 4, 0.2)


class SharedBacklog:
    """Bounds the memory of the pipelines that share a process. Each may buffer up to one batch without being
    counted."""

    def __init__(self) -> None:
        self.pipelines: set[Pipeline] = set()

    @property
    def size_bytes(self) -> int:
        self.pipelines = {pipeline for pipeline in self.pipelines if pipeline.buffered_bytes >= BATCH_BYTES}
        return sum(pipeline.buffered_bytes + _TRANSPORT_BYTES for pipeline in self.pipelines)

    def admit(self, pipeline: Pipeline) -> None:
        """Counts a pipeline that has a backlog, or raises TransientError if it is new and the limit is reached.

        The error closes that pipeline's watch. No event is lost, because the source's history still has them.
        """
        if pipeline not in self.pipelines and self.size_bytes >= BACKLOG_BYTES:
            raise TransientError("too many keyspaces have a backlog: the target does not keep up")
        self.pipelines.add(pipeline)


class Pipeline:
    """Copies the revisions above `after` over one watch. It cannot be used again after either loop has failed.

    `read` may start before this process has the right to write to the replica. The watch is then already established
    when the previous writer stops, which leaves no gap for a compaction.

    Invariants:
    - The watch has delivered every revision from `after` + 1 to `received_revision`, which never falls.
    - Writes contain whole revisions, in order, and no revision is in two writes.
    """

    def __init__(self, source: Source | WatchSpool, after: int, backlog: SharedBacklog | None = None) -> None:
        self._source = source
        self._backlog = backlog
        self._pace = _EXCLUSIVE if backlog is None else _SHARED
        self.received_revision = after
        """The last revision that the watch has delivered."""
        self._buffer: deque[RawWatchResponse] = deque()
        self.buffered_bytes = 0
        self._changed = asyncio.Event()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Waits for a condition on the received or written revisions."""
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    async def read(self) -> NoReturn:
        try:
            await self._read()
        finally:
            if self._backlog is not None:
                self._backlog.pipelines.discard(self)

    async def _read(self) -> NoReturn:
        async with aclosing(self._source.watch(self.received_revision + 1)) as responses:
            while True:
                events = await anext(responses)
                if events.first > self.received_revision + 1:
                    raise Diverged(
                        f"the source's history skips from revision {self.received_revision} to {events.first}"
                    )
                self.received_revision = max(self.received_revision, events.last)
                self._buffer.append(events)
                self.buffered_bytes += events.size + _RESPONSE_OVERHEAD_BYTES
                self._changed.set()
                del events  # An idle keyspace would otherwise retain its last response.
                if self._backlog is not None and self.buffered_bytes >= BATCH_BYTES:
                    self._backlog.admit(self)
                if self.buffered_bytes >= self._pace.buffer_bytes:
                    await self.wait_until(lambda: self.buffered_bytes < self._pace.buffer_bytes)

    async def write(self, claim: Claim) -> NoReturn:
        after = claim.revision
        async with aclosing(OrderedWrites(claim, self._changed.set)) as writes:
            while True:
                await self.wait_until(lambda: self._buffer)
                after = await self._drain(claim, writes, after)
                while writes and self.buffered_bytes < BATCH_BYTES:
                    await writes.finish_oldest()
                if self.buffered_bytes < BATCH_BYTES:
                    await asyncio.sleep(self._pace.linger_s)

    async def _drain(self, claim: Claim, writes: OrderedWrites, after: int) -> int:
        """Starts writes for all buffered revisions above `after`, and returns the last revision that it has sent."""
        group: list[Batch] = []
        size = count = 0
        limit = min(BATCH_BYTES, claim.max_bytes)
        max_events = KEYSPACE_BATCH_EVENTS if claim.entry.name else BATCH_EVENTS
        while self._buffer:
            events = self._buffer.popleft()
            for batch in events.batches(after, limit, max_events):
                if group and (size + len(batch.data) > limit or count + batch.events > max_events):
                    await self._start_write(claim, writes, group)
                    group, size, count = [], 0, 0
                group.append(batch)
                size, count, after = size + len(batch.data), count + batch.events, batch.last
            self.buffered_bytes -= events.size + _RESPONSE_OVERHEAD_BYTES
            self._changed.set()
        if group:
            await self._start_write(claim, writes, group)
        return after

    async def _start_write(self, claim: Claim, writes: OrderedWrites, group: list[Batch]) -> None:
        data = b"".join([batch.data for batch in group])
        max_in_flight = max(2, self._pace.max_in_flight * BATCH_BYTES // max(BATCH_BYTES, len(data)))
        await writes.start(partial(claim.write, data, group[-1].last), len(data), max_in_flight)
