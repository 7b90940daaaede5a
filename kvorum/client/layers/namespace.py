"""The client's namespace layer: adds a prefix to the keys of requests, and removes it from responses."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeVar

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.interfaces import Timeout
from kvorum.client.layers.base import CoreLayer
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc
from kvorum.ranges import FROM_KEY, end_of_prefix

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)


class Prefix:
    """Adds and removes a key prefix in messages, in place."""

    def __init__(self, prefix: bytes) -> None:
        self.prefix = prefix
        self._end = end_of_prefix(prefix)

    def into(self, request: Any) -> None:
        """Add the prefix to a request's `key` and `range_end`."""
        if request.range_end == FROM_KEY:
            request.range_end = self._end
        elif request.range_end:
            request.range_end = self.prefix + request.range_end
        request.key = self.prefix + request.key

    def into_txn(self, txn: rpc.TxnRequest) -> None:
        """Add the prefix throughout a transaction."""
        for compare in txn.compare:
            self.into(compare)
        for operation in (*txn.success, *txn.failure):
            kind = operation.WhichOneof("request")
            if kind == "request_txn":
                self.into_txn(operation.request_txn)
            elif kind == "request_put":
                operation.request_put.key = self.prefix + operation.request_put.key
            elif kind is not None:
                self.into(getattr(operation, kind))

    def out_of(self, items: Iterable[mvcc.KeyValue]) -> None:
        """Remove the prefix from these keys."""
        skip = len(self.prefix)
        for item in items:
            item.key = item.key[skip:]

    def out_of_reply(self, reply: Any) -> None:
        """Remove the prefix throughout a response."""
        if isinstance(reply, rpc.RangeResponse):
            self.out_of(reply.kvs)
        elif isinstance(reply, rpc.PutResponse):
            if reply.HasField("prev_kv"):
                self.out_of((reply.prev_kv,))
        elif isinstance(reply, rpc.DeleteRangeResponse):
            self.out_of(reply.prev_kvs)
        elif isinstance(reply, rpc.TxnResponse):
            for part in reply.responses:
                kind = part.WhichOneof("response")
                if kind is not None:
                    self.out_of_reply(getattr(part, kind))
        elif isinstance(reply, rpc.LeaseTimeToLiveResponse):
            inside = [key[len(self.prefix) :] for key in reply.keys if key.startswith(self.prefix)]
            del reply.keys[:]
            reply.keys.extend(inside)
        elif isinstance(reply, rpc.WatchResponse):
            for event in reply.events:
                self.out_of((event.kv, event.prev_kv) if event.HasField("prev_kv") else (event.kv,))


class PrefixedCore(CoreLayer):
    """The calls of another core, within a prefix."""

    def __init__(self, whole: Core, prefix: bytes) -> None:
        super().__init__(whole)
        self._prefix = Prefix(prefix)

    async def ask(self, method: Method[Q, R], request: Q, *, endpoint: str | None = None, timeout: Timeout = ...) -> R:
        """See Core."""
        inside: Any = copied(request)
        if method.path in (api.RANGE.path, api.DELETE_RANGE.path):
            self._prefix.into(inside)
        elif method.path == api.PUT.path:
            inside.key = self._prefix.prefix + inside.key
        elif method.path == api.TXN.path:
            self._prefix.into_txn(inside)
        reply = await self._whole.ask(method, inside, endpoint=endpoint, timeout=timeout)
        self._prefix.out_of_reply(reply)
        return reply

    def to_watch(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        """See Core."""
        inside = copied(request)
        self._prefix.into(inside)
        return self._whole.to_watch(inside)

    def from_watch(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        """See Core."""
        reply = self._whole.from_watch(reply)
        self._prefix.out_of_reply(reply)
        return reply


def copied(message: Q) -> Q:
    """A copy that may be modified."""
    copy = type(message)()
    copy.CopyFrom(message)
    return copy
