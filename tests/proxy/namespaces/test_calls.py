"""Calls through a namespace, method by method."""

from collections.abc import Iterator
from typing import Any

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from kvorum.base.protocol.prefixes import ForeignKeyError, strip_watch
from kvorum.errors import ApiError, Code
from kvorum.pb import election_pb2, identity_pb2, lock_pb2, rpc_pb2, usage_pb2
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.election_pb2 import (
    CampaignRequest,
    CampaignResponse,
    LeaderKey,
    LeaderRequest,
    LeaderResponse,
    ProclaimRequest,
    ResignRequest,
)
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.rpc_pb2 import (
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    DeleteRangeRequest,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RangeStreamResponse,
    ResponseHeader,
    TxnRequest,
    TxnResponse,
    WatchResponse,
)
from kvorum.proxy.namespaces.calls import REWRITES
from kvorum.proxy.namespaces.lease import has_foreign_keys
from kvorum.proxy.namespaces.namespace import Namespace

NAMESPACE = Namespace(b"t/")
HEADER = ResponseHeader(cluster_id=1, member_id=2, revision=3, raft_term=4)
KV, AUTH = "/etcdserverpb.KV/", "/etcdserverpb.Auth/"
LOCK, ELECTION = "/v3lockpb.Lock/", "/v3electionpb.Election/"


def encoded_rewrite(path: str, message: bytes):
    request, strip = REWRITES[path].apply(NAMESPACE, message)
    return request.SerializeToString(), strip


def prefixed_request(path: str, request: Any) -> Any:
    message, _ = encoded_rewrite(path, request.SerializeToString())
    return type(request).FromString(message)


def stripped_reply(path: str, request: Any, reply: Any) -> Any:
    _, strip = encoded_rewrite(path, request.SerializeToString())
    assert strip is not None
    return type(reply).FromString(strip(NAMESPACE, reply.SerializeToString()))


def fields_of(message: Descriptor, seen: set[str]) -> Iterator[FieldDescriptor]:
    """All fields of a message and of those within it."""
    if message.full_name in seen:
        return
    seen.add(message.full_name)
    for field in message.fields:
        yield field
        if field.message_type is not None:
            yield from fields_of(field.message_type, seen)


def test_every_method_that_carries_keys_is_rewritten() -> None:
    """Keys and lock names are the API's bytes fields; a method that has one and is not rewritten would leak."""
    with_bytes = set()
    for file in (rpc_pb2, lock_pb2, election_pb2, usage_pb2, identity_pb2):
        for service in file.DESCRIPTOR.services_by_name.values():
            for method in service.methods:
                fields = [*fields_of(method.input_type, set()), *fields_of(method.output_type, set())]
                if any(field.type == FieldDescriptor.TYPE_BYTES for field in fields):
                    with_bytes.add(f"/{service.full_name}/{method.name}")
    handled_elsewhere = {
        "/etcdserverpb.Watch/Watch",  # a bidirectional stream: see `watch.py`
        "/etcdserverpb.Maintenance/Snapshot",  # the whole store: denied to tenants
    }
    assert set(REWRITES) | handled_elsewhere == with_bytes


def test_put_prefixes_key_and_strips_prev_kv() -> None:
    assert prefixed_request(KV + "Put", PutRequest(key=b"k", value=b"v", lease=7)) == PutRequest(
        key=b"t/k", value=b"v", lease=7
    )
    reply = PutResponse(header=HEADER, prev_kv=KeyValue(key=b"t/k", value=b"t/", lease=7, version=2))
    assert stripped_reply(KV + "Put", PutRequest(key=b"k", prev_kv=True), reply) == PutResponse(
        header=HEADER, prev_kv=KeyValue(key=b"k", value=b"t/", lease=7, version=2)
    )


def test_reply_without_keys_is_not_parsed() -> None:
    for path, request in (
        ("Put", PutRequest(key=b"k")),
        ("DeleteRange", DeleteRangeRequest(key=b"k")),
        ("Range", RangeRequest(key=b"k", count_only=True)),
        ("Txn", TxnRequest(success=[{"request_put": PutRequest(key=b"k")}])),
        ("Txn", TxnRequest(failure=[{"request_txn": TxnRequest(success=[{"request_put": PutRequest(key=b"k")}])}])),
    ):
        assert encoded_rewrite(KV + path, request.SerializeToString())[1] is None


@pytest.mark.parametrize(
    "operation",
    [
        {"request_range": RangeRequest(key=b"k")},
        {"request_put": PutRequest(key=b"k", prev_kv=True)},
        {"request_delete_range": DeleteRangeRequest(key=b"k", prev_kv=True)},
        {"request_txn": TxnRequest(failure=[{"request_range": RangeRequest(key=b"k")}])},
    ],
)
def test_txn_reply_is_stripped_if_any_operation_may_return_a_key(operation: Any) -> None:
    for request in (TxnRequest(success=[operation]), TxnRequest(failure=[operation])):
        assert encoded_rewrite(KV + "Txn", request.SerializeToString())[1] is not None


