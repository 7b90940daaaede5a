"""Adds and strips the proxy's namespace prefix in the messages that `kvorum/base/protocol/prefixes.py` lacks, in place.

A field from a later API version could carry a key, so callers parse with `calls.py`, which drops unknown fields.
"""

from kvorum.base.protocol.prefixes import strip_kvs
from kvorum.pb.rpc_pb2 import RangeStreamResponse, RequestOp, TxnRequest
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from kvorum.proxy.namespaces.namespace import Namespace


def prefix_usage(namespace: Namespace, request: UsageRequest) -> None:
    request.key, request.range_end = namespace.interval(request.key, request.range_end)
    request.prefix_bytes = min(request.prefix_bytes + len(namespace.prefix), 2**32 - 1)


def strip_usage(namespace: Namespace, response: UsageResponse) -> None:
    for usage in response.prefixes:
        usage.prefix = namespace.strip(usage.prefix)
    if response.next_key:
        response.next_key = namespace.strip(response.next_key)
    response.namespace += namespace.prefix


def strip_range_stream(namespace: Namespace, response: RangeStreamResponse) -> None:
    if response.HasField("range_response"):
        strip_kvs(namespace, response.range_response.kvs)


def is_deeply_nested(request: TxnRequest, size_bytes: int) -> bool:
    """Whether a transaction may have so many operations that visiting them would delay other tenants."""
    if size_bytes <= 16 << 10:
        return False
    branches = (request.success, request.failure)
    return any(len(branch) > 1024 or any(item.HasField("request_txn") for item in branch) for branch in branches)


def may_return_keys(request: TxnRequest) -> bool:
    return any(map(operation_returns_keys, request.success)) or any(map(operation_returns_keys, request.failure))


def operation_returns_keys(operation: RequestOp) -> bool:
    match operation.WhichOneof("request"):
        case "request_put":
            return operation.request_put.prev_kv
        case "request_delete_range":
            return operation.request_delete_range.prev_kv
        case "request_range":
            return not operation.request_range.count_only
        case "request_txn":
            return may_return_keys(operation.request_txn)
        case _:
            return False
