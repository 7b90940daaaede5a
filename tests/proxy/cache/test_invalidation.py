"""How responses invalidate the cache, and Range calls through it."""

from __future__ import annotations

from typing import Any, cast

import pytest

from kvorum import errors
from kvorum.base.protocol.methods import (
    CAMPAIGN,
    DELETE_RANGE,
    LEASE_REVOKE,
    LOCK,
    PROCLAIM,
    PUT,
    RANGE_STREAM,
    RESIGN,
    ROLE_REVOKE_PERMISSION,
    TXN,
    UNLOCK,
)
from kvorum.base.wire.grpc.calls import CallHandler
from kvorum.errors import Code
from kvorum.pb.election_pb2 import CampaignResponse, LeaderKey, ProclaimRequest, ProclaimResponse, ResignRequest
from kvorum.pb.lock_pb2 import LockResponse, UnlockRequest, UnlockResponse
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import (
    AuthRoleAddResponse,
    DeleteRangeRequest,
    PutRequest,
    PutResponse,
    RangeResponse,
    RangeStreamResponse,
)
from kvorum.proxy.cache.invalidation import (
    header_revision,
    is_serializable,
    parse_single_key_range,
    to_linearizable,
    to_serializable,
)
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.namespaces.namespace import Namespace
from tests.proxy.cache.cached_proxy import Proxy, header, range_reply, range_request


@pytest.mark.parametrize("revision", [0, 1, 127, 128, 1 << 40, (1 << 63) - 1])
def test_header_revision_is_parsed_from_reply(revision: int) -> None:
    assert header_revision(PutResponse(header=header(revision)).SerializeToString()) == revision


@pytest.mark.parametrize("reply", [b"", b"\n", PutResponse(prev_kv=KeyValue(key=b"k")).SerializeToString()])
def test_header_revision_is_0_without_header(reply: bytes) -> None:
    assert header_revision(reply) == 0


def test_range_requests_are_classified_from_raw_bytes() -> None:
    assert parse_single_key_range(range_request(b"k")) == b"k"
    for other in (
        range_request(b"k", limit=1),
        range_request(b"k" * 128),
        range_request(b"k") + range_request(b"l"),
        b"\n\x00",
        b"",
        b"\n",
    ):
        assert parse_single_key_range(other) is None
    assert is_serializable(range_request(b"k", serializable=True))
    assert not is_serializable(range_request(b"8\x01"))
    assert not is_serializable(b"8\x01\xff")
    for request in (
        range_request(b"k"),
        range_request(b"k", range_end=b"l", limit=5, keys_only=True),
        range_request(b"8\x01"),
    ):
        assert is_serializable(to_serializable(request))
        assert to_linearizable(to_serializable(request)) == request


@pytest.fixture
def proxy() -> Proxy:
    return Proxy()


def test_repeated_serializable_read_is_served_from_cache(proxy: Proxy) -> None:
    reply = range_reply(5, b"k")
    assert proxy.read(range_request(b"k", serializable=True), reply) == reply
    assert proxy.read(range_request(b"k", serializable=True)) == reply
    assert (proxy.cache.hits, proxy.cache.misses, len(proxy.cache)) == (1, 1, 1)


def test_linearizable_read_goes_upstream_and_refreshes_cache(proxy: Proxy) -> None:
    proxy.cache_key(b"other")
    reply = range_reply(6, b"k")
    assert proxy.read(range_request(b"k"), reply) == reply
    assert proxy.read(range_request(b"k")) is None and len(proxy.upstream.calls) == 1
    assert proxy.upstream.respond(reply) == range_request(b"k")
    proxy.connection.responses.clear()
    assert proxy.read(range_request(b"k", serializable=True)) == reply
    assert proxy.cache.misses == 1


def test_nothing_is_cached_before_first_serializable_read(proxy: Proxy) -> None:
    proxy.read(range_request(b"k"), range_reply(6, b"k"))
    assert len(proxy.cache) == 0 and proxy.cache.max_revision == 6


def test_namespaced_entry_is_invalidated_by_its_prefixed_key_only(proxy: Proxy) -> None:
    proxy.caller = Caller("", False, (), Namespace(b"ns/"), None)
    message = range_request(b"k", serializable=True)
    response = proxy.read(message, range_reply(5, b"ns/k"))
    assert response is not None and RangeResponse.FromString(response).kvs[0].key == b"k"
    assert proxy.read(message) == response
    proxy.invalidator.on_reply(PUT, PutRequest(key=b"k").SerializeToString(), range_reply(6))
    assert proxy.is_cached(message)
    proxy.invalidator.on_reply(PUT, PutRequest(key=b"ns/k").SerializeToString(), range_reply(6))
    assert not proxy.is_cached(message)


