"""Finds keys by a part of their name. The API has no such filter, so it scans the names, a bounded number at a time."""

from __future__ import annotations

from base64 import b64encode
from contextlib import aclosing
from typing import Any, Final

from kvorum.server.console.reader import Reader

MAX_MATCHES: Final = 100
MAX_SCANNED: Final = 50_000
PAGE_NAMES: Final = 2000
"""Comparing names is far cheaper than evaluating values."""


async def find_keys(reader: Reader, start: bytes, end: bytes, part: bytes) -> dict[str, Any]:
    """Ignores the case of ASCII letters. `next` is the key at which an incomplete search resumes, or None."""
    part = part.lower()
    matches: list[bytes] = []
    scanned = 0
    resume_at = None
    async with aclosing(reader.items(start, end, keys_only=True, page_keys=PAGE_NAMES)) as items:
        async for item in items:
            if len(matches) == MAX_MATCHES or scanned == MAX_SCANNED:
                resume_at = b64encode(item.key).decode()
                break
            scanned += 1
            if part in item.key.lower():
                matches.append(item.key)
    return {
        "revision": reader.revision,
        "keys": [b64encode(key).decode() for key in matches],
        "scanned": scanned,
        "next": resume_at,
    }
