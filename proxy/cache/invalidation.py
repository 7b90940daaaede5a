"""Fills and invalidates the proxy's range cache from the calls that pass through the proxy."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum import methods as paths
from kvorum.client.leasing.guards import lone_key, was_rejected
from kvorum.pb.election_pb2 import CampaignResponse, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockResponse, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.terms import HEAD_BYTES, Terms

SERIALIZABLE: Final = b"8\x01"
"""The encoding of `serializable = true` in a RangeRequest."""

LOOK_BYTES: Final = 4096
"""Larger responses are not parsed for revisions: that would cost more than it saves."""


def header_revision(reply: bytes) -> int:
    """The revision in a response's header, or 0 if it is malformed. The header is always the first field."""
    if len(reply) < 2 or reply[0] != 0x0A or reply[1] > 0x7F:
        return 0
    return _revision_of(reply[2 : 2 + reply[1]])


@lru_cache(16)  # all reads between two writes have the same header
def _revision_of(header: bytes) -> int:
    try:
        return ResponseHeader.FromString(header).revision
    except DecodeError:
        return 0


def is_serializable(request: bytes) -> bool:
    """Whether a RangeRequest is serializable. A byte search (40 ns) usually avoids the parse (0.5 us)."""
    if SERIALIZABLE not in request:
        return False
    try:
        return RangeRequest.FromString(request).serializable
    except DecodeError:
        return False


def serializable(message: bytes) -> bytes:
    """The serializable form of a RangeRequest, with fields in order as clients encode them."""
    if lone_key(message) is not None:
        return message + SERIALIZABLE
    asked = RangeRequest.FromString(message)
    asked.serializable = True
    return asked.SerializeToString()


def linearizable(request: bytes) -> bytes:
    """The linearizable form of a RangeRequest."""
    parsed = RangeRequest.FromString(request)
    parsed.serializable = False
    return parsed.SerializeToString()


