"""Tokens, passwords, and changes to logged-in users: the rules of behaviour.md, section 16."""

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
from tests.differential.realm import Realm, read, read_write
from tests.differential.side import differs, wait_events
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.live

GET = RangeRequest(key=b"a")
DENIED = errors.PERMISSION_DENIED
NO_PASSWORD = UserAddOptions(no_password=True)
A8 = Status(Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
HASH = "JDJhJDA0JGRYM3FGZ3VDZkFoVVF2Yi8xOG1kbU9ELmZhdGZqN0EwLktGVnFPTFpIL2lZYlVNYTFpdkZH"
"""The hash of the password `other`: bcrypt's text form in base64."""


@pytest.mark.slow
def test_A10_simple_token_is_16_random_letters_and_an_increasing_index(realm: Realm) -> None:
    realm.add_user("alice")
    first, second = (realm.token("alice", "secret") for _ in range(2))
    assert re.fullmatch(r"[a-zA-Z]{16}\.[0-9]+", first)
    assert first[:16] != second[:16]
    assert int(first[17:]) < int(second[17:])


@pytest.mark.slow
def test_A11_token_is_invalidated_by_password_change_or_user_delete_not_role_change(realm: Realm) -> None:
    alice = realm.new_user_client("alice", read(b"a"))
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


def test_A15_token_is_read_from_token_or_authorization_metadata(realm: Realm) -> None:
    realm.add_user("alice", read(b"a"))
    token = realm.token("alice", "secret")
    assert realm.client_with_token(token, "token").status(GET) == OK
    assert realm.client_with_token(token, "authorization").status(GET) == OK
    both_headers = Api(realm.address, metadata=[("authorization", "wrong"), ("token", token)])
    with both_headers:
        assert both_headers.status(GET) == OK


@differs("X24")
def test_A15_token_with_bearer_prefix_is_accepted(realm: Realm) -> None:
    realm.add_user("alice", read(b"a"))
    assert realm.client_with_token(f"Bearer {realm.token('alice', 'secret')}", "authorization").status(GET) == OK


@pytest.mark.parametrize("token", ["", "wrong", "abcdefghijklmnop.1", "abcdefghijklmnop.", ".1", "a.b.c"])
def test_A16_malformed_or_unknown_token_is_rejected(realm: Realm, token: str) -> None:
    assert realm.client_with_token(token).status(GET) == errors.INVALID_AUTH_TOKEN


def test_J21_json_gateway_reads_token_from_authorization_header(realm: Realm) -> None:
    alice = realm.new_user_client("alice", read(b"a"))
    token = str(alice.metadata[0][1])

    def status(authorization: str | None) -> int:
        headers = {} if authorization is None else {"Authorization": authorization}
        url = f"http://{realm.address}/v3/kv/range"
        request = urllib.request.Request(url, b'{"key": "YQ=="}', headers, method="POST")
        try:
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as response:
                return int(response.status)
        except urllib.error.HTTPError as error:
            with error:
                return error.code

    assert [status(token), status(None), status("wrong")] == [200, 400, 401]


@differs("X25")
def test_A18_invalid_token_is_ignored_while_auth_is_disabled(realm_off: Realm) -> None:
    assert realm_off.client_with_token("wrong").status(GET) == OK


def test_A36_A58_health_and_version_endpoints_need_no_token(realm: Realm) -> None:
    with urllib.request.urlopen(f"http://{realm.address}/health", timeout=DEADLINE_S) as response:
        assert json.load(response)["health"] == "true"
    with urllib.request.urlopen(f"http://{realm.address}/version", timeout=DEADLINE_S) as response:
        assert response.status == 200


@pytest.mark.slow
def test_A58_lease_expires_while_auth_is_enabled(realm: Realm) -> None:
    lease = realm(LeaseGrantRequest(TTL=1)).ID
    realm(PutRequest(key=b"a", lease=lease))
    wait_until(lambda: not realm(GET).count, "the lease to expire")


def test_A51_A52_A53_hashed_password_is_used_only_if_plain_password_is_empty(realm: Realm) -> None:
    def login(name: str, password: str) -> Status:
        return realm.anonymous.status(AuthenticateRequest(name=name, password=password))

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


def test_A54_password_cannot_be_set_for_no_password_user(realm: Realm) -> None:
    realm(AuthUserAddRequest(name="bob", options=NO_PASSWORD))
    realm(AuthUserChangePasswordRequest(name="bob", password="secret"))
    assert realm.anonymous.status(AuthenticateRequest(name="bob", password="secret")) == A8


def as_unknown(status: Status) -> Status:
    """An error within Lock and Election (LE10)."""
    return Status(Code.UNKNOWN, status.message)


@pytest.mark.slow
@differs("X3")
def test_A21_RS13_range_stream_requires_read_permission(realm: Realm) -> None:
    alice = realm.new_user_client("alice", read(b"b"))
    assert len(list(alice.stream(RangeRequest(key=b"b")))) == 1
    with pytest.raises(ApiError) as denied:
        list(alice.stream(RangeRequest(key=b"a")))
    assert denied.value.status == DENIED
    with pytest.raises(ApiError) as anonymous:
        list(realm.anonymous.stream(RangeRequest(key=b"b")))
    assert anonymous.value.status == errors.USER_EMPTY


def create_watch(stream: WatchStream, key: bytes, range_end: bytes = b"") -> WatchResponse:
    seen = len([reply for reply in stream.replies if reply.created])
    stream.send(WatchRequest(create_request=WatchCreateRequest(key=key, range_end=range_end)))
    return stream.wait(lambda replies: [reply for reply in replies if reply.created][seen:])[0]


@differs("X40")
def test_A30_W24_running_watch_ends_with_its_permission(realm: Realm) -> None:
    alice = realm.new_user_client("alice", read(b"a"))
    with alice.watch(alice.metadata) as stream:
        created = create_watch(stream, b"a")
        assert not created.canceled
        realm(PutRequest(key=b"a"))
        wait_events(stream, 1, created.watch_id)  # a proxy creates its upstream watch after it has responded
        realm(AuthUserRevokeRoleRequest(name="alice", role="alice"))
        realm(PutRequest(key=b"a"))
        (canceled,) = stream.wait(lambda replies: replies[2:])
        assert (canceled.canceled, canceled.watch_id) == (True, created.watch_id)
        assert canceled.cancel_reason == "rpc error: code = PermissionDenied desc = etcdserver: permission denied"


def test_A31_lock_and_election_calls_use_the_permissions_of_the_caller(realm: Realm) -> None:
    alice = realm.new_user_client("alice", read_write(b"a/", b"a0"))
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
        assert alice.status(request) == as_unknown(DENIED), request
        assert realm.anonymous.status(request) == as_unknown(errors.USER_EMPTY), request
