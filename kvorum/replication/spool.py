"""Buffers a source's watch in a temporary file during an import, so that a compaction cannot overtake the replica."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import IO

from kvorum.replication.batches import RawWatchResponse
from kvorum.replication.etcd import Source
from kvorum.replication.interfaces import ReplicationError, cancel_and_wait


class Spool:
    """A queue of watch responses on disk."""

    def __init__(self, source: Source, start: int, file: IO[bytes]) -> None:
        self._file = file
        self._end = 0
        self._changed = asyncio.Event()
        self.recording = asyncio.create_task(self._record(source, start))
        self.recording.add_done_callback(lambda _: self._changed.set())

    async def _record(self, source: Source, start: int) -> None:
        async with aclosing(source.watch(start)) as responses:
            async for events in responses:
                try:
                    self._file.seek(self._end)
                    self._end += self._file.write(events.size.to_bytes(8) + events.response)
                    self._file.flush()
                except OSError as error:
                    raise ReplicationError(f"cannot spool events in {tempfile.gettempdir()}: {error}") from None
                self._changed.set()

    async def watch(self, start: int) -> AsyncGenerator[RawWatchResponse]:
        """The recorded responses from a revision on, then the live ones. Only one watch is possible."""
        offset = 0
        try:
            while True:
                while offset < self._end:
                    self._file.seek(offset)
                    events = RawWatchResponse(self._file.read(int.from_bytes(self._file.read(8))))
                    offset += 8 + events.size
                    if events.last >= start:
                        yield events
                offset = self._end = self._file.truncate(0)
                if self.recording.done():
                    self.recording.result()
                self._changed.clear()
                await self._changed.wait()
        finally:
            self.recording.cancel()


@asynccontextmanager
async def spooling(source: Source, start: int) -> AsyncIterator[Spool]:
    with tempfile.TemporaryFile() as file:
        spool = Spool(source, start, file)
        try:
            yield spool
        finally:
            await cancel_and_wait([spool.recording])