class Invalidator:
    """Updates the cache from responses. Until the first serializable read it tracks only the revision."""

    def __init__(self, cache: RangeCache) -> None:
        self.cache = cache
        self.terms = Terms()
        self._wanted = False

    def ask(self, prefix: bytes, message: bytes, now: float) -> tuple[bytes | None, bool]:
        """Returns (cached response or None, whether the read is serializable) for the client's original request."""
        cache = self.cache
        kept = cache.get(prefix, message, now)
        if kept is not None:
            return kept, True
        if not is_serializable(message):
            return None, False
        self._wanted = True
        cache.misses += 1
        return None, True

    def on_range(
        self,
        prefix: bytes,
        message: bytes,
        request: bytes,
        reply: bytes,
        shown: bytes,
        now: float,
        *,
        is_for_all: bool = True,
    ) -> None:
        """Handles a Range response, and caches it if `is_for_all`. `message` and `shown` are the client's request and
        response; `request` and `reply` are the member's, whose keys include the namespace."""
        cache = self.cache
        self.terms.head = reply[:HEAD_BYTES]
        if not self._wanted and not cache.listens:
            cache.saw(header_revision(reply))
            return
        kept_for = message if is_serializable(message) else serializable(message)
        if is_for_all and cache.confirm((prefix, kept_for), shown, now):
            return
        revision = header_revision(reply)
        try:
            asked = RangeRequest.FromString(request)
            found = RangeResponse.FromString(reply) if len(reply) <= LOOK_BYTES else None
        except DecodeError:
            return  # the client cannot parse it either
        if asked.revision <= 0:
            self._saw_range(asked, found, revision)
        if is_for_all:
            cache.put(
                (prefix, kept_for),
                asked.key,
                asked.range_end,
                revision,
                shown,
                now,
                at_revision=max(asked.revision, 0),
            )
        cache.saw(revision)

    def on_first_part(self, path: str, message: bytes) -> None:
        """Handles the first response of a streaming call."""
        if path == paths.RANGE_STREAM:
            revision = RangeStreamResponse.FromString(message).range_response.header.revision
            self.cache.saw_range(b"\0", b"\0", revision)  # regardless of the requested range
            self.cache.saw(revision)
        else:
            self.on_reply(path, b"", message)

    def on_events(self, message: bytes) -> None:
        """Handles a WatchResponse with full keys, before it is delivered."""
        cache = self.cache
        self.terms.head = message[:HEAD_BYTES]
        if not cache.listens:
            cache.saw(header_revision(message))
            return
        for event in WatchResponse.FromString(message).events:
            cache.saw_key(event.kv.key, event.kv.mod_revision)
            cache.saw(event.kv.mod_revision)

    def on_reply(self, path: str, request: bytes, reply: bytes) -> None:
        """Handles the response to any call but Range, with full keys."""
        cache = self.cache
        self.terms.head = reply[:HEAD_BYTES]
        revision = header_revision(reply)
        cache.saw(revision)
        if cache.listens:
            lesson = ON_SUCCESS.get(path)
            if lesson is not None:
                try:
                    lesson(self, request, reply, revision)
                except DecodeError:
                    cache.clear()  # the effect of the call is unknown

    def on_failure(self, path: str, request: bytes, code: int, text: str) -> None:
        """Handles a failed call."""
        if code == errors.COMPACTED.code and text == errors.COMPACTED.message:
            if path == paths.RANGE:
                self.cache.saw_compaction(RangeRequest.FromString(request).revision + 1)
        elif code == errors.USER_EMPTY.code and text == errors.USER_EMPTY.message:
            self.cache.clear()  # authentication was enabled: cached responses are no longer public
        elif not was_rejected(code, text) and path in ON_SUCCESS and self.cache.listens:
            loss = ON_UNKNOWN_OUTCOME.get(path)
            if loss is None:
                self.cache.clear()
                return
            try:
                loss(self, request)
            except DecodeError:
                return  # the member could not parse it either

    def _saw_range(self, asked: RangeRequest, found: RangeResponse | None, revision: int) -> None:
        """`found` is None if the response was not parsed."""
        if asked.range_end:
            self.cache.saw_range(asked.key, asked.range_end, revision)
        else:
            # Entries cached since the key's last change are still valid.
            since = found.kvs[0].mod_revision if found is not None and found.kvs else revision
            self.cache.saw_key(asked.key, since)

    # Invalidation after each kind of successful call.

    def put(self, request: bytes, _reply: bytes, revision: int) -> None:
        self.cache.saw_key(PutRequest.FromString(request).key, revision)

    def delete_range(self, request: bytes, _reply: bytes, revision: int) -> None:
        asked = DeleteRangeRequest.FromString(request)
        self.cache.saw_range(asked.key, asked.range_end, revision)

    def txn(self, request: bytes, reply: bytes, revision: int) -> None:
        self._txn(TxnRequest.FromString(request), TxnResponse.FromString(reply), revision)

    def _txn(self, request: TxnRequest, reply: TxnResponse, revision: int) -> None:
        operations = request.success if reply.succeeded else request.failure
        for operation, answer in zip(operations, reply.responses, strict=False):
            match operation.WhichOneof("request"):
                case "request_put":
                    self.cache.saw_key(operation.request_put.key, revision)
                case "request_delete_range":
                    asked = operation.request_delete_range
                    self.cache.saw_range(asked.key, asked.range_end, revision)
                case "request_range" if operation.request_range.revision <= 0:
                    self._saw_range(operation.request_range, answer.response_range, revision)
                case "request_txn":
                    self._txn(operation.request_txn, answer.response_txn, revision)

    def compact(self, request: bytes, _reply: bytes, _revision: int) -> None:
        self.cache.saw_compaction(CompactionRequest.FromString(request).revision)

    def revoke(self, _request: bytes, _reply: bytes, revision: int) -> None:
        # Any key may have been attached to the lease after it was cached.
        self.cache.saw_range(b"\0", b"\0", revision)

    def lock(self, _request: bytes, reply: bytes, revision: int) -> None:
        self.cache.saw_key(LockResponse.FromString(reply).key, revision)

    def unlock(self, request: bytes, _reply: bytes, revision: int) -> None:
        self.cache.saw_key(UnlockRequest.FromString(request).key, revision)

    def campaign(self, _request: bytes, reply: bytes, revision: int) -> None:
        self.cache.saw_key(CampaignResponse.FromString(reply).leader.key, revision)

    def proclaim(self, request: bytes, _reply: bytes, revision: int) -> None:
        self.cache.saw_key(ProclaimRequest.FromString(request).leader.key, revision)

    def resign(self, request: bytes, _reply: bytes, revision: int) -> None:
        self.cache.saw_key(ResignRequest.FromString(request).leader.key, revision)

    def permissions(self, _request: bytes, _reply: bytes, _revision: int) -> None:
        self.cache.clear()

    # Invalidation after a failed call.

    def lost_put(self, request: bytes) -> None:
        self.cache.lost_sight(PutRequest.FromString(request).key, b"")

    def lost_delete(self, request: bytes) -> None:
        asked = DeleteRangeRequest.FromString(request)
        self.cache.lost_sight(asked.key, asked.range_end)


ON_SUCCESS: Final[dict[str, Callable[[Invalidator, bytes, bytes, int], None]]] = {
    paths.PUT: Invalidator.put,
    paths.DELETE_RANGE: Invalidator.delete_range,
    paths.TXN: Invalidator.txn,
    paths.COMPACT: Invalidator.compact,
    paths.LEASE_REVOKE: Invalidator.revoke,
    paths.LOCK: Invalidator.lock,
    paths.UNLOCK: Invalidator.unlock,
    paths.CAMPAIGN: Invalidator.campaign,
    paths.PROCLAIM: Invalidator.proclaim,
    paths.RESIGN: Invalidator.resign,
    **dict.fromkeys(paths.PERMISSION_CHANGES, Invalidator.permissions),
}
"""Invalidation handlers by gRPC path. Each takes (request, response, revision)."""

ON_UNKNOWN_OUTCOME: Final[dict[str, Callable[[Invalidator, bytes], None]]] = {
    paths.PUT: Invalidator.lost_put,
    paths.DELETE_RANGE: Invalidator.lost_delete,
}
"""Invalidation handlers for writes with an unknown outcome. Writes not listed invalidate everything."""
