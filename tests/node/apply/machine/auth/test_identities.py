"""User patterns, per-user permissions and the list of revoked certificates."""

from itertools import product

import pytest

from kvorum import errors
from kvorum.base.protocol.identities import EXPIRY_MARGIN_S, MAX_REVOKED
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.rows import from_backend, to_backend
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.links.requests import AuthMethod, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission, Role, User
from kvorum.pb.identity_pb2 import AddPatternRequest, AddWithRolesRequest, GrantPerUserRequest, RevokePerUserRequest
from kvorum.pb.operator_pb2 import EnableIdentitiesRequest, RevokeRequest
from tests.node.apply.machine.auth.harness import PersistedAuth

PREFIX = b"/agents/{user}/"


def per_user(key, range_end=None):
    range_end = end_of_prefix(key) if range_end is None else range_end
    return GrantPerUserRequest(name="agent", perm=Permission(permType="READWRITE", key=key, range_end=range_end))


@pytest.fixture
def auth():
    auth = PersistedAuth()
    auth(rpc.AuthRoleAddRequest(name="agent"))
    auth(per_user(PREFIX))
    auth(AddPatternRequest(name="agent-*"))
    auth(rpc.AuthUserGrantRoleRequest(user="agent-*", role="agent"))
    return auth


def may_write(users, name, key, method=AuthMethod.CERTIFICATE):
    try:
        return users.permissions_for(pack_user(name, users.revision, method)).may_write(key.encode())
    except ApiError:
        return False


def test_no_name_reaches_the_prefix_of_another(auth):
    auth(AddPatternRequest(name="*"))
    auth(rpc.AuthUserGrantRoleRequest(user="*", role="agent"))
    names = ["agent-1", "agent-10", "agent-", "agent-*", "{user}", "é", "agent-1.", "agent-1\0", "agent-1/x", "/", ""]
    for users, name, owner in product((auth.users, auth.reopened()), names, names[:8]):
        assert may_write(users, name, f"/agents/{owner}/x/y") == (name == owner)


def test_user_outranks_patterns_and_the_longest_pattern_the_others(auth):
    for name in ("*", "agent-eu-*"):
        auth(AddPatternRequest(name=name))
    assert [auth.users.pattern_for(name) for name in ("agent", "agent-", "agent-eu", "agent-eu-1")] == [
        "*",
        "agent-*",
        "agent-*",
        "agent-eu-*",
    ]
    assert not may_write(auth.users, "agent-eu-1", "/agents/agent-eu-1/k")
    auth(rpc.AuthUserDeleteRequest(name="agent-eu-*"))
    assert may_write(auth.users, "agent-eu-1", "/agents/agent-eu-1/k")
    auth(rpc.AuthUserAddRequest(name="agent-eu-1", options={"no_password": True}))
    assert not may_write(auth.users, "agent-eu-1", "/agents/agent-eu-1/k")


@pytest.mark.parametrize("method", [AuthMethod.LOGIN, AuthMethod.CLAIM])
@pytest.mark.parametrize("name", ["agent-1", "agent-*"])
def test_pattern_admits_no_token(auth, method, name):
    assert not may_write(auth.users, name, f"/agents/{name}/k", method)


def test_star_and_variable_stay_literal_without_the_new_requests(auth):
    auth(rpc.AuthUserAddRequest(name="other-*", options={"no_password": True}))
    auth(rpc.AuthUserGrantRoleRequest(user="other-*", role="agent"))
    auth(rpc.AuthRoleGrantPermissionRequest(name="agent", perm=Permission(permType="WRITE", key=b"/{user}")))
    assert not may_write(auth.users, "other-1", "/agents/other-1/k")
    assert may_write(auth.users, "agent-1", "/{user}") and not may_write(auth.users, "agent-1", "/agent-1")
    auth(rpc.AuthRoleRevokePermissionRequest(role="agent", key=b"/{user}"))
    assert may_write(auth.users, "agent-1", "/agents/agent-1/k")


