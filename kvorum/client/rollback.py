"""Detects a cluster that has returned at a lower revision, as after a restore from a backup."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from kvorum.client.exceptions import Compacted, FutureRevision
from kvorum.pb import rpc_pb2 as rpc


async def is_rolled_back(read: Callable[[rpc.RangeRequest], Awaitable[object]], key: bytes, seen: int) -> bool:
    """Whether the cluster is below the revision `seen`. The caller must have permission to read `key`.

    A low revision in a header is no proof, because that member may lag. A linearizable read at `seen` is, and no cache
    serves it.
    """
    try:
        await read(rpc.RangeRequest(key=key or b"\0", revision=seen, count_only=True))
    except FutureRevision:
        return True
    except Compacted:
        return False
    return False
