"""Saves a snapshot stream to a file and verifies its checksum."""

from __future__ import annotations

import hashlib
import os
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from kvorum.base.runtime.durable_files import durable_file
from kvorum.base.runtime.platforms import if_supported
from kvorum.client.exceptions import Corrupt
from kvorum.client.values import Snapshot
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

HASH_BYTES: Final = hashlib.sha256().digest_size
PAGE_BYTES: Final = 512
"""A database's size is a multiple of this; the remainder is its SHA-256."""

BATCH_BYTES: Final = 1 << 20
"""This much is hashed and written at a time."""


class SnapshotWriter:
    """Writes a temporary file, which `finish` renames to `path`; after any error, call `discard`.

    Raises OSError, also if `path` is a device or similar, which the rename would replace.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = str(Path(path))
        self._open_file = ExitStack()
        # Only the owner may read the file, since it holds every key.
        self._file = self._open_file.enter_context(durable_file(Path(path), 0o600, follow_links=True, suffix=".part"))
        self._version = ""
        self._digest = hashlib.sha256()
        self._unwritten = bytearray()
        self._written_bytes = 0

    def add(self, reply: rpc.SnapshotResponse) -> bool:
        """Buffers a response without blocking. Returns whether `write_batch` is due."""
        self._version = reply.version or self._version
        self._unwritten += reply.blob
        return len(self._unwritten) >= BATCH_BYTES

    def write_batch(self) -> None:
        """Writes all but the last bytes, which may be the checksum."""
        with memoryview(self._unwritten)[:-HASH_BYTES] as data:
            self._digest.update(data)
            size = self._file.write(data)
        self._unwritten = self._unwritten[size:]
        if sys.platform == "linux":  # starts writing to the disk now, which leaves little for the final sync
            with if_supported():
                os.posix_fadvise(self._file.fileno(), self._written_bytes, size, os.POSIX_FADV_DONTNEED)
        self._written_bytes += size

    def finish(self) -> Snapshot:
        """Raises Corrupt for a wrong checksum."""
        self.write_batch()
        size = self._written_bytes + self._file.write(self._unwritten)
        if size % PAGE_BYTES != HASH_BYTES or self._unwritten != self._digest.digest():
            raise Corrupt(f"the snapshot is corrupt or truncated: {size} bytes", Code.DATA_LOSS)
        self._open_file.close()
        return Snapshot(self._path, size, self._version)

    def discard(self) -> None:
        self._open_file.__exit__(InterruptedError, InterruptedError(), None)


async def save(replies: AsyncIterator[rpc.SnapshotResponse], path: str | os.PathLike[str]) -> Snapshot:
    """Raises as `SnapshotWriter`."""
    from asyncio import to_thread

    writer = await to_thread(SnapshotWriter, path)
    try:
        async for reply in replies:
            if writer.add(reply):
                await to_thread(writer.write_batch)
        return await to_thread(writer.finish)
    except BaseException:
        writer.discard()
        raise