@pytest.mark.parametrize(
    "request_",
    [
        *(AddPatternRequest(name=name) for name in ("", "agent", "*a", "a**", "a*b*")),
        *(per_user(key) for key in (b"", b"/agents/", b"/agents/{user}", b"/{user}/{user}", b"/{user}-x/")),
        *(per_user(PREFIX, range_end) for range_end in (b"\0", b"/b")),
        rpc.AuthUserGrantRoleRequest(user="agent-*", role="root"),
        AddWithRolesRequest(name="x*", is_pattern=True, roles=["root"]),
        rpc.AuthUserChangePasswordRequest(name="agent-*", hashedPassword="aDE="),
        RevokeRequest(certificates=[{"digest": b"short"}]),
    ],
)
def test_invalid_request_changes_nothing(auth, request_):
    assert auth.rejection(request_).code == errors.Code.INVALID_ARGUMENT


@pytest.mark.parametrize(
    "request_",
    [
        RevokePerUserRequest(role="agent", key=PREFIX, range_end=end_of_prefix(PREFIX)),
        rpc.AuthUserRevokeRoleRequest(name="agent-*", role="agent"),
        rpc.AuthUserDeleteRequest(name="agent-*"),
        rpc.AuthRoleDeleteRequest(role="agent"),
    ],
)
def test_each_removal_ends_the_access(auth, request_):
    assert may_write(auth.users, "agent-1", "/agents/agent-1/k")
    auth(request_)
    if isinstance(request_, rpc.AuthRoleDeleteRequest):
        auth(rpc.AuthRoleAddRequest(name="agent"))
        auth(per_user(PREFIX))
    assert not any(may_write(users, "agent-1", "/agents/agent-1/k") for users in (auth.users, auth.reopened()))


def test_snapshot_restores_them_but_grants_nothing_in_etcd(auth):
    auth(RevokeRequest(certificates=[{"digest": bytes(32)}]))
    buckets = to_backend(sorted(auth.rows.items()))
    restored = AuthStore(from_backend(buckets[b"auth"], buckets[b"authUsers"], buckets[b"authRoles"]))
    assert restored.export() == auth.users.export() and may_write(restored, "agent-1", "/agents/agent-1/k")
    assert not User.FromString(buckets[b"authUsers"][0][1]).roles
    assert not Role.FromString(buckets[b"authRoles"][0][1]).keyPermission


def test_replica_that_may_have_older_members_stores_them_without_effect(auth):
    auth(RevokeRequest(certificates=[{"digest": bytes(32)}]))
    replica = AuthStore([])
    replica.replace(auth.users.export())
    assert not may_write(replica, "agent-1", "/agents/agent-1/k") and not replica.identities_digest
    replica.execute(EnableIdentitiesRequest())
    replica.replace(auth.users.export())
    assert replica.export() == auth.users.export() and may_write(replica, "agent-1", "/agents/agent-1/k")


def test_revocation_lasts_until_well_after_its_expiry_and_the_list_is_limited(auth):
    def revoke(now_s, *expiries_s):
        return RevokeRequest(now_s=now_s, certificates=[{"digest": s.to_bytes(32), "expires_s": s} for s in expiries_s])

    auth(revoke(0, 0, 100, 200))
    auth(revoke(200 + EXPIRY_MARGIN_S, 50))
    assert [entry.expires_s for entry in auth.reopened().identities.revoked_certificates] == [0, 200, 50]
    assert "at most" in auth.rejection(revoke(0, *range(1000, 1000 + MAX_REVOKED))).message


@pytest.mark.parametrize("fields", [{"name": "agent-1"}, {"name": "agent-1*", "is_pattern": True}])
def test_user_or_pattern_is_added_with_all_its_roles_or_not_at_all(auth, fields):
    fields = {**fields, "options": {"no_password": True}}
    assert auth.rejection(AddWithRolesRequest(**fields, roles=["agent", "none"])) == errors.ROLE_NOT_FOUND
    auth(AddWithRolesRequest(**fields, roles=["agent", "agent"]))
    auth(rpc.AuthUserDeleteRequest(name="agent-*"))
    for users in (auth.users, auth.reopened()):
        assert may_write(users, "agent-1", "/agents/agent-1/k")
