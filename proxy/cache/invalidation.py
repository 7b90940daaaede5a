"""Fills and invalidates the proxy's range cache from the calls that pass through the proxy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.protocol import methods as paths
from kvorum.base.upstream.replies import header_revision
from kvorum.client.leasing.guards import parse_single_key_range, was_rejected
from kvorum.pb.election_pb2 import CampaignResponse, ProclaimRequest, ResignRequest
from kvorum.pb.lock_pb2 import LockResponse, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthStatusResponse,
    CompactionRequest,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)
from kvorum.proxy.cache.range_cache import RangeCache
from kvorum.proxy.forward.terms import HEAD_BYTES, TermTracker
from kvorum.proxy.namespaces.kv import is_deeply_nested

SERIALIZABLE: Final = b"8\x01"
"""The encoding of `serializable = true` in a RangeRequest."""

MAX_PARSED_BYTES: Final = 4096
"""Larger responses are not parsed for revisions: that would cost more than it saves."""

MAX_VISITED_BYTES: Final = 256 << 10
"""A larger watch response invalidates all keys: visiting each of its events would delay other tenants."""

_AUTH_ERRORS: Final = frozenset(
    status.message for status in (errors.USER_EMPTY, errors.AUTH_FAILED, errors.AUTH_NOW_ENABLED)
)
"""Errors that show that authentication is enabled."""
_AUTH_CALLS: Final = frozenset({paths.AUTH_ENABLE, paths.AUTHENTICATE})
"""Calls whose success shows it."""
_USER_EMPTY: Final = errors.USER_EMPTY.message.encode()
_MAX_REJECTION_BYTES: Final = 256
"""A WatchResponse that rejects a watch is no longer."""


def shows_auth(path: str, code: int, text: str, reply: bytes) -> bool:
    """Whether the outcome of a call or stream shows that authentication is enabled, or may have been by this call."""
    if code:
        return text in _AUTH_ERRORS or (path == paths.AUTH_ENABLE and not was_rejected(code, text))
    if path == paths.AUTH_STATUS:
        try:
            return AuthStatusResponse.FromString(reply).enabled
        except DecodeError:
            return False  # the client cannot parse it either
    return path in _AUTH_CALLS


def is_serializable(request: bytes) -> bool:
    """Whether a RangeRequest is serializable. A byte search (40 ns) usually avoids the parse (0.5 us)."""
    if SERIALIZABLE not in request:
        return False
    try:
        return RangeRequest.FromString(request).serializable
    except DecodeError:
        return False


def to_serializable(message: bytes) -> bytes:
    """The serializable form of a RangeRequest, with fields in order as clients encode them."""
    if parse_single_key_range(message) is not None:
        return message + SERIALIZABLE
    parsed_request = RangeRequest.FromString(message)
    parsed_request.serializable = True
    return parsed_request.SerializeToString()


def to_linearizable(request: bytes) -> bytes:
    parsed = RangeRequest.FromString(request)
    parsed.serializable = False
    return parsed.SerializeToString()


class Invalidator:
    """Updates the cache from responses. Until the first serializable read it tracks only the revision."""

    def __init__(self, cache: RangeCache) -> None:
        self.cache = cache
        self.terms = TermTracker()
        self._has_serializable_reads = False
        self._public_at = cache.auth_signs

    @property
    def is_public(self) -> bool:
        """Whether a member has served an anonymous read since the last sign of authentication."""
        return self._public_at == self.cache.auth_signs

    def confirm_public(self, auth_signs: int) -> bool:
        """Takes the count from the start of a successful anonymous read. Returns whether its response may be cached."""
        if auth_signs != self.cache.auth_signs:
            return False
        self._public_at = auth_signs
        return True

    def on_outcome(self, path: str, code: int, text: str, reply: bytes) -> None:
        """Handles the end of any call or stream."""
        if shows_auth(path, code, text, reply):
            self.cache.on_auth_required()

    def lookup(self, prefix: bytes, message: bytes, now: float) -> tuple[bytes | None, bool]:
        """Returns (cached response or None, whether the read is serializable) for the client's original request."""
        cache = self.cache
        cached = cache.get(prefix, message, now)
        if cached is not None:
            return cached, True
        if not is_serializable(message):
            return None, False
        self._has_serializable_reads = True
        cache.misses += 1
        return None, True

    def on_range(
        self,
        prefix: bytes,
        message: bytes,
        request: bytes,
        reply: bytes,
        client_reply: bytes,
        now: float,
        *,
        is_shareable: bool = True,
    ) -> None:
        """Handles a Range response, and caches it if `is_shareable`. `message` and `client_reply` are the client's
        request and response; `request` and `reply` are the member's, whose keys include the namespace."""
        cache = self.cache
        self.terms.head = reply[:HEAD_BYTES]
        if not self._has_serializable_reads and not cache.needs_keys:
            cache.observe_revision(header_revision(reply))
            return
        cache_request = message if is_serializable(message) else to_serializable(message)
        if is_shareable and cache.renew((prefix, cache_request), client_reply, now):
            return
        revision = header_revision(reply)
        try:
            parsed_request = RangeRequest.FromString(request)
            response = RangeResponse.FromString(reply) if len(reply) <= MAX_PARSED_BYTES else None
        except DecodeError:
            return  # the client cannot parse it either
        if parsed_request.revision <= 0:
            self._observe_range(parsed_request, response, revision)
        if is_shareable:
            cache.put(
                (prefix, cache_request),
                parsed_request.key,
                parsed_request.range_end,
                revision,
                client_reply,
                now,
                at_revision=max(parsed_request.revision, 0),
            )
        cache.observe_revision(revision)

    def on_first_response(self, path: str, message: bytes) -> None:
        if path == paths.RANGE_STREAM:
            revision = RangeStreamResponse.FromString(message).range_response.header.revision
            self.cache.observe_range(b"\0", b"\0", revision)  # regardless of the requested range
            self.cache.observe_revision(revision)
        else:
            self.on_reply(path, b"", message)

    def on_events(self, message: bytes) -> None:
        """Handles a WatchResponse with full keys, before it is delivered."""
        cache = self.cache
        self.terms.head = message[:HEAD_BYTES]
        is_suspect = len(message) <= _MAX_REJECTION_BYTES and _USER_EMPTY in message
        if is_suspect and WatchResponse.FromString(message).canceled:
            cache.on_auth_required()
        if not cache.needs_keys:
            cache.observe_revision(header_revision(message))
            return
        if len(message) > MAX_VISITED_BYTES:
            self.on_unvisited(message)
            return
        for event in WatchResponse.FromString(message).events:
            cache.observe_key(event.kv.key, event.kv.mod_revision)
            cache.observe_revision(event.kv.mod_revision)

    def on_unvisited(self, start: bytes) -> None:
        """Handles a response, of which this is at least the start, as a change of all keys."""
        self.terms.head = start[:HEAD_BYTES]
        self.cache.observe_range(b"\0", b"\0", header_revision(start))
        self.cache.observe_revision(header_revision(start))

    def on_reply(self, path: str, request: bytes, reply: bytes) -> None:
        """Handles the response to any call but Range, with full keys."""
        cache = self.cache
        self.terms.head = reply[:HEAD_BYTES]
        revision = header_revision(reply)
        cache.observe_revision(revision)
        if path in _AUTH_CALLS:
            cache.on_auth_required()
        elif cache.needs_keys or path == paths.COMPACT:  # a response from before the compaction may still arrive
            invalidate = ON_SUCCESS.get(path)
            if invalidate is not None:
                try:
                    invalidate(self, request, reply, revision)
                except DecodeError:
                    cache.clear()  # the effect of the call is unknown

    def on_failure(self, path: str, request: bytes, code: int, text: str) -> None:
        if code == errors.COMPACTED.code and text == errors.COMPACTED.message:
            if path == paths.RANGE:
                self.cache.observe_compaction(RangeRequest.FromString(request).revision + 1)
        elif shows_auth(path, code, text, b""):
            self.cache.on_auth_required()
        elif not was_rejected(code, text) and path in ON_SUCCESS and self.cache.needs_keys:
            invalidate = ON_UNKNOWN_OUTCOME.get(path)
            if invalidate is None:
                self.cache.clear()
                return
            try:
                invalidate(self, request)
            except DecodeError:
                return  # the member could not parse it either

    def _observe_range(self, parsed_request: RangeRequest, response: RangeResponse | None, revision: int) -> None:
        if parsed_request.range_end:
            self.cache.observe_range(parsed_request.key, parsed_request.range_end, revision)
        else:
            # Entries cached since the key's last change are still valid.
            since = response.kvs[0].mod_revision if response is not None and response.kvs else revision
            self.cache.observe_key(parsed_request.key, since)

    # Invalidation after each kind of successful call.

    def after_put(self, request: bytes, _reply: bytes, revision: int) -> None:
        self.cache.observe_key(PutRequest.FromString(request).key, revision)

    def after_delete_range(self, request: bytes, _reply: bytes, revision: int) -> None:
        parsed_request = DeleteRangeRequest.FromString(request)
        self.cache.observe_range(parsed_request.key, parsed_request.range_end, revision)

    def after_txn(self, request: bytes, reply: bytes, revision: int) -> None:
        parsed_request = TxnRequest.FromString(request)
        if is_deeply_nested(parsed_request, len(request)):
            self.cache.observe_range(b"\0", b"\0", revision)
        else:
            self._invalidate_txn(parsed_request, TxnResponse.FromString(reply), revision)

    def _invalidate_txn(self, request: TxnRequest, reply: TxnResponse, revision: int) -> None:
        operations = request.success if reply.succeeded else request.failure
        for operation, response in zip(operations, reply.responses, strict=False):
            match operation.WhichOneof("request"):
                case "request_put":
                    self.cache.observe_key(operation.request_put.key, revision)
                case "request_delete_range":
                    parsed_request = operation.request_delete_range
                    self.cache.observe_range(parsed_request.key, parsed_request.range_end, revision)
                case "request_range" if operation.request_range.revision <= 0:
                    self._observe_range(operation.request_range, response.response_range, revision)
                case "request_txn":
                    self._invalidate_txn(operation.request_txn, response.response_txn, revision)

    def after_compact(self, request: bytes, _reply: bytes, _revision: int) -> None:
        self.cache.observe_compaction(CompactionRequest.FromString(request).revision)

    def after_revoke(self, _request: bytes, _reply: bytes, revision: int) -> None:
        # Any key may have been attached to the lease after it was cached.
        self.cache.observe_range(b"\0", b"\0", revision)

    def after_permission_change(self, _request: bytes, _reply: bytes, _revision: int) -> None:
        self.cache.clear()

    # Invalidation after a failed call.

    def after_unknown_put(self, request: bytes) -> None:
        self.cache.invalidate_range(PutRequest.FromString(request).key, b"")

    def after_unknown_delete(self, request: bytes) -> None:
        parsed_request = DeleteRangeRequest.FromString(request)
        self.cache.invalidate_range(parsed_request.key, parsed_request.range_end)


