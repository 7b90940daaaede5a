"""Records a source's watch events in a temporary file while a snapshot of that source is being imported.

The imported copy, the *replica*, needs every event since the snapshot. An import can take longer than the source
retains its history, so the watch starts before the snapshot is taken and its responses are *spooled* to disk. After the
import, the replica reads the recorded responses and then continues on the same watch. The file has no name, and is
deleted when it has been read or the import has failed. A failure to write it is raised to the reader.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import IO

from kvorum.tools.source.batches import RawWatchResponse
from kvorum.tools.source.etcd import Source
from kvorum.tools.source.interfaces import ReplicationError
from kvorum.tools.tasks import cancel_and_wait


class WatchSpool:
    """A queue of watch responses on disk, with one reader.

    It is *recording* until the reader has reached the end of the file, which the reader then closes. From then on it is
    *bypassed*: the recording task hands over one last response and exits, and the reader reads the watch directly. The
    reader gets the responses in their original order, without a gap at the handover.
    """

    def __init__(self, responses: AsyncGenerator[RawWatchResponse], file: IO[bytes]) -> None:
        self._responses = responses
        self._file = file
        self._end = 0
        self._bypassed: list[RawWatchResponse] = []
        self.recording = asyncio.create_task(self._record())

    async def _record(self) -> None:
        async for events in self._responses:
            if self._file.closed:
                self._bypassed.append(events)
                return
            try:
                self._file.seek(self._end)
                self._end += self._file.write(events.size.to_bytes(8) + events.response)
                self._file.flush()
            except OSError as error:
                raise ReplicationError(f"cannot spool events in {tempfile.gettempdir()}: {error}") from None
            del events

    def _read(self, offset: int) -> RawWatchResponse:
        self._file.seek(offset)
        return RawWatchResponse(self._file.read(int.from_bytes(self._file.read(8))))

    async def watch(self, start: int) -> AsyncGenerator[RawWatchResponse]:
        """Yields the recorded responses from revision `start` on, and then the live ones. It can be called only
        once."""
        offset = 0
        try:
            while offset < self._end:
                events = self._read(offset)
                offset += 8 + events.size
                if events.last >= start:
                    yield events
                del events
            self._file.close()
            await self.recording
            yield self._bypassed.pop()
            while True:
                yield await anext(self._responses)
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        await cancel_and_wait([self.recording])
        await self._responses.aclose()


@asynccontextmanager
async def spooling(source: Source, start: int) -> AsyncIterator[WatchSpool]:
    with tempfile.TemporaryFile() as file:
        async with aclosing(WatchSpool(source.watch(start), file)) as spool:
            yield spool
