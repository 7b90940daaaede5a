"""Auth in a cluster of three members with two fronts each: tokens and permissions apply equally on all."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvorum import errors
from kvorum.errors import Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from loadtest.harness.cluster import Cluster
from tests.calls import OK, Api
from tests.servers import start_kvorum_cluster

pytestmark = [pytest.mark.live, pytest.mark.slow]

ROLE = "role"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_kvorum_cluster(flags={"front-workers": "2"}) as running:
        with Api(running.members[0].address) as api:
            for request in (
                rpc.AuthUserAddRequest(name="root", password="root"),
                rpc.AuthUserGrantRoleRequest(user="root", role="root"),
                rpc.AuthUserAddRequest(name="ann", password="ann"),
                rpc.AuthRoleAddRequest(name=ROLE),
                rpc.AuthUserGrantRoleRequest(user="ann", role=ROLE),
                rpc.AuthEnableRequest(),
            ):
                api(request)
        yield running


def log_in(cluster: Cluster, name: str, member: int = 0) -> tuple[tuple[str, str], ...]:
    """The metadata of a user who logs in at that member."""
    with Api(cluster.members[member].address) as api:
        return (("token", api(rpc.AuthenticateRequest(name=name, password=name)).token),)


def grant(key: bytes, type_: Permission.Type = Permission.READWRITE) -> rpc.AuthRoleGrantPermissionRequest:
    return rpc.AuthRoleGrantPermissionRequest(name=ROLE, perm=Permission(permType=type_, key=key))


def test_new_token_is_immediately_valid_on_every_member(cluster: Cluster) -> None:
    """A12."""
    for round_ in range(6):
        token = log_in(cluster, "root", round_ % 3)
        with Api(cluster.members[(round_ + 1) % 3].address, metadata=token) as api:
            assert api.status(rpc.PutRequest(key=b"a")) == OK
        with Api(cluster.members[(round_ + 2) % 3].address, metadata=token) as api:
            assert api.status(rpc.RangeRequest(key=b"a")) == OK


def test_revoked_permission_is_immediately_enforced_on_every_member(cluster: Cluster) -> None:
    """Once one member acknowledges the change, it applies to every write and linearizable read."""
    root, ann = log_in(cluster, "root"), log_in(cluster, "ann")
    with Api(cluster.members[0].address, metadata=root) as admin:
        for round_ in range(4):
            admin(grant(b"k"))
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api:
                    assert api.status(rpc.PutRequest(key=b"k")) == OK, round_
            admin(rpc.AuthRoleRevokePermissionRequest(role=ROLE, key=b"k"))
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api:
                    assert api.status(rpc.RangeRequest(key=b"k")) == errors.PERMISSION_DENIED, round_
                    assert api.status(rpc.PutRequest(key=b"k")) == errors.PERMISSION_DENIED, round_


def test_forwarded_lease_requests_are_authorized_as_original_user(cluster: Cluster) -> None:
    root, ann = log_in(cluster, "root"), log_in(cluster, "ann")
    with Api(cluster.members[0].address, metadata=root) as admin:
        lease = admin(rpc.LeaseGrantRequest(TTL=600)).ID
        admin(rpc.PutRequest(key=b"leased", lease=lease))

        def outcomes() -> list[tuple[Status, int]]:
            """At each member: whether ann may see the lease's keys, and the TTL or code that a keep-alive gives her."""
            found = []
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api, api.keep_alive(ann) as stream:
                    # First, because it is linearizable: the leader may not have applied the last write yet.
                    status = api.status(rpc.LeaseTimeToLiveRequest(ID=lease, keys=True))
                    stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
                    if status == OK:
                        found.append((status, stream.wait(lambda replies: replies)[0].TTL))
                    else:
                        found.append((status, stream.wait_closed().code))
            return found

        denied = errors.PERMISSION_DENIED
        assert outcomes() == [(denied, denied.code)] * 3
        admin(grant(b"leased"))
        assert outcomes() == [(OK, 600)] * 3


def test_password_change_or_user_deletion_invalidates_tokens_on_every_member(cluster: Cluster) -> None:
    """A11."""
    root = log_in(cluster, "root")
    with Api(cluster.members[0].address, metadata=root) as admin:
        admin(rpc.AuthUserAddRequest(name="bob", password="bob"))
        admin(rpc.AuthUserGrantRoleRequest(user="bob", role="root"))
        for change in (
            rpc.AuthUserChangePasswordRequest(name="bob", password="bob"),
            rpc.AuthUserDeleteRequest(name="bob"),
        ):
            bob = log_in(cluster, "bob")
            for member in cluster.members:
                with Api(member.address, metadata=bob) as api:
                    assert api.status(rpc.PutRequest(key=b"b")) == OK
            admin(change)
            for member in cluster.members:
                with Api(member.address, metadata=bob) as api:
                    assert api.status(rpc.PutRequest(key=b"b")) == errors.INVALID_AUTH_TOKEN
                    assert api.status(rpc.RangeRequest(key=b"b")) == errors.INVALID_AUTH_TOKEN
