"""OpenTelemetry span names and attributes for KV, lease and watch requests, matching etcd's (HT28)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum import methods
from kvorum.node.check import is_read_only
from kvorum.node.links.request_text import MAX_KEY_BYTES
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
)

Attributes = dict[str, str | int | bool]


class Detail(NamedTuple):
    """A span's name, and how it gets its attributes."""

    name: str
    kind: type[Message]
    say: Callable[[Any], Attributes]

    def attributes(self, message: bytes) -> Attributes | None:
        """The attributes of a serialized request; None if it is malformed."""
        try:
            return self.say(self.kind.FromString(message))
        except DecodeError:
            return None


def _key(key: bytes) -> str:
    return key[:MAX_KEY_BYTES].decode("utf-8", "replace")


def _range(request: RangeRequest) -> Attributes:
    return {
        "range_begin": _key(request.key),
        "range_end": _key(request.range_end),
        "rev": request.revision,
        "limit": request.limit,
        "count_only": request.count_only,
        "keys_only": request.keys_only,
    }


def _put(request: PutRequest) -> Attributes:
    return {"key": _key(request.key)}


def _delete_range(request: DeleteRangeRequest) -> Attributes:
    return {"range_begin": _key(request.key), "range_end": _key(request.range_end)}


def _txn(request: TxnRequest) -> Attributes:
    return {
        "compare_first_key": _key(next((one.key for one in request.compare if one.key), b"")),
        "success_first_key": _key(next(filter(None, map(_op_key, request.success)), b"")),
        "success_first_type": next(filter(None, map(_op_type, request.success)), ""),
        "success_first_lease": _first_lease(request.success),
        "compare_len": len(request.compare),
        "success_len": len(request.success),
        "failure_len": len(request.failure),
        "read_only": is_read_only(request),
    }


def _op_type(operation: RequestOp) -> str:
    return (operation.WhichOneof("request") or "").removeprefix("request_")


def _op_key(operation: RequestOp) -> bytes:
    match operation.WhichOneof("request"):
        case "request_put":
            return operation.request_put.key
        case "request_range":
            return operation.request_range.key
        case "request_delete_range":
            return operation.request_delete_range.key
        case _:
            return b""


def _first_lease(operations: Iterable[RequestOp]) -> int:
    """The lease of the first put; -1 if there is no put."""
    return next((one.request_put.lease for one in operations if one.HasField("request_put")), -1)


def _compact(request: CompactionRequest) -> Attributes:
    return {"is_physical": request.physical, "rev": request.revision}


def _lease_grant(request: LeaseGrantRequest) -> Attributes:
    return {"id": request.ID, "ttl": request.TTL}


def _lease_revoke(request: LeaseRevokeRequest) -> Attributes:
    return {"id": request.ID}


def watch_attributes(request: WatchCreateRequest) -> Attributes:
    """The attributes of one watch."""
    return {
        "key": _key(request.key),
        "range_end": _key(request.range_end),
        "start_rev": request.start_revision,
        "prev_kv": request.prev_kv,
        "fragment": request.fragment,
        "progress_notify": request.progress_notify,
    }


DETAILS: Final[Mapping[str, Detail]] = {
    methods.RANGE: Detail("range", RangeRequest, _range),
    methods.PUT: Detail("put", PutRequest, _put),
    methods.DELETE_RANGE: Detail("delete_range", DeleteRangeRequest, _delete_range),
    methods.TXN: Detail("txn", TxnRequest, _txn),
    methods.COMPACT: Detail("compact", CompactionRequest, _compact),
    methods.LEASE_GRANT: Detail("lease_grant", LeaseGrantRequest, _lease_grant),
    methods.LEASE_REVOKE: Detail("lease_revoke", LeaseRevokeRequest, _lease_revoke),
}
"""By the method's path."""
