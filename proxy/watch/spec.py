"""The proxy's coalescing key for watches: those with an equal spec share an upstream watch."""

from __future__ import annotations

from typing import NamedTuple

from kvorum.pb.relay_pb2 import WatchExtension
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.server.watch.options import FILTERS, PREV, RESUMED


class Spec(NamedTuple):
    """A watch's full key range, options and namespace."""

    key: bytes
    range_end: bytes
    flags: int
    namespace: Namespace | None
    part: int = 0
    """Distinguishes the further groups of a range that has too many watches for one."""


def create_message(spec: Spec, watch_id: int, start: int, extension: WatchExtension, *, is_resumed: bool) -> bytes:
    """The upstream create request. The proxy fragments responses itself, to keep the fragments together, and always
    requests progress notifications, to advance idle watches."""
    flags = spec.flags | (RESUMED if is_resumed else 0)
    create = WatchCreateRequest(
        key=spec.key,
        range_end=spec.range_end,
        start_revision=start,
        progress_notify=True,
        prev_kv=flags & PREV != 0,
        watch_id=watch_id,
        filters=[value for flag, value in FILTERS.items() if flags & flag],  # type: ignore[misc]  # one is an extension
    )
    create.MergeFromString(extension.SerializeToString())
    return WatchRequest(create_request=create).SerializeToString()
