"""Tokens and passwords, and users who are changed while they are at work: rows of behaviour.md, section 16."""

from __future__ import annotations

import json
import re
import urllib.error
import urllib.request

import pytest

from kvorum import errors
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.auth_pb2 import UserAddOptions
from kvorum.pb.election_pb2 import CampaignRequest, LeaderRequest
from kvorum.pb.lock_pb2 import LockRequest, UnlockRequest
from kvorum.pb.rpc_pb2 import (
    AuthenticateRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from loadtest.harness.launcher import wait_until
from tests.calls import OK, Api, WatchStream
from tests.differential.realm import Realm, both, read
from tests.differential.side import differs, events

GET = RangeRequest(key=b"a")
DENIED = errors.PERMISSION_DENIED
NO_PASSWORD = UserAddOptions(no_password=True)
A8 = Status(Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
HASH = "JDJhJDA0JGRYM3FGZ3VDZkFoVVF2Yi8xOG1kbU9ELmZhdGZqN0EwLktGVnFPTFpIL2lZYlVNYTFpdkZH"
"""Of the password `other`: base64 of bcrypt's own text."""


def test_A10_the_form_of_a_simple_token(realm: Realm) -> None:
    realm.add_user("alice")
    first, second = (realm.token("alice", "secret") for _ in range(2))
    assert re.fullmatch(r"[a-zA-Z]{16}\.[0-9]+", first)
    assert first[:16] != second[:16]
    assert int(first[17:]) < int(second[17:])


def test_A11_what_ends_a_token_and_what_does_not(realm: Realm) -> None:
    alice = realm.user("alice", read(b"a"))
    realm(AuthRoleGrantPermissionRequest(name="alice", perm=read(b"b")))
    assert alice.status(GET) == OK
    realm(AuthUserRevokeRoleRequest(name="alice", role="alice"))
    assert alice.status(GET) == errors.PERMISSION_DENIED
    realm(AuthUserGrantRoleRequest(user="alice", role="alice"))
    assert alice.status(GET) == OK
    realm(AuthUserChangePasswordRequest(name="alice", password="new"))
    assert alice.status(GET) == errors.INVALID_AUTH_TOKEN
    alice = realm.log_in("alice", "new")
    realm(AuthUserDeleteRequest(name="alice"))
    assert alice.status(GET) == errors.INVALID_AUTH_TOKEN
    realm.add_user("alice", roles=["alice"])
    assert alice.status(GET) == errors.INVALID_AUTH_TOKEN


def test_A15_where_a_token_stands(realm: Realm) -> None:
    realm.add_user("alice", read(b"a"))
    token = realm.token("alice", "secret")
    assert realm.bearing(token, "token").status(GET) == OK
    assert realm.bearing(token, "authorization").status(GET) == OK
    both_given = Api(realm.address, metadata=[("authorization", "wrong"), ("token", token)])
    with both_given:
        assert both_given.status(GET) == OK


@differs("X24")
def test_A15_the_word_bearer_may_stand_before_it(realm: Realm) -> None:
    realm.add_user("alice", read(b"a"))
    assert realm.bearing(f"Bearer {realm.token('alice', 'secret')}", "authorization").status(GET) == OK


@pytest.mark.parametrize("token", ["", "wrong", "abcdefghijklmnop.1", "abcdefghijklmnop.", ".1", "a.b.c"])
def test_A16_what_is_no_token(realm: Realm, token: str) -> None:
    assert realm.bearing(token).status(GET) == errors.INVALID_AUTH_TOKEN


def test_J21_the_header_of_a_call_as_json(realm: Realm) -> None:
    alice = realm.user("alice", read(b"a"))
    token = str(alice.metadata[0][1])

    def status(authorization: str | None) -> int:
        headers = {} if authorization is None else {"Authorization": authorization}
        url = f"http://{realm.address}/v3/kv/range"
        request = urllib.request.Request(url, b'{"key": "YQ=="}', headers, method="POST")
        try:
            with urllib.request.urlopen(request, timeout=20) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    assert [status(token), status(None), status("wrong")] == [200, 400, 401]


@differs("X25")
def test_A18_while_users_are_off_a_token_means_nothing(realm_off: Realm) -> None:
    assert realm_off.bearing("wrong").status(GET) == OK


def test_A36_A58_pages_outside_of_the_api_want_no_user(realm: Realm) -> None:
    with urllib.request.urlopen(f"http://{realm.address}/health", timeout=20) as answer:
        assert json.load(answer)["health"] == "true"
    with urllib.request.urlopen(f"http://{realm.address}/version", timeout=20) as answer:
        assert answer.status == 200


def test_A58_a_lease_ends_without_a_user(realm: Realm) -> None:
    lease = realm(LeaseGrantRequest(TTL=1)).ID
    realm(PutRequest(key=b"a", lease=lease))
    wait_until(lambda: not realm(GET).count, "the lease to end")


def test_A51_A52_A53_hashes_in_requests(realm: Realm) -> None:
    def login(name: str, password: str) -> Status:
        return realm.nobody.status(AuthenticateRequest(name=name, password=password))

    realm(AuthUserAddRequest(name="alice", password="secret", hashedPassword=HASH))
    assert login("alice", "secret") == OK
    assert login("alice", "other") == errors.AUTH_FAILED
    realm(AuthUserChangePasswordRequest(name="alice", password="new", hashedPassword=HASH))
    assert login("alice", "new") == OK
    realm(AuthUserChangePasswordRequest(name="alice", hashedPassword=HASH))
    assert login("alice", "other") == OK
    realm(AuthUserChangePasswordRequest(name="alice"))
    for password in ("", "new", "other"):
        assert login("alice", password) == errors.AUTH_FAILED


def test_A54_the_password_of_a_user_without_one_cannot_be_set(realm: Realm) -> None:
    realm(AuthUserAddRequest(name="bob", options=NO_PASSWORD))
    realm(AuthUserChangePasswordRequest(name="bob", password="secret"))
    assert realm.nobody.status(AuthenticateRequest(name="bob", password="secret")) == A8


def unknown(status: Status) -> Status:
    """An error within Lock and Election (LE10)."""
    return Status(Code.UNKNOWN, status.message)


@differs("X3")
def test_A21_RS13_the_same_for_a_stream(realm: Realm) -> None:
    alice = realm.user("alice", read(b"b"))
    assert len(list(alice.stream(RangeRequest(key=b"b")))) == 1
    with pytest.raises(ApiError) as denied:
        list(alice.stream(RangeRequest(key=b"a")))
    assert denied.value.status == DENIED
    with pytest.raises(ApiError) as nobody:
        list(realm.nobody.stream(RangeRequest(key=b"b")))
    assert nobody.value.status == errors.USER_EMPTY


def create(stream: WatchStream, key: bytes, range_end: bytes = b"") -> WatchResponse:
    seen = len([reply for reply in stream.replies if reply.created])
    stream.send(WatchRequest(create_request=WatchCreateRequest(key=key, range_end=range_end)))
    return stream.wait(lambda replies: [reply for reply in replies if reply.created][seen:])[0]


def test_A30_W24_rights_are_looked_at_when_a_watch_is_created(realm: Realm) -> None:
    """Also those of a user who goes meanwhile."""
    alice = realm.user("alice", read(b"a"))
    with alice.watch(alice.metadata) as stream:
        created = create(stream, b"a")
        assert not created.canceled
        for change in (
            AuthUserRevokeRoleRequest(name="alice", role="alice"),
            AuthUserChangePasswordRequest(name="alice", password="new"),
            AuthUserDeleteRequest(name="alice"),
        ):
            realm(change)
            realm(PutRequest(key=b"a", value=type(change).__name__.encode()))
        seen = events(stream, 3, created.watch_id)
        assert [event.kv.value for event in seen][-1] == b"AuthUserDeleteRequest"


def test_A31_locks_and_elections_act_as_their_caller(realm: Realm) -> None:
    alice = realm.user("alice", both(b"a/", b"a0"))
    lease = alice(LeaseGrantRequest(TTL=3600)).ID
    key = alice(LockRequest(name=b"a", lease=lease)).key
    assert alice.status(UnlockRequest(key=key)) == OK
    assert alice.status(CampaignRequest(name=b"a", lease=lease)) == OK
    for request in (
        LockRequest(name=b"b", lease=lease),
        UnlockRequest(key=b"b/1"),
        CampaignRequest(name=b"b", lease=lease),
        LeaderRequest(name=b"b"),
    ):
        assert alice.status(request) == unknown(DENIED), request
        assert realm.nobody.status(request) == unknown(errors.USER_EMPTY), request
