"""Users in a cluster of three with two fronts each: logged in at one member, known at all, and judged alike."""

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


def test_a_token_is_good_at_every_member_as_soon_as_it_is_given(cluster: Cluster) -> None:
    """A12."""
    for turn in range(6):
        token = log_in(cluster, "root", turn % 3)
        with Api(cluster.members[(turn + 1) % 3].address, metadata=token) as api:
            assert api.status(rpc.PutRequest(key=b"a")) == OK
        with Api(cluster.members[(turn + 2) % 3].address, metadata=token) as api:
            assert api.status(rpc.RangeRequest(key=b"a")) == OK


def test_what_was_taken_away_is_gone_everywhere_when_the_answer_comes(cluster: Cluster) -> None:
    """A change is acknowledged by one member; whoever reads linearizably, or writes, is judged by it at once."""
    root, ann = log_in(cluster, "root"), log_in(cluster, "ann")
    with Api(cluster.members[0].address, metadata=root) as boss:
        for turn in range(4):
            boss(grant(b"k"))
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api:
                    assert api.status(rpc.PutRequest(key=b"k")) == OK, turn
            boss(rpc.AuthRoleRevokePermissionRequest(role=ROLE, key=b"k"))
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api:
                    assert api.status(rpc.RangeRequest(key=b"k")) == errors.PERMISSION_DENIED, turn
                    assert api.status(rpc.PutRequest(key=b"k")) == errors.PERMISSION_DENIED, turn


def test_questions_about_leases_take_the_user_along_to_the_leader(cluster: Cluster) -> None:
    root, ann = log_in(cluster, "root"), log_in(cluster, "ann")
    with Api(cluster.members[0].address, metadata=root) as boss:
        lease = boss(rpc.LeaseGrantRequest(TTL=600)).ID
        boss(rpc.PutRequest(key=b"leased", lease=lease))

        def answers() -> list[tuple[Status, int]]:
            """At each member: whether ann may see the lease's keys, and the TTL or code that a keep-alive gives her."""
            found = []
            for member in cluster.members:
                with Api(member.address, metadata=ann) as api, api.keep_alive(ann) as stream:
                    stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
                    status = api.status(rpc.LeaseTimeToLiveRequest(ID=lease, keys=True))
                    if status == OK:
                        found.append((status, stream.wait(lambda replies: replies)[0].TTL))
                    else:
                        found.append((status, stream.ended().code))
            return found

        denied = errors.PERMISSION_DENIED
        assert answers() == [(denied, denied.code)] * 3
        boss(grant(b"leased"))
        assert answers() == [(OK, 600)] * 3


def test_a_password_that_was_changed_ends_its_tokens_everywhere(cluster: Cluster) -> None:
    """A11."""
    root = log_in(cluster, "root")
    with Api(cluster.members[0].address, metadata=root) as boss:
        boss(rpc.AuthUserAddRequest(name="bob", password="bob"))
        boss(rpc.AuthUserGrantRoleRequest(user="bob", role="root"))
        for change in (
            rpc.AuthUserChangePasswordRequest(name="bob", password="bob"),
            rpc.AuthUserDeleteRequest(name="bob"),
        ):
            bob = log_in(cluster, "bob")
            for member in cluster.members:
                with Api(member.address, metadata=bob) as api:
                    assert api.status(rpc.PutRequest(key=b"b")) == OK
            boss(change)
            for member in cluster.members:
                with Api(member.address, metadata=bob) as api:
                    assert api.status(rpc.PutRequest(key=b"b")) == errors.INVALID_AUTH_TOKEN
                    assert api.status(rpc.RangeRequest(key=b"b")) == errors.INVALID_AUTH_TOKEN
