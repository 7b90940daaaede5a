"""Builds protobuf requests from the arguments of the client's methods."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, Protocol

from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.client.exceptions import InvalidRequest
from kvorum.client.values import Text, to_bytes
from kvorum.errors import Code
from kvorum.pb import rpc_pb2 as rpc

if TYPE_CHECKING:
    from google.protobuf.message import Message

Sort = Literal["key", "version", "created", "modified", "value"]

_SORTS: Final = {
    "key": rpc.RangeRequest.KEY,
    "version": rpc.RangeRequest.VERSION,
    "created": rpc.RangeRequest.CREATE,
    "modified": rpc.RangeRequest.MOD,
    "value": rpc.RangeRequest.VALUE,
}


class HasLease(Protocol):
    """A lease that is kept alive, or a session."""

    @property
    def id(self) -> int: ...


LeaseId = int | HasLease
"""A lease ID, or an object that has one."""


def lease_id(lease: LeaseId) -> int:
    """The ID. Raises TypeError for anything but a lease, and InvalidRequest for one that is not granted yet."""
    number = lease if isinstance(lease, int) else getattr(lease, "id", None)
    if not isinstance(number, int):
        raise TypeError(f"a lease must be an ID or the result of lease(), not {type(lease).__name__}")
    if not number and hasattr(lease, "open"):
        raise InvalidRequest(
            "the lease is not granted yet: use `with db.lease(10) as lease:` (or `async with`) to keep one alive, "
            "or `lease=db.grant_lease(10)` for one that expires",
            Code.INVALID_ARGUMENT,
        )
    return number


def key_range_of(
    key: Text | None = None, prefix: Text | None = None, start: Text | None = None, end: Text | None = None
) -> tuple[bytes, bytes]:
    """The (key, range_end) of one key, a prefix, or [`start`, `end`).

    Raises TypeError unless exactly one is given, so that a forgotten argument cannot delete everything.
    """
    selectors = (key is not None) + (prefix is not None) + (start is not None or end is not None)
    if selectors != 1:
        raise TypeError("specify a key, or prefix=, or start= and end=")
    if key is not None:
        return to_bytes(key), b""
    if prefix is not None:
        first = to_bytes(prefix)
        return first or b"\0", end_of_prefix(first)
    return to_bytes(start or b"") or b"\0", to_bytes(end) if end else FROM_KEY


def range_request(
    key_range: tuple[bytes, bytes],
    *,
    limit: int = 0,
    revision: int = 0,
    serializable: bool = False,
    sort: Sort | None = None,
    descending: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
) -> rpc.RangeRequest:
    request = rpc.RangeRequest(
        key=key_range[0],
        range_end=key_range[1],
        limit=limit,
        revision=revision,
        serializable=serializable,
        keys_only=keys_only,
        count_only=count_only,
    )
    if sort is not None and sort not in _SORTS:
        raise ValueError(f"sort must be one of {', '.join(_SORTS)}, not {sort!r}")
    if sort is not None or descending:
        request.sort_target = _SORTS[sort or "key"]
        request.sort_order = rpc.RangeRequest.DESCEND if descending else rpc.RangeRequest.ASCEND
    return request


def put_request(key: Text, value: Text, lease: LeaseId | None, previous: bool) -> rpc.PutRequest:
    """Build a PutRequest. Leaving default fields unset halves the time."""
    request = rpc.PutRequest(key=to_bytes(key), value=to_bytes(value))
    if lease != 0 and lease is not None:
        request.lease = lease_id(lease)
    if previous:
        request.prev_kv = True
    return request


def watch_request(
    key_range: tuple[bytes, bytes], *, after: int | None, previous: bool, puts: bool, deletes: bool
) -> rpc.WatchCreateRequest:
    request = rpc.WatchCreateRequest(
        key=key_range[0], range_end=key_range[1], start_revision=0 if after is None else after + 1, prev_kv=previous
    )
    if not puts:
        request.filters.append(rpc.WatchCreateRequest.NOPUT)
    if not deletes:
        request.filters.append(rpc.WatchCreateRequest.NODELETE)
    return request


def format_range(request: Message) -> str:
    key, end = getattr(request, "key", b""), getattr(request, "range_end", b"")
    name = key.decode("utf-8", "backslashreplace")
    return name if not end else f"{name} to {end.decode('utf-8', 'backslashreplace')}"
