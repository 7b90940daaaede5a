"""The holder and the waiters of a lock or election, for the console's Leases page.

Each contender puts the key NAME/LEASE, and waits for every older key under NAME/, also one that is no contender's.
"""

from __future__ import annotations

from base64 import b64encode
from bisect import insort
from contextlib import aclosing
from operator import attrgetter, itemgetter
from typing import Any, Final

from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client.recipes.protocol import range_oldest
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.server.console.reader import Reader

MAX_SCANNED: Final = 10_000
MAX_LISTED: Final = 20
MAX_VALUE_BYTES: Final = 4096

_AGE: Final = attrgetter("create_revision")


async def read_lock(reader: Reader, name: bytes) -> dict[str, Any]:
    """At most one of `holder` and `blocker` is set. Unless `is_complete`, there may be more waiters than `waiting`."""
    prefix = name + b"/"
    oldest: KeyValue | None = None
    listed: list[dict[str, Any]] = []
    contenders = 0
    is_complete = True
    scanned = 0
    async with aclosing(reader.items(prefix, end_of_prefix(prefix))) as items:
        async for item in items:
            if scanned == MAX_SCANNED:
                is_complete = False
                break
            scanned += 1
            oldest = min(oldest or item, item, key=_AGE)
            if _is_contender(prefix, item):
                contenders += 1
                insort(listed, _described(item), key=itemgetter("created"))
                del listed[MAX_LISTED + 1 :]
    if not is_complete:
        (oldest,) = (await reader.read(range_oldest(prefix))).kvs
    is_held = oldest is not None and _is_contender(prefix, oldest)
    first = None if oldest is None else _described(oldest)
    waiters = [one for one in listed if one != first]
    return {
        "revision": reader.revision,
        "holder": first if is_held else None,
        "blocker": None if is_held else first,
        "waiters": waiters[:MAX_LISTED],
        "waiting": contenders - (first in listed),
        "is_complete": is_complete,
    }


def _is_contender(prefix: bytes, item: KeyValue) -> bool:
    return bool(item.lease) and item.key == b"%b%x" % (prefix, item.lease)


def _described(item: KeyValue) -> dict[str, Any]:
    """The lease is a string, because JavaScript would round the number."""
    return {
        "key": b64encode(item.key).decode(),
        "value": b64encode(item.value[:MAX_VALUE_BYTES]).decode(),
        "is_cut": len(item.value) > MAX_VALUE_BYTES,
        "lease": str(item.lease),
        "created": item.create_revision,
    }
