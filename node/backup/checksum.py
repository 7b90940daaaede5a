"""Verifies the SHA-256 trailer of a snapshot file. A database copied from a data directory has none."""

from __future__ import annotations

import os
from collections.abc import Callable
from hashlib import sha256
from typing import Final

from kvorum.node.backup.page import Damaged

CHECKSUM_BYTES: Final = 32
_PAGE_BYTES: Final = 512
"""Every page size is a multiple of this, so the size tells whether a checksum follows the pages."""
_READ_BYTES: Final = 1 << 20


def check(descriptor: int, on_read: Callable[[int], object] = lambda _bytes: None) -> None:
    """Raises Damaged if the checksum is missing or wrong. `on_read` receives the size of each chunk read."""
    size = os.fstat(descriptor).st_size
    if not size:
        raise Damaged("the file is empty")
    if size % _PAGE_BYTES != CHECKSUM_BYTES:
        raise Damaged("snapshot missing hash but --skip-hash-check=false")
    end = size - CHECKSUM_BYTES
    digest = sha256()
    at = 0
    while at < end:
        data = os.pread(descriptor, min(_READ_BYTES, end - at), at)
        if not data:
            raise Damaged("the file was truncated while being read")
        digest.update(data)
        at += len(data)
        on_read(len(data))
    stored, found = os.pread(descriptor, CHECKSUM_BYTES, end), digest.digest()
    if stored != found:
        raise Damaged(f"expected sha256 {_numbers(stored)}, got {_numbers(found)}")


def _numbers(digest: bytes) -> str:
    return f"[{' '.join(map(str, digest))}]"
