"""The Range handler and its cache, with an upstream whose calls the test answers."""

from __future__ import annotations

from typing import Any, cast
from unittest.mock import Mock

from kvorum import errors
from kvorum.base.protocol.methods import (
    RANGE,
)
from kvorum.base.upstream.interfaces import Transport
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.peer import Peer
from kvorum.errors import ApiError
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    RangeRequest,
    RangeResponse,
    ResponseHeader,
)
from kvorum.proxy.cache.invalidation import (
    Invalidator,
)
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.cache.reads import CachedReads, InvalidatingUpstream
from kvorum.proxy.callers.resolver import Caller, Callers
from kvorum.proxy.forward.large_reads import LargeReads
from tests.fakes import Clock, Responses, pool_on


def header(revision: int) -> ResponseHeader:
    return ResponseHeader(cluster_id=(1 << 64) - 1, member_id=(1 << 64) - 1, revision=revision, raft_term=1 << 40)


def range_reply(revision: int, *keys: bytes, lease: int = 0, mod_revision: int = 3) -> bytes:
    kvs = [KeyValue(key=key, value=b"v", mod_revision=mod_revision, lease=lease) for key in keys]
    return RangeResponse(header=header(revision), kvs=kvs, count=len(kvs)).SerializeToString()


def range_request(key: bytes, **fields: Any) -> bytes:
    return RangeRequest(key=key, **fields).SerializeToString()


class Upstream:
    """Holds calls until the test responds."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, bytes, Any]] = []

    def call(self, path: str, message: bytes, done: Any, metadata: Any, timeout_s: float | None) -> None:
        self.calls.append((path, message, done))

    def respond(self, reply: bytes, code: int = 0, text: str = "") -> bytes:
        """Responds to the oldest call and returns its request."""
        _, message, done = self.calls.pop(0)
        done(code, text, reply)
        return message

    def open(self, path: str, handler: Any, metadata: Any, timeout_s: float | None) -> Any:
        return handler


class Connection(Responses):
    """A client's connection; `now` is the start of its loop iteration."""

    now = 0.0
    peer = Peer("client")

    def on_abandon(self, _on_cancel: object) -> None:
        """This client never leaves."""


class Proxy:
    def __init__(self, *, ordered: bool = False) -> None:
        self.cache = RangeCache()
        self.invalidator = Invalidator(self.cache)
        self.upstream = Upstream()
        self.transport = InvalidatingUpstream(cast(Transport, self.upstream), self.invalidator)
        self.caller = Caller("", False, (), None, None)
        self.rejection: errors.Status | None = None
        clock = Clock()
        large = LargeReads(
            self.transport.call, cast(Callers, self), ReplyBudget(clock.call_later, pool_on(clock).output)
        )
        lists = Mock(add=lambda call, *_: call.forward())
        reads = CachedReads(large, cast(Callers, self), self.invalidator, lists, ordered=ordered)
        self.handler = reads.unary()[RANGE]
        self.connection = Connection()
        self.head = Head.__new__(Head)
        self.head.timeout_s = None

    def resolve_or_wait(self, _connection: Any, _head: Any) -> Caller:
        if self.rejection is not None:
            raise ApiError(self.rejection)
        return self.caller

    def read(self, message: bytes, reply: bytes | None = None) -> bytes | None:
        """Returns the response to a read, if any. An upstream call gets `reply`."""
        self.handler(self.connection(1), self.head, message)
        if self.upstream.calls and reply is not None:
            self.upstream.respond(reply)
        if not self.connection.responses:
            return None
        ((_, response),) = self.connection.responses
        self.connection.responses.clear()
        assert isinstance(response, bytes)
        return response

    def cache_key(self, key: bytes, revision: int = 5, **fields: Any) -> bytes:
        message = range_request(key, serializable=True, **fields)
        self.read(message, range_reply(revision, key))
        assert self.is_cached(message)
        return message

    def is_cached(self, message: bytes) -> bool:
        return self.cache.get(self.caller.prefix, message, self.connection.now) is not None
