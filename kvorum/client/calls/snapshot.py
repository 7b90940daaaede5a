"""Saves a snapshot stream to a file and verifies its checksum."""

from __future__ import annotations

import asyncio
import errno
import hashlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import BinaryIO, Final

from kvorum.client.exceptions import Corrupt
from kvorum.client.values import Snapshot
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

HASH_BYTES: Final = hashlib.sha256().digest_size
PAGE_BYTES: Final = 512
"""A database's size is a multiple of this; the remainder is its SHA-256."""


async def save(replies: AsyncIterator[rpc.SnapshotResponse], path: str | os.PathLike[str]) -> Snapshot:
    """Write a temporary file, then rename it to `path`. Raises Corrupt for a wrong checksum, and OSError, also if
    `path` is a device or similar, which the rename would replace."""
    target = Path(path).resolve()
    if target.exists() and not target.is_file():
        raise FileExistsError(errno.EEXIST, "Not a regular file", str(path))
    part = target.with_name(f"{target.name}.part")
    version = ""
    size = 0
    digest = hashlib.sha256()
    tail = b""
    file = await asyncio.to_thread(_create_private_file, part)
    try:
        async for reply in replies:
            version = reply.version or version
            size += len(reply.blob)
            tail += reply.blob
            digest.update(tail[:-HASH_BYTES])
            tail = tail[-HASH_BYTES:]
            await asyncio.to_thread(file.write, reply.blob)
        if size % PAGE_BYTES != HASH_BYTES or tail != digest.digest():
            raise Corrupt(f"the snapshot is corrupt or truncated: {size} bytes", Code.DATA_LOSS)
        await asyncio.to_thread(_sync_and_rename, file, part, target)
    except BaseException:
        file.close()
        part.unlink(missing_ok=True)
        raise
    return Snapshot(str(Path(path)), size, version)


def _create_private_file(path: Path) -> BinaryIO:
    """Only the owner may read the file, since it holds every key."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb")


def _sync_and_rename(file: BinaryIO, part: Path, target: Path) -> None:
    file.flush()
    os.fsync(file.fileno())
    file.close()
    part.replace(target)
