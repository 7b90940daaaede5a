"""Measures a transaction for a tenant's byte rates in steps, because a nested one may have a million operations."""

from collections.abc import Callable
from typing import NamedTuple

from kvorum.pb.rpc_pb2 import TxnRequest
from kvorum.proxy.namespaces import kv
from kvorum.proxy.tenants.tenant import written_bytes
from kvorum.proxy.tenants.walks import Walk


class Cost(NamedTuple):
    """What a request counts toward the byte rates."""

    written_bytes: int
    may_return_keys: bool


def measure_txn(request: TxnRequest, stored_bytes: Callable[[bytes], int] | None) -> Walk[Cost]:
    """Returns the results of `written_bytes` and `kv.may_return_keys`. It yields after each operation."""
    larger_branch_bytes = 0
    may_return_keys = False
    for branch in (request.success, request.failure):
        branch_bytes = 0
        for operation in branch:
            if operation.HasField("request_txn"):
                nested = yield from measure_txn(operation.request_txn, stored_bytes)
                branch_bytes += nested.written_bytes
                may_return_keys |= nested.may_return_keys
            else:
                if operation.HasField("request_put"):
                    branch_bytes += written_bytes(operation.request_put, stored_bytes)
                may_return_keys |= kv.operation_returns_keys(operation)
            yield
        larger_branch_bytes = max(larger_branch_bytes, branch_bytes)
    return Cost(larger_branch_bytes, may_return_keys)
