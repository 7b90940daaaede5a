"""OpenTelemetry span names and attributes for KV, lease and watch requests, matching etcd's (HT28)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from kvorum.base.protocol import methods
from kvorum.base.protocol.request_kinds import is_read_only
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


class SpanDetail(NamedTuple):
    name: str
    kind: type[Message]
    extract_attributes: Callable[[Any], Attributes]

    def attributes(self, message: bytes) -> Attributes | None:
        """The attributes of a serialized request; None if it is malformed."""
        try:
            return self.extract_attributes(self.kind.FromString(message))
        except DecodeError:
            return None


def _key_text(key: bytes) -> str:
    return key[:MAX_KEY_BYTES].decode("utf-8", "replace")


def _range_attributes(request: RangeRequest) -> Attributes:
    return {
        "range_begin": _key_text(request.key),
        "range_end": _key_text(request.range_end),
        "rev": request.revision,
        "limit": request.limit,
        "count_only": request.count_only,
        "keys_only": request.keys_only,
    }


def _delete_range_attributes(request: DeleteRangeRequest) -> Attributes:
    return {"range_begin": _key_text(request.key), "range_end": _key_text(request.range_end)}


def _txn_attributes(request: TxnRequest) -> Attributes:
    return {
        "compare_first_key": _key_text(next((item.key for item in request.compare if item.key), b"")),
        "success_first_key": _key_text(next(filter(None, map(_op_key, request.success)), b"")),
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
    return next((item.request_put.lease for item in operations if item.HasField("request_put")), -1)


def watch_attributes(request: WatchCreateRequest) -> Attributes:
    return {
        "key": _key_text(request.key),
        "range_end": _key_text(request.range_end),
        "start_rev": request.start_revision,
        "prev_kv": request.prev_kv,
        "fragment": request.fragment,
        "progress_notify": request.progress_notify,
    }


DETAILS: Final[Mapping[str, SpanDetail]] = {
    methods.RANGE: SpanDetail("range", RangeRequest, _range_attributes),
    methods.PUT: SpanDetail("put", PutRequest, lambda put: {"key": _key_text(put.key)}),
    methods.DELETE_RANGE: SpanDetail("delete_range", DeleteRangeRequest, _delete_range_attributes),
    methods.TXN: SpanDetail("txn", TxnRequest, _txn_attributes),
    methods.COMPACT: SpanDetail(
        "compact", CompactionRequest, lambda compact: {"is_physical": compact.physical, "rev": compact.revision}
    ),
    methods.LEASE_GRANT: SpanDetail("lease_grant", LeaseGrantRequest, lambda grant: {"id": grant.ID, "ttl": grant.TTL}),
    methods.LEASE_REVOKE: SpanDetail("lease_revoke", LeaseRevokeRequest, lambda revoke: {"id": revoke.ID}),
}