def test_txn_keys_are_rewritten_at_every_nesting_depth() -> None:
    def request(key: bytes, end: bytes) -> TxnRequest:
        inner = TxnRequest(
            compare=[{"key": key, "range_end": end, "version": 1}], failure=[{"request_put": PutRequest(key=key)}]
        )
        return TxnRequest(
            compare=[{"key": key, "target": "VALUE", "value": b"v"}],
            success=[
                {"request_range": RangeRequest(key=key, range_end=end)},
                {"request_delete_range": DeleteRangeRequest(key=key, range_end=end)},
                {"request_txn": TxnRequest(success=[{"request_txn": inner}])},
            ],
        )

    assert prefixed_request(KV + "Txn", request(b"k", b"\0")) == request(b"t/k", b"t0")

    def reply(key: bytes) -> TxnResponse:
        kv = KeyValue(key=key, value=b"v")
        inner = TxnResponse(
            responses=[{"response_put": {"prev_kv": kv}}, {"response_delete_range": {"prev_kvs": [kv]}}]
        )
        return TxnResponse(
            header=HEADER, responses=[{"response_range": {"kvs": [kv, kv]}}, {"response_txn": inner}, {}]
        )

    assert stripped_reply(KV + "Txn", request(b"k", b"\0"), reply(b"t/k")) == reply(b"k")


def test_P7_T4_empty_keys_and_operations_are_forwarded_unprefixed() -> None:
    request = TxnRequest(compare=[{"version": 1}], success=[{}, {"request_range": RangeRequest(limit=3)}])
    assert prefixed_request(KV + "Txn", request) == request
    for path, empty in (("Range", RangeRequest(limit=1)), ("Put", PutRequest(value=b"v"))):
        assert prefixed_request(KV + path, empty) == empty
    assert prefixed_request(KV + "DeleteRange", DeleteRangeRequest(range_end=b"\0")) == DeleteRangeRequest()


def test_last_of_duplicate_key_fields_wins_and_is_prefixed() -> None:
    message = PutRequest(key=b"a").SerializeToString() + PutRequest(key=b"b").SerializeToString()
    prefixed, _ = encoded_rewrite(KV + "Put", message)
    assert prefixed == PutRequest(key=b"t/b").SerializeToString()


def test_unknown_protobuf_fields_are_dropped() -> None:
    unknown = b"\xfa\x07\x03u/k"  # field 127
    request = PutRequest(key=b"k", prev_kv=True)
    prefixed, strip = encoded_rewrite(KV + "Put", request.SerializeToString() + unknown)
    assert prefixed == PutRequest(key=b"t/k", prev_kv=True).SerializeToString()
    assert strip is not None
    reply = PutResponse(header=HEADER).SerializeToString()
    assert strip(NAMESPACE, reply + unknown) == reply


def test_G8_unparsable_request_fails_with_internal() -> None:
    with pytest.raises(ApiError) as raised:
        encoded_rewrite(KV + "Put", b"\x0a\x7f")
    assert raised.value.status.code == Code.INTERNAL
    assert raised.value.status.message.startswith("grpc: error unmarshalling request: ")


def test_reply_with_key_outside_namespace_raises() -> None:
    with pytest.raises(ForeignKeyError):
        stripped_reply(KV + "Range", RangeRequest(key=b"k"), RangeResponse(kvs=[{"key": b"t/k"}, {"key": b"u/k"}]))


def test_RS6_range_stream_is_prefixed_and_stripped() -> None:
    path = KV + "RangeStream"
    request = RangeRequest(key=b"\0", range_end=b"\0")
    assert prefixed_request(path, request) == RangeRequest(key=b"t/\0", range_end=b"t0")
    part = RangeStreamResponse(range_response={"kvs": [{"key": b"t/k", "value": b"v"}]})
    assert stripped_reply(path, request, part) == RangeStreamResponse(
        range_response={"kvs": [{"key": b"k", "value": b"v"}]}
    )


def test_watch_event_keys_are_stripped() -> None:
    def reply(key: bytes) -> WatchResponse:
        put = Event(kv={"key": key, "value": b"2"}, prev_kv={"key": key, "value": b"1"})
        return WatchResponse(
            header=HEADER, watch_id=3, events=[put, Event(type=Event.DELETE, kv={"key": key}), Event(kv={"key": key})]
        )

    stripped = reply(b"t/k")
    strip_watch(NAMESPACE, stripped)
    assert stripped == reply(b"k")
    created = WatchResponse(header=HEADER, created=True)
    strip_watch(NAMESPACE, created)
    assert created == WatchResponse(header=HEADER, created=True)


