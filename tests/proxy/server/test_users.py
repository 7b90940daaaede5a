"""Authentication through a proxy and its cache, with and without a namespace."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from kvorum import errors
from kvorum.pb.rpc_pb2 import (
    AuthRoleGetRequest,
    AuthRoleGrantPermissionRequest,
    AuthUserChangePasswordRequest,
    AuthUserRevokeRoleRequest,
    LeaseGrantRequest,
    MemberListRequest,
    PutRequest,
    RangeRequest,
    WatchCreateRequest,
    WatchRequest,
)
from loadtest.harness.launcher import Kind, Server
from tests.calls import OK, Api
from tests.differential.realm import Realm, read, read_write
from tests.servers import start_in_process, start_in_process_proxy

pytestmark = pytest.mark.slow

Proxy = Callable[..., Server]


@pytest.fixture
def realm() -> Iterator[Realm]:
    with start_in_process() as server:
        realm = Realm(Kind.KVORUM, server.address)
        realm.enable_auth()
        yield realm
        realm.close()


@pytest.fixture
def proxy(realm: Realm) -> Iterator[Proxy]:
    with ExitStack() as stack:
        yield lambda **flags: stack.enter_context(start_in_process_proxy([realm.address], flags))


def test_revoked_permission_is_not_bypassed_by_cache(realm: Realm, proxy: Proxy) -> None:
    realm(PutRequest(key=b"a", value=b"seen"))
    realm.add_user("alice", read(b"a"))
    request = RangeRequest(key=b"a", serializable=True)
    with Api(proxy().address, metadata=[("token", realm.token("alice", "secret"))]) as alice:
        for _ in range(3):
            assert alice(request).count == 1
        realm(AuthUserRevokeRoleRequest(name="alice", role="alice"))
        assert alice.status(request) == errors.PERMISSION_DENIED
        assert alice.status(request, metadata=()) == errors.PERMISSION_DENIED
        realm(AuthUserChangePasswordRequest(name="alice", password="new"))
        assert alice.status(request) == errors.INVALID_AUTH_TOKEN


def test_permissions_apply_to_namespace_prefixed_keys(realm: Realm, proxy: Proxy) -> None:
    """A grant through the proxy uses the keys as the proxy's clients see them."""
    address = proxy(namespace="team/").address
    realm.add_user("alice", read_write(b"team/a"))
    realm.add_user("bob", read_write(b"a"))
    with (
        Api(address, metadata=realm.root.metadata) as root,
        Api(address, metadata=[("token", realm.token("alice", "secret"))]) as alice,
        Api(address, metadata=[("token", realm.token("bob", "secret"))]) as bob,
    ):
        lease = alice(LeaseGrantRequest(TTL=60)).ID
        assert alice.status(PutRequest(key=b"a", lease=lease)) == OK
        assert bob.status(RangeRequest(key=b"a")) == errors.PERMISSION_DENIED
        assert realm(RangeRequest(key=b"team/a")).count == 1
        assert root(AuthRoleGetRequest(role="alice")).perm == [read_write(b"a")]
        root(AuthRoleGrantPermissionRequest(name="bob", perm=read(b"\0", b"\0")))
        assert bob(RangeRequest(key=b"\0", range_end=b"\0")).count == 1
        assert realm.log_in("bob").status(RangeRequest(key=b"team/", range_end=b"z")) == errors.PERMISSION_DENIED


def test_coalesced_watch_checks_each_users_permission(realm: Realm, proxy: Proxy) -> None:
    """One user's watches share an upstream watch; a user who has lost the permission cannot join it."""
    create = WatchRequest(create_request=WatchCreateRequest(key=b"a"))
    realm.add_user("alice", read(b"a"))
    realm.add_user("bob", read(b"b"))
    address = proxy().address
    with ExitStack() as stack:
        tokens = {name: [("token", realm.token(name, "secret"))] for name in ("alice", "bob")}
        api = stack.enter_context(Api(address))

        def created(name: str) -> bool:
            stream = stack.enter_context(api.watch(tokens[name]))
            stream.send(create)
            return not stream.wait(lambda replies: replies)[0].canceled

        assert [created("alice"), created("alice"), created("bob")] == [True, True, False]
        realm(AuthUserRevokeRoleRequest(name="alice", role="alice"))
        assert not created("alice")


def test_M10_member_list_requires_a_login(realm: Realm, proxy: Proxy) -> None:
    realm.add_user("alice", read(b"a"))
    with Api(proxy(**{"advertise-client-url": "proxy.test:1"}).address) as api:
        assert api.status(MemberListRequest()) == errors.USER_EMPTY
        api.metadata = (("token", realm.token("alice", "secret")),)
        assert [list(member.clientURLs) for member in api(MemberListRequest()).members] == [["proxy.test:1"]]