def test_read_requiring_leader_bypasses_cache(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    proxy.caller = Caller("", True, ((b"hasleader", b"true"),), None, None)
    assert proxy.read(message) is None and len(proxy.upstream.calls) == 1


@pytest.mark.parametrize(("token", "hasleader"), [("t", False), ("", True)])
def test_authenticated_or_require_leader_read_is_not_cached_but_invalidates(
    proxy: Proxy, token: str, hasleader: bool
) -> None:
    """A user's permissions may have changed at any member (A21)."""
    message = proxy.cache_key(b"k", revision=5)
    anonymous, proxy.caller = proxy.caller, Caller(token, hasleader, (), None, None)
    for _ in range(2):
        assert proxy.read(message, range_reply(7, b"k", mod_revision=7)) == range_reply(7, b"k", mod_revision=7)
    proxy.caller = anonymous
    assert not proxy.is_cached(message), "it is older than a response that a client has seen"


def test_upstream_and_caller_resolution_errors_reach_the_client(proxy: Proxy) -> None:
    proxy.handler(proxy.connection(3), proxy.head, range_request(b"k"))
    proxy.upstream.respond(b"", *errors.NO_LEADER)
    proxy.rejection = errors.PERMISSION_DENIED
    proxy.handler(proxy.connection(5), proxy.head, range_request(b"k"))
    assert proxy.connection.responses == [(3, *errors.NO_LEADER), (5, *errors.PERMISSION_DENIED)]


def test_compacted_error_evicts_cached_historical_reads(proxy: Proxy) -> None:
    old = proxy.cache_key(b"k", revision=3)
    past = range_request(b"k", serializable=True, revision=2)
    proxy.read(past, range_reply(5, b"k"))
    assert proxy.is_cached(past)
    proxy.handler(proxy.connection(1), proxy.head, range_request(b"x", revision=2))
    proxy.upstream.respond(b"", *errors.COMPACTED)
    assert not proxy.is_cached(past) and proxy.is_cached(old)


def test_user_empty_error_clears_cache(proxy: Proxy) -> None:
    """Authentication is now enabled, so earlier anonymous responses may no longer be served."""
    first, other = proxy.cache_key(b"k"), proxy.cache_key(b"l")
    proxy.handler(proxy.connection(1), proxy.head, range_request(b"x"))
    proxy.upstream.respond(b"", *errors.USER_EMPTY)
    assert not proxy.is_cached(first) and not proxy.is_cached(other)


@pytest.mark.parametrize(("code", "is_retained"), [(Code.UNAVAILABLE, False), (Code.PERMISSION_DENIED, True)])
def test_failed_write_evicts_its_key_only_if_outcome_is_unknown(proxy: Proxy, code: Code, is_retained: bool) -> None:
    first, other = proxy.cache_key(b"k"), proxy.cache_key(b"l")
    outcomes: list[tuple[int, str, bytes]] = []
    request = PutRequest(key=b"k").SerializeToString()
    proxy.transport.call(PUT, request, lambda *outcome: outcomes.append(outcome), None, None)
    proxy.upstream.respond(b"", code, "text")
    assert outcomes == [(code, "text", b"")]
    assert proxy.is_cached(first) is is_retained and proxy.is_cached(other)


def test_failed_unparsable_write_leaves_cache_unchanged(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    proxy.invalidator.on_failure(PUT, b"\xff", Code.INTERNAL, "grpc: error unmarshalling request: …")
    assert proxy.is_cached(message)


def test_unparsable_write_reply_clears_cache(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    proxy.invalidator.on_reply(TXN, b"", b"\x0a\x02\x18\x06\xff")
    assert not proxy.is_cached(message)


@pytest.mark.parametrize("reply", [b"\xff", b"\x0a\x01\xff", b"\x0a\x02\x18\x06\xff"])
def test_unparsable_read_reply_is_forwarded_and_not_cached(proxy: Proxy, reply: bytes) -> None:
    proxy.cache_key(b"other")
    message = range_request(b"k", serializable=True)
    assert proxy.read(message, reply) == reply
    assert not proxy.is_cached(message)


def test_delete_range_or_txn_with_unknown_outcome_evicts_entries(proxy: Proxy) -> None:
    first, other = proxy.cache_key(b"a"), proxy.cache_key(b"z")
    request = DeleteRangeRequest(key=b"a", range_end=b"b").SerializeToString()
    proxy.invalidator.on_failure(DELETE_RANGE, request, Code.UNAVAILABLE, "")
    assert not proxy.is_cached(first) and proxy.is_cached(other)
    proxy.invalidator.on_failure(TXN, b"", Code.UNAVAILABLE, "")
    assert not proxy.is_cached(other)


LEADER = LeaderKey(key=b"k")


@pytest.mark.parametrize(
    ("path", "request_", "reply"),
    [
        (UNLOCK, UnlockRequest(key=b"k"), UnlockResponse(header=header(9))),
        (LOCK, UnlockRequest(), LockResponse(header=header(9), key=b"k")),
        (CAMPAIGN, UnlockRequest(), CampaignResponse(header=header(9), leader=LEADER)),
        (PROCLAIM, ProclaimRequest(leader=LEADER), ProclaimResponse(header=header(9))),
        (RESIGN, ResignRequest(leader=LEADER), ProclaimResponse(header=header(9))),
    ],
)
def test_lock_and_election_calls_evict_their_keys(proxy: Proxy, path: str, request_: Any, reply: Any) -> None:
    first, other = proxy.cache_key(b"k"), proxy.cache_key(b"l")
    proxy.invalidator.on_reply(path, request_.SerializeToString(), reply.SerializeToString())
    assert not proxy.is_cached(first) and proxy.is_cached(other)


def test_permission_change_clears_cache(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    reply = AuthRoleAddResponse(header=header(5)).SerializeToString()
    proxy.transport.call(ROLE_REVOKE_PERMISSION, b"", lambda *_: None, None, None)
    proxy.upstream.respond(reply)
    assert not proxy.is_cached(message)


def test_lease_revoke_evicts_all_older_entries(proxy: Proxy) -> None:
    missing, present = range_request(b"a", serializable=True), range_request(b"b", serializable=True)
    proxy.read(missing, range_reply(5))
    proxy.read(present, range_reply(6, b"b"))
    proxy.invalidator.on_reply(LEASE_REVOKE, b"", range_reply(5))  # of a lease without keys: no new revision
    assert proxy.is_cached(missing) and proxy.is_cached(present)
    proxy.invalidator.on_reply(LEASE_REVOKE, b"", range_reply(7))
    assert not proxy.is_cached(missing) and not proxy.is_cached(present)


def test_read_evicts_older_range_entry_only_if_key_has_changed(proxy: Proxy) -> None:
    prefix = range_request(b"k", range_end=b"l", serializable=True)
    proxy.read(prefix, range_reply(5, b"k"))
    proxy.read(range_request(b"k"), range_reply(9, b"k", mod_revision=5))
    assert proxy.is_cached(prefix)
    proxy.read(range_request(b"k"), range_reply(9, b"k", mod_revision=6))
    assert not proxy.is_cached(prefix)


def test_range_stream_invalidates_cache_at_revision_of_first_part(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    parts: list[bytes] = []

    class Handler:
        def on_message(self, message: bytes) -> None:
            parts.append(message)

        def on_end(self, *_: Any) -> None:
            parts.append(b"end")

        def on_writable(self) -> None: ...

    handler = cast(Any, proxy.transport.open(RANGE_STREAM, cast(CallHandler, Handler()), None, None))
    first = RangeStreamResponse(range_response=RangeResponse(header=header(6))).SerializeToString()
    second = RangeStreamResponse().SerializeToString()
    handler.on_message(first)
    handler.on_message(second)
    handler.on_end(0, "", {})
    assert parts == [first, second, b"end"]
    assert not proxy.is_cached(message) and proxy.cache.max_revision == 6


def test_serializable_ordering_retries_stale_response_as_linearizable() -> None:
    proxy = Proxy(ordered=True)
    proxy.read(range_request(b"other"), range_reply(9, b"other"))
    message = range_request(b"k", range_end=b"l", serializable=True)
    proxy.handler(proxy.connection(1), proxy.head, message)
    proxy.upstream.respond(range_reply(8, b"k"))
    assert proxy.connection.responses == []
    assert proxy.upstream.respond(range_reply(9, b"k")) == range_request(b"k", range_end=b"l")
    assert proxy.connection.responses == [(1, range_reply(9, b"k"))]


def test_stale_response_is_forwarded_uncached_without_serializable_ordering(proxy: Proxy) -> None:
    proxy.read(range_request(b"other", serializable=True), range_reply(9, b"other"))
    message = range_request(b"k", serializable=True)
    assert proxy.read(message, range_reply(8, b"k")) == range_reply(8, b"k")
    assert not proxy.is_cached(message)


def test_nospace_write_error_evicts_its_key(proxy: Proxy) -> None:
    message = proxy.cache_key(b"k")
    proxy.invalidator.on_failure(PUT, PutRequest(key=b"k").SerializeToString(), *errors.NO_SPACE)
    assert not proxy.is_cached(message)
