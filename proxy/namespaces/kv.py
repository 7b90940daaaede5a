"""Adds and strips the proxy's namespace prefix in KV messages, in place.

A field from a later API version could carry a key, so callers parse with `calls.py`, which drops unknown fields.
"""

from collections.abc import Iterable

from kvorum.pb.lock_pb2 import UnlockRequest
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    AuthRoleRevokePermissionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from kvorum.proxy.namespaces.namespace import ForeignKeyError, Namespace


def prefix_range(
    namespace: Namespace, request: RangeRequest | DeleteRangeRequest | AuthRoleRevokePermissionRequest
) -> None:
    request.key, request.range_end = namespace.interval(request.key, request.range_end)


def prefix_key(namespace: Namespace, request: PutRequest | UnlockRequest) -> None:
    request.key = namespace.key(request.key)


def prefix_txn(namespace: Namespace, request: TxnRequest) -> None:
    for compare in request.compare:
        compare.key, compare.range_end = namespace.interval(compare.key, compare.range_end)
    _prefix_branch(namespace, request.success)
    _prefix_branch(namespace, request.failure)


def _prefix_branch(namespace: Namespace, branch: Iterable[RequestOp]) -> None:
    for operation in branch:
        match operation.WhichOneof("request"):
            case "request_put":
                put = operation.request_put
                put.key = namespace.key(put.key)
            case "request_range":
                prefix_range(namespace, operation.request_range)
            case "request_delete_range":
                prefix_range(namespace, operation.request_delete_range)
            case "request_txn":
                prefix_txn(namespace, operation.request_txn)


def prefix_usage(namespace: Namespace, request: UsageRequest) -> None:
    request.key, request.range_end = namespace.interval(request.key, request.range_end)
    request.prefix_bytes = min(request.prefix_bytes + len(namespace.prefix), 2**32 - 1)


def strip_usage(namespace: Namespace, response: UsageResponse) -> None:
    for usage in response.prefixes:
        usage.prefix = namespace.strip(usage.prefix)
    if response.next_key:
        response.next_key = namespace.strip(response.next_key)
    response.namespace += namespace.prefix


def strip_kvs(namespace: Namespace, kvs: Iterable[KeyValue]) -> None:
    # 0.32 us for each key; without the check 0.26 us. `Namespace.strip` would make it 0.4 us.
    prefix = namespace.prefix
    size = len(prefix)
    for kv in kvs:
        key = kv.key
        if not key.startswith(prefix):
            raise ForeignKeyError(f"a reply within the namespace {prefix!r} has the key {key!r}")
        kv.key = key[size:]


def strip_range(namespace: Namespace, response: RangeResponse) -> None:
    strip_kvs(namespace, response.kvs)


def strip_range_stream(namespace: Namespace, response: RangeStreamResponse) -> None:
    if response.HasField("range_response"):
        strip_kvs(namespace, response.range_response.kvs)


def strip_put(namespace: Namespace, response: PutResponse) -> None:
    if response.HasField("prev_kv"):
        strip_kvs(namespace, (response.prev_kv,))


def strip_delete_range(namespace: Namespace, response: DeleteRangeResponse) -> None:
    strip_kvs(namespace, response.prev_kvs)


def strip_txn(namespace: Namespace, response: TxnResponse) -> None:
    for operation in response.responses:
        _strip_operation(namespace, operation)


def _strip_operation(namespace: Namespace, operation: ResponseOp) -> None:
    match operation.WhichOneof("response"):
        case "response_range":
            strip_kvs(namespace, operation.response_range.kvs)
        case "response_put":
            strip_put(namespace, operation.response_put)
        case "response_delete_range":
            strip_kvs(namespace, operation.response_delete_range.prev_kvs)
        case "response_txn":
            strip_txn(namespace, operation.response_txn)


def is_deeply_nested(request: TxnRequest, size_bytes: int) -> bool:
    """Whether a transaction may have so many operations that visiting them would delay other tenants."""
    if size_bytes <= 16 << 10:
        return False
    branches = (request.success, request.failure)
    return any(len(branch) > 1024 or any(item.HasField("request_txn") for item in branch) for branch in branches)


def may_return_keys(request: TxnRequest) -> bool:
    for branch in (request.success, request.failure):
        for operation in branch:
            match operation.WhichOneof("request"):
                case "request_put":
                    has_keys = operation.request_put.prev_kv
                case "request_delete_range":
                    has_keys = operation.request_delete_range.prev_kv
                case "request_range":
                    has_keys = not operation.request_range.count_only
                case "request_txn":
                    has_keys = may_return_keys(operation.request_txn)
                case _:
                    has_keys = False
            if has_keys:
                return True
    return False
