"""Adds and strips the proxy's namespace prefix in the messages that `kvorum/base/protocol/prefixes.py` lacks, in place.

A field from a later API version could carry a key, so callers parse with `calls.py`, which drops unknown fields.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from kvorum.base.protocol.prefixes import prefix_operation, prefix_range, strip_kvs, strip_put
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeStreamResponse, RequestOp, TxnRequest, TxnResponse
from kvorum.pb.usage_pb2 import UsageRequest, UsageResponse
from kvorum.proxy.namespaces.namespace import Namespace

_KEYS_PER_OPERATION: Final = 8
"""Stripping this many takes as long as rewriting one operation."""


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
    if max(len(request.compare), *map(len, branches)) > 1024:
        return True
    return any(item.HasField("request_txn") for branch in branches for item in branch)


def prefix_txn_in_steps(namespace: Namespace, request: TxnRequest) -> Iterator[None]:
    """As `prefix_txn`. It yields after each compare and operation."""
    for compare in request.compare:
        prefix_range(namespace, compare)
        yield
    for branch in (request.success, request.failure):
        for operation in branch:
            if operation.HasField("request_txn"):
                yield from prefix_txn_in_steps(namespace, operation.request_txn)
            else:
                prefix_operation(namespace, operation)
            yield


def strip_txn_in_steps(namespace: Namespace, response: TxnResponse) -> Iterator[None]:
    """As `strip_txn`. It yields after each operation, and after a few keys."""
    for operation in response.responses:
        match operation.WhichOneof("response"):
            case "response_range":
                yield from _strip_kvs_in_steps(namespace, operation.response_range.kvs)
            case "response_put":
                strip_put(namespace, operation.response_put)
            case "response_delete_range":
                yield from _strip_kvs_in_steps(namespace, operation.response_delete_range.prev_kvs)
            case "response_txn":
                yield from strip_txn_in_steps(namespace, operation.response_txn)
        yield


def _strip_kvs_in_steps(namespace: Namespace, kvs: Sequence[KeyValue]) -> Iterator[None]:
    for first in range(0, len(kvs), _KEYS_PER_OPERATION):
        strip_kvs(namespace, kvs[first : first + _KEYS_PER_OPERATION])
        yield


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