def test_lease_time_to_live_returns_only_keys_in_namespace() -> None:
    path = "/etcdserverpb.Lease/LeaseTimeToLive"
    request = LeaseTimeToLiveRequest(ID=7, keys=True)
    assert prefixed_request(path, request) == request
    response = LeaseTimeToLiveResponse(header=HEADER, ID=7, TTL=3, grantedTTL=5, keys=[b"t/a", b"u/b", b"t/", b"t/c"])
    assert stripped_reply(path, request, response) == LeaseTimeToLiveResponse(
        header=HEADER, ID=7, TTL=3, grantedTTL=5, keys=[b"a", b"c"]
    )
    assert has_foreign_keys(NAMESPACE, response)
    assert not has_foreign_keys(NAMESPACE, LeaseTimeToLiveResponse(keys=[b"t/a"]))
    assert has_foreign_keys(NAMESPACE, LeaseTimeToLiveResponse(keys=[b"t/a", b"t/"]))
    assert encoded_rewrite(path, LeaseTimeToLiveRequest(ID=7).SerializeToString())[1] is None


def test_lock_names_and_keys_are_prefixed_and_stripped() -> None:
    assert prefixed_request(LOCK + "Lock", LockRequest(name=b"n", lease=7)) == LockRequest(name=b"t/n", lease=7)
    assert prefixed_request(LOCK + "Lock", LockRequest()) == LockRequest(name=b"t/")  # LE1: the key will be t//…
    assert stripped_reply(
        LOCK + "Lock", LockRequest(name=b"n"), LockResponse(header=HEADER, key=b"t/n/7")
    ) == LockResponse(header=HEADER, key=b"n/7")
    assert prefixed_request(LOCK + "Unlock", UnlockRequest(key=b"n/7")) == UnlockRequest(key=b"t/n/7")
    assert prefixed_request(LOCK + "Unlock", UnlockRequest()) == UnlockRequest()


def test_election_names_and_keys_are_prefixed_and_stripped() -> None:
    assert prefixed_request(ELECTION + "Campaign", CampaignRequest(name=b"n", value=b"v")) == CampaignRequest(
        name=b"t/n", value=b"v"
    )
    unprefixed, prefixed = (
        LeaderKey(name=b"n", key=b"n/7", rev=3, lease=7),
        LeaderKey(name=b"t/n", key=b"t/n/7", rev=3, lease=7),
    )
    assert stripped_reply(
        ELECTION + "Campaign", CampaignRequest(name=b"n"), CampaignResponse(header=HEADER, leader=prefixed)
    ) == CampaignResponse(header=HEADER, leader=unprefixed)
    assert prefixed_request(ELECTION + "Proclaim", ProclaimRequest(leader=unprefixed, value=b"v")) == ProclaimRequest(
        leader=prefixed, value=b"v"
    )
    assert prefixed_request(ELECTION + "Resign", ResignRequest(leader=unprefixed)) == ResignRequest(leader=prefixed)
    for path, missing in (("Proclaim", ProclaimRequest(value=b"v")), ("Resign", ResignRequest())):
        assert prefixed_request(ELECTION + path, missing) == missing
    for path in ("Leader", "Observe"):
        assert prefixed_request(ELECTION + path, LeaderRequest(name=b"n")) == LeaderRequest(name=b"t/n")
        found = LeaderResponse(header=HEADER, kv=KeyValue(key=b"t/n/7", value=b"v"))
        assert stripped_reply(ELECTION + path, LeaderRequest(name=b"n"), found) == LeaderResponse(
            header=HEADER, kv=KeyValue(key=b"n/7", value=b"v")
        )


def test_role_permissions_are_prefixed_and_clipped_to_namespace() -> None:
    grant = AuthRoleGrantPermissionRequest(name="r", perm=Permission(permType="WRITE", key=b"a", range_end=b"\0"))
    assert prefixed_request(AUTH + "RoleGrantPermission", grant) == AuthRoleGrantPermissionRequest(
        name="r", perm=Permission(permType="WRITE", key=b"t/a", range_end=b"t0")
    )
    without = AuthRoleGrantPermissionRequest(name="r")
    assert prefixed_request(AUTH + "RoleGrantPermission", without) == without
    assert prefixed_request(
        AUTH + "RoleRevokePermission", AuthRoleRevokePermissionRequest(role="r", key=b"a", range_end=b"c")
    ) == AuthRoleRevokePermissionRequest(role="r", key=b"t/a", range_end=b"t/c")
    prefixed = AuthRoleGetResponse(
        header=HEADER,
        perm=[
            Permission(permType="READ", key=b"a", range_end=b"c"),
            Permission(permType="WRITE", key=b"t/a"),
            Permission(key=b"s", range_end=b"t/m"),
            Permission(key=b"u/a", range_end=b"\0"),
        ],
    )
    assert stripped_reply(AUTH + "RoleGet", AuthRoleGetRequest(role="r"), prefixed) == AuthRoleGetResponse(
        header=HEADER, perm=[Permission(permType="WRITE", key=b"a"), Permission(key=b"\0", range_end=b"m")]
    )
