"""The proxy's coalescing key for watches: those with an equal spec share an upstream watch."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvorum.base.protocol.watch_replies import watch_id_field
from kvorum.errors import CODE_NAMES
from kvorum.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.server.watch.options import FILTERS, PREV, RESUMED

_SHARED_FIELDS: Final = 4096


class Spec(NamedTuple):
    """A watch's full key range, options and namespace."""

    key: bytes
    range_end: bytes
    flags: int
    namespace: Namespace | None


def create_message(spec: Spec, watch_id: int, start: int, *, is_resumed: bool) -> bytes:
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
    return WatchRequest(create_request=create).SerializeToString()


_FIELDS: Final = tuple(watch_id_field(watch_id) for watch_id in range(_SHARED_FIELDS))


def id_field_of(watch_id: int) -> bytes:
    """The encoded watch ID field. Small IDs are interned, because many streams use the same few."""
    return _FIELDS[watch_id] if 0 <= watch_id < _SHARED_FIELDS else watch_id_field(watch_id)


def rejection_text(code: int, text: str) -> str:
    """Formats a call's error as the cancel reason of a rejected create (W25, W26)."""
    return f"rpc error: code = {CODE_NAMES[code]} desc = {text}"
