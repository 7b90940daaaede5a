"""Adds and strips a namespace's prefix in KV and Watch messages, in place, for clients and proxies."""

from collections.abc import Iterable
from typing import Any, Final

from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    DeleteRangeResponse,
    PutResponse,
    RangeResponse,
    RequestOp,
    ResponseOp,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)


class ForeignKeyError(AssertionError):
    """A response contains a key outside the namespace. It is never forwarded."""


class KeyPrefix:
    """Maps relative keys to full keys. As in etcd's client, an empty key stands for the prefix itself."""

    __slots__ = ("end", "prefix")

    def __init__(self, prefix: bytes) -> None:
        self.prefix: Final = prefix
        self.end: Final = end_of_prefix(prefix)
        """The namespace's range end; FROM_KEY if no key sorts after it."""

    def key(self, key: bytes) -> bytes:
        return self.prefix + key

    def interval(self, key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
        return self.prefix + key, self.end if range_end == FROM_KEY else range_end and self.prefix + range_end


def prefix_range(namespace: KeyPrefix, request: Any) -> None:
    request.key, request.range_end = namespace.interval(request.key, request.range_end)


def prefix_key(namespace: KeyPrefix, request: Any) -> None:
    request.key = namespace.key(request.key)


def prefix_txn(namespace: KeyPrefix, request: TxnRequest) -> None:
    for compare in request.compare:
        compare.key, compare.range_end = namespace.interval(compare.key, compare.range_end)
    for branch in (request.success, request.failure):
        for operation in branch:
            prefix_operation(namespace, operation)


def prefix_operation(namespace: KeyPrefix, operation: RequestOp) -> None:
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


def strip_kvs(namespace: KeyPrefix, kvs: Iterable[KeyValue]) -> None:
    # 0.32 us for each key; without the check 0.26 us. `Namespace.strip` would make it 0.4 us.
    prefix = namespace.prefix
    size = len(prefix)
    for kv in kvs:
        key = kv.key
        if not key.startswith(prefix):
            raise ForeignKeyError(f"a reply within the namespace {prefix!r} has the key {key!r}")
        kv.key = key[size:]


def strip_range(namespace: KeyPrefix, response: RangeResponse) -> None:
    strip_kvs(namespace, response.kvs)


def strip_put(namespace: KeyPrefix, response: PutResponse) -> None:
    if response.HasField("prev_kv"):
        strip_kvs(namespace, (response.prev_kv,))


def strip_delete_range(namespace: KeyPrefix, response: DeleteRangeResponse) -> None:
    strip_kvs(namespace, response.prev_kvs)


def strip_txn(namespace: KeyPrefix, response: TxnResponse) -> None:
    for operation in response.responses:
        _strip_operation(namespace, operation)


def _strip_operation(namespace: KeyPrefix, operation: ResponseOp) -> None:
    match operation.WhichOneof("response"):
        case "response_range":
            strip_kvs(namespace, operation.response_range.kvs)
        case "response_put":
            strip_put(namespace, operation.response_put)
        case "response_delete_range":
            strip_kvs(namespace, operation.response_delete_range.prev_kvs)
        case "response_txn":
            strip_txn(namespace, operation.response_txn)


def strip_watch(namespace: KeyPrefix, response: WatchResponse) -> None:
    events = response.events
    if events:
        strip_kvs(namespace, [event.kv for event in events])
        strip_kvs(namespace, [event.prev_kv for event in events if event.HasField("prev_kv")])