OnSuccess = Callable[[Invalidator, bytes, bytes, int], None]
"""Takes (request, response, revision)."""


def _after_one_key(key_of: Callable[[bytes, bytes], bytes]) -> OnSuccess:
    return lambda invalidator, request, reply, revision: invalidator.cache.observe_key(key_of(request, reply), revision)


ON_SUCCESS: Final[dict[str, OnSuccess]] = {
    paths.PUT: Invalidator.after_put,
    paths.DELETE_RANGE: Invalidator.after_delete_range,
    paths.TXN: Invalidator.after_txn,
    paths.COMPACT: Invalidator.after_compact,
    paths.LEASE_REVOKE: Invalidator.after_revoke,
    paths.LOCK: _after_one_key(lambda _, reply: LockResponse.FromString(reply).key),
    paths.UNLOCK: _after_one_key(lambda request, _: UnlockRequest.FromString(request).key),
    paths.CAMPAIGN: _after_one_key(lambda _, reply: CampaignResponse.FromString(reply).leader.key),
    paths.PROCLAIM: _after_one_key(lambda request, _: ProclaimRequest.FromString(request).leader.key),
    paths.RESIGN: _after_one_key(lambda request, _: ResignRequest.FromString(request).leader.key),
    **dict.fromkeys(paths.PERMISSION_CHANGES, Invalidator.after_permission_change),
}
"""Invalidation handlers by gRPC path."""

ON_UNKNOWN_OUTCOME: Final[dict[str, Callable[[Invalidator, bytes], None]]] = {
    paths.PUT: Invalidator.after_unknown_put,
    paths.DELETE_RANGE: Invalidator.after_unknown_delete,
}
"""Invalidation handlers for writes with an unknown outcome. Writes not listed invalidate everything."""
