"""Rules A: users, roles and permissions, and the rules of other services that need authentication."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.errors import Code, Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from loadtest.harness.launcher import Kind
from tests.calls import OK, Api
from tests.differential.routes import PROXIED
from tests.differential.side import Side, delete_op, differs, put_op, range_op, txn_op
from tests.servers import start, start_proxy_and_gateway

pytestmark = pytest.mark.live

READ, WRITE, READWRITE = Permission.READ, Permission.WRITE, Permission.READWRITE
_names = itertools.count()


def new_name() -> str:
    """A user or role name that no other test uses."""
    return f"n{next(_names)}"


def grant(role: str, type_: Permission.Type, key: bytes, end: bytes = b"") -> rpc.AuthRoleGrantPermissionRequest:
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=type_, key=key, range_end=end))


def logged_in(address: str, name: str, password: str) -> Api:
    """A connection that sends the user's token."""
    with Api(address) as api:
        token = api(rpc.AuthenticateRequest(name=name, password=password)).token
    return Api(address, metadata=[("token", token)])


class AuthServer:
    """A server with authentication enabled: root, and ann, who may read [r, s), write [w, x), and read and write b."""

    def __init__(self, server_address: str) -> None:
        self.address = server_address
        self.anonymous = Api(server_address)
        for request in (
            rpc.AuthUserAddRequest(name="root", password="secret"),
            rpc.AuthUserGrantRoleRequest(user="root", role="root"),
            rpc.AuthUserAddRequest(name="ann", password="hers"),
            rpc.AuthUserAddRequest(name="cert", options=UserAddOptions(no_password=True)),
            rpc.AuthRoleAddRequest(name="some"),
            rpc.AuthRoleAddRequest(name="other"),
            grant("some", READ, b"r", b"s"),
            grant("some", WRITE, b"w", b"x"),
            grant("some", READWRITE, b"b"),
            rpc.AuthUserGrantRoleRequest(user="ann", role="some"),
            rpc.PutRequest(key=b"b", value=b"1"),
            *(rpc.LeaseGrantRequest(ID=lease, TTL=3600) for lease in (1, 2, 3)),
            rpc.AuthEnableRequest(),
        ):
            self.anonymous(request)
        self.root = logged_in(server_address, "root", "secret")
        self.ann = logged_in(server_address, "ann", "hers")

    def close(self) -> None:
        for api in (self.anonymous, self.root, self.ann):
            api.close()

    def new_user(self, *permissions: tuple[Permission.Type, bytes, bytes]) -> Api:
        """Adds a user with one role per permission and returns a logged-in client."""
        name = new_name()
        self.root(rpc.AuthUserAddRequest(name=name, password="p"))
        for permission in permissions:
            role = new_name()
            self.root(rpc.AuthRoleAddRequest(name=role))
            self.root(grant(role, *permission))
            self.root(rpc.AuthUserGrantRoleRequest(user=name, role=role))
        return logged_in(self.address, name, "p")


@pytest.fixture(scope="module")
def auth_server_factory() -> Iterator[Callable[[Kind, str], AuthServer]]:
    """One dedicated server per kind and route, because enabling authentication locks out other tests."""
    with ExitStack() as stack:

        @cache
        def get_server(kind: Kind, route: str) -> AuthServer:
            server = stack.enter_context(start(kind))
            if route == PROXIED:
                server = stack.enter_context(start_proxy_and_gateway(server))
            created = AuthServer(server.address)
            stack.callback(created.close)
            return created

        yield get_server


@pytest.fixture
def auth_server(kind: Kind, route: str, auth_server_factory: Callable[[Kind, str], AuthServer]) -> AuthServer:
    auth_server = auth_server_factory(kind, route)
    for key, lease in ((b"w", 1), (b"x", 2)):  # lease 3 has no keys
        auth_server.root(rpc.PutRequest(key=key, lease=lease))
    return auth_server


@pytest.mark.slow
def test_A1_A2_A3_A4_auth_enable_requires_root_and_status_tracks_enable_and_disable(fresh: Side) -> None:
    def state() -> tuple[bool, int]:
        reply = api(rpc.AuthStatusRequest())
        return reply.enabled, reply.authRevision

    api: Api = fresh
    assert state() == (False, 1)
    assert api.status(rpc.AuthEnableRequest()) == errors.ROOT_USER_NOT_EXIST
    api(rpc.AuthUserAddRequest(name="root", password="x"))
    assert api.status(rpc.AuthEnableRequest()) == errors.ROOT_ROLE_NOT_EXIST
    assert state() == (False, 2)
    api(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    api(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    assert state() == (False, 3)
    api(rpc.AuthEnableRequest())
    assert api.status(rpc.AuthEnableRequest()) == errors.USER_EMPTY
    with logged_in(fresh.address, "root", "x") as api:
        assert state() == (True, 3)
        api(rpc.AuthEnableRequest())
        api(rpc.AuthDisableRequest())
        api = fresh
        assert state() == (False, 4)
        api(rpc.AuthDisableRequest())
        assert state() == (False, 4)


def test_A4_auth_revision_increments_on_each_change_but_not_on_repeated_role_grant(fresh: Side) -> None:
    revision = 1
    for request, increments in (
        (rpc.AuthUserAddRequest(name="u", password="x"), True),
        (rpc.AuthUserChangePasswordRequest(name="u", password="x"), True),
        (rpc.AuthRoleAddRequest(name="r"), True),
        (grant("r", READ, b"a"), True),
        (grant("r", WRITE, b"a"), True),
        (grant("r", WRITE, b"a"), True),
        (rpc.AuthUserGrantRoleRequest(user="u", role="r"), True),
        (rpc.AuthUserGrantRoleRequest(user="u", role="r"), False),
        (rpc.AuthUserRevokeRoleRequest(name="u", role="r"), True),
        (rpc.AuthRoleRevokePermissionRequest(role="r", key=b"a"), True),
        (rpc.AuthRoleDeleteRequest(role="r"), True),
        (rpc.AuthUserDeleteRequest(name="u"), True),
    ):
        fresh(request)
        revision += increments
        assert fresh(rpc.AuthStatusRequest()).authRevision == revision, request


@pytest.mark.slow
@differs("X23")
def test_A5_A36_auth_status_needs_no_token(auth_server: AuthServer) -> None:
    assert auth_server.anonymous(rpc.AuthStatusRequest()).enabled


def test_A6_A7_A8_authenticate_needs_auth_enabled_and_correct_password(auth_server: AuthServer, fresh: Side) -> None:
    assert fresh.status(rpc.AuthenticateRequest(name="root", password="x")) == errors.AUTH_NOT_ENABLED
    log_in = auth_server.anonymous.status
    assert log_in(rpc.AuthenticateRequest(name="ann", password="hers")) == OK
    assert log_in(rpc.AuthenticateRequest(name="ann", password="his")) == errors.AUTH_FAILED
    assert log_in(rpc.AuthenticateRequest(name="nobody", password="hers")) == errors.AUTH_FAILED
    rejection = Status(Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
    assert log_in(rpc.AuthenticateRequest(name="cert", password="x")) == rejection


def test_A9_empty_password_is_a_valid_password(auth_server: AuthServer) -> None:
    name = new_name()
    auth_server.root(rpc.AuthUserAddRequest(name=name))
    assert auth_server.anonymous.status(rpc.AuthenticateRequest(name=name)) == OK
    assert auth_server.anonymous.status(rpc.AuthenticateRequest(name=name, password="x")) == errors.AUTH_FAILED


def compare(key: bytes, end: bytes = b"") -> rpc.Compare:
    return rpc.Compare(key=key, range_end=end, target=rpc.Compare.VERSION)


def txn(*branches: list[rpc.RequestOp], compares: tuple[rpc.Compare, ...] = ()) -> rpc.TxnRequest:
    success, failure = (*branches, [], [])[:2]
    return rpc.TxnRequest(compare=compares, success=success, failure=failure)


ALLOWED = [
    pytest.param(rpc.RangeRequest(key=b"r"), id="A21-one"),
    pytest.param(rpc.RangeRequest(key=b"r1", range_end=b"s"), id="A21-range"),
    pytest.param(rpc.RangeRequest(key=b"b", serializable=True), id="A21-serializable"),
    pytest.param(rpc.PutRequest(key=b"w"), id="A22-put"),
    pytest.param(rpc.PutRequest(key=b"b", prev_kv=True), id="A22-prev"),
    pytest.param(rpc.PutRequest(key=b"w", lease=1), id="A22-lease"),
    pytest.param(rpc.DeleteRangeRequest(key=b"w1", range_end=b"w2"), id="A23-range"),
    pytest.param(txn([put_op(b"w")], [range_op(b"r")], compares=(compare(b"r"),)), id="A24-txn"),
    pytest.param(txn([range_op(b"r")], [txn_op([put_op(b"w")])]), id="A24-nested"),
]
DENIED = [
    pytest.param(rpc.RangeRequest(key=b"w"), id="A21-one"),
    pytest.param(rpc.RangeRequest(key=b"r", range_end=b"t"), id="A21-range"),
    pytest.param(rpc.RangeRequest(key=b"r", range_end=FROM_KEY), id="A40-from-key"),
    pytest.param(rpc.PutRequest(key=b"r"), id="A22-put"),
    pytest.param(rpc.PutRequest(key=b"w", prev_kv=True), id="A22-prev"),
    pytest.param(rpc.PutRequest(key=b"w", lease=2), id="A22-lease"),
    pytest.param(rpc.DeleteRangeRequest(key=b"w", range_end=b"y"), id="A23-range"),
    pytest.param(rpc.DeleteRangeRequest(key=b"w", prev_kv=True), id="A23-prev"),
    pytest.param(txn([], compares=(compare(b"w"),)), id="A24-compare"),
    pytest.param(txn([], [put_op(b"r")]), id="A24-other-branch"),
    pytest.param(txn([put_op(b"w")], [delete_op(b"r")]), id="A24-delete"),
    pytest.param(txn([range_op(b"w")]), id="A24-read-only"),
]


@pytest.mark.parametrize("request_", ALLOWED)
def test_key_access_within_permissions_is_allowed_for_user_but_not_anonymous(
    auth_server: AuthServer, request_: Message
) -> None:
    """A17, A21 to A24, A39."""
    assert auth_server.ann.status(request_) == OK
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY


@pytest.mark.parametrize("request_", DENIED)
def test_key_access_outside_permissions_is_allowed_only_for_root(auth_server: AuthServer, request_: Message) -> None:
    assert auth_server.ann.status(request_) == errors.PERMISSION_DENIED
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY
    assert auth_server.root.status(request_) == OK


@differs("X26")
def test_A24_T36_permissions_are_checked_in_nested_transactions(auth_server: AuthServer) -> None:
    assert auth_server.ann.status(txn([txn_op([delete_op(b"r")])])) == errors.PERMISSION_DENIED
    assert auth_server.ann.status(txn([], [txn_op([], [], [compare(b"x")])])) == errors.PERMISSION_DENIED


def test_A17_A24_A36_empty_transaction_needs_no_token(auth_server: AuthServer) -> None:
    assert auth_server.anonymous.status(rpc.TxnRequest()) == OK


@differs("X20")
@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(rpc.LeaseGrantRequest(TTL=60), id="A25"),
        pytest.param(rpc.LeaseTimeToLiveRequest(ID=2), id="A26"),
        pytest.param(rpc.LeaseTimeToLiveRequest(ID=3, keys=True), id="A26-no-keys"),
        pytest.param(rpc.MemberListRequest(), id="A32-M10"),
        pytest.param(rpc.StatusRequest(), id="MA33"),
        pytest.param(rpc.AlarmRequest(), id="MA33-alarms"),
    ],
)
def test_status_and_lease_calls_are_allowed_for_any_user_but_not_anonymous(
    auth_server: AuthServer, request_: Message
) -> None:
    assert auth_server.ann.status(request_) == OK
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY


@differs("X21")
@pytest.mark.parametrize(
    "request_",
    [
        pytest.param(rpc.LeaseTimeToLiveRequest(ID=1, keys=True), id="A26-keys"),
        pytest.param(rpc.LeaseLeasesRequest(), id="A27"),
        pytest.param(rpc.CompactionRequest(revision=2), id="A29-C11"),
        pytest.param(rpc.HashKVRequest(), id="MA33-hashkv"),
        pytest.param(rpc.HashRequest(), id="MA33-hash"),
        pytest.param(rpc.DefragmentRequest(), id="MA33-defragment"),
        pytest.param(rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE), id="MA33-disarm"),
        pytest.param(rpc.LeaseRevokeRequest(ID=2), id="A25-revoke"),
    ],
)
def test_maintenance_and_foreign_lease_calls_are_allowed_only_for_root(
    auth_server: AuthServer, request_: Message
) -> None:
    assert auth_server.ann.status(request_) == errors.PERMISSION_DENIED
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY
    assert auth_server.root.status(request_) == OK
    if isinstance(request_, rpc.LeaseRevokeRequest):
        auth_server.root(rpc.LeaseGrantRequest(ID=2, TTL=3600))


def test_A25_lease_revoke_succeeds_with_write_permission_on_all_attached_keys(auth_server: AuthServer) -> None:
    lease = auth_server.root(rpc.LeaseGrantRequest(TTL=60)).ID
    auth_server.root(rpc.PutRequest(key=b"w5", lease=lease))
    assert auth_server.ann.status(rpc.LeaseRevokeRequest(ID=lease)) == OK
    assert auth_server.ann.status(rpc.LeaseRevokeRequest(ID=lease)) == errors.LEASE_NOT_FOUND


@differs("X21")
def test_A28_lease_keep_alive_needs_write_permission_on_all_attached_keys(auth_server: AuthServer) -> None:
    for api, lease, status in (
        (auth_server.ann, 2, errors.PERMISSION_DENIED),
        (auth_server.anonymous, 1, errors.USER_EMPTY),
    ):
        with api.keep_alive(api.metadata) as stream:
            stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
            assert stream.wait_closed() == status
    with auth_server.ann.keep_alive(auth_server.ann.metadata) as stream:
        stream.send(rpc.LeaseKeepAliveRequest(ID=1))
        assert stream.wait(lambda replies: replies)[0].TTL == 3600


@pytest.mark.parametrize(
    "request_",
    [
        rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"]),
        rpc.MemberRemoveRequest(ID=1),
        rpc.MemberUpdateRequest(ID=1, peerURLs=["http://127.0.0.1:1"]),
        rpc.MemberPromoteRequest(ID=1),
    ],
    ids=lambda request: type(request).__name__,
)
def test_A32_M5_membership_changes_require_root(auth_server: AuthServer, request_: Message) -> None:
    assert auth_server.ann.status(request_) == errors.PERMISSION_DENIED
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY


@pytest.mark.parametrize(
    "request_",
    [
        rpc.AuthEnableRequest(),
        rpc.AuthDisableRequest(),
        rpc.AuthUserAddRequest(name="x"),
        rpc.AuthUserDeleteRequest(name="x"),
        rpc.AuthUserChangePasswordRequest(name="ann", password="x"),
        rpc.AuthUserGrantRoleRequest(user="ann", role="root"),
        rpc.AuthUserRevokeRoleRequest(name="ann", role="some"),
        rpc.AuthUserListRequest(),
        rpc.AuthRoleAddRequest(name="x"),
        rpc.AuthRoleDeleteRequest(role="x"),
        grant("some", READWRITE, b"\0", FROM_KEY),
        rpc.AuthRoleRevokePermissionRequest(role="some", key=b"b"),
        rpc.AuthRoleListRequest(),
    ],
    ids=lambda request: type(request).__name__,
)
def test_A33_user_and_role_management_requires_root(auth_server: AuthServer, request_: Message) -> None:
    assert auth_server.ann.status(request_) == errors.PERMISSION_DENIED
    assert auth_server.anonymous.status(request_) == errors.USER_EMPTY


def test_A34_A35_user_can_get_only_own_user_and_roles(auth_server: AuthServer) -> None:
    assert list(auth_server.ann(rpc.AuthUserGetRequest(name="ann")).roles) == ["some"]
    assert len(auth_server.ann(rpc.AuthRoleGetRequest(role="some")).perm) == 3
    for request in (
        rpc.AuthUserGetRequest(name="root"),
        rpc.AuthUserGetRequest(name="none"),
        rpc.AuthRoleGetRequest(role="other"),
        rpc.AuthRoleGetRequest(role="none"),
    ):
        assert auth_server.ann.status(request) == errors.PERMISSION_DENIED
        assert auth_server.anonymous.status(request) == errors.USER_EMPTY


def test_A37_A38_any_user_with_root_role_has_full_access(auth_server: AuthServer) -> None:
    name = new_name()
    auth_server.root(rpc.AuthUserAddRequest(name=name, password="p"))
    with logged_in(auth_server.address, name, "p") as api:
        assert api.status(rpc.AuthUserListRequest()) == errors.PERMISSION_DENIED
        auth_server.root(rpc.AuthUserGrantRoleRequest(user=name, role="root"))
        assert name in api(rpc.AuthUserListRequest()).users
        assert api.status(rpc.RangeRequest(key=b"\0", range_end=FROM_KEY)) == OK


def test_A39_adjacent_or_overlapping_permission_ranges_are_merged(auth_server: AuthServer) -> None:
    with auth_server.new_user(
        (READ, b"m", b"n"), (READWRITE, b"n", b"o"), (READ, b"nn", b"p"), (WRITE, b"p", b"q")
    ) as api:
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"p")) == OK
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"q")) == errors.PERMISSION_DENIED
        assert api.status(rpc.DeleteRangeRequest(key=b"n", range_end=b"o")) == OK
        assert api.status(rpc.DeleteRangeRequest(key=b"n", range_end=b"q")) == errors.PERMISSION_DENIED


def test_A40_open_ended_permission_covers_all_keys_from_its_start(auth_server: AuthServer) -> None:
    with auth_server.new_user((READ, b"m", FROM_KEY)) as api:
        assert api.status(rpc.RangeRequest(key=b"z", range_end=FROM_KEY)) == OK
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"zz")) == OK
        assert api.status(rpc.RangeRequest(key=b"l", range_end=FROM_KEY)) == errors.PERMISSION_DENIED


def test_A41_A42_A43_role_permissions_are_sorted_replaced_and_revoked_by_exact_range(auth_server: AuthServer) -> None:
    role = new_name()
    auth_server.root(rpc.AuthRoleAddRequest(name=role))
    assert auth_server.root.status(rpc.AuthRoleGrantPermissionRequest(name=role)) == errors.PERMISSION_NOT_GIVEN
    for permission in ((READ, b"c"), (READ, b"a", b"b"), (WRITE, b"b"), (WRITE, b"c")):
        auth_server.root(grant(role, *permission))
    found = auth_server.root(rpc.AuthRoleGetRequest(role=role)).perm
    assert [(permission.permType, permission.key, permission.range_end) for permission in found] == [
        (READ, b"a", b"b"),
        (WRITE, b"b", b""),
        (WRITE, b"c", b""),
    ]
    wrong = rpc.AuthRoleRevokePermissionRequest(role=role, key=b"a", range_end=b"c")
    assert auth_server.root.status(wrong) == errors.PERMISSION_NOT_GRANTED
    auth_server.root(rpc.AuthRoleRevokePermissionRequest(role=role, key=b"a", range_end=b"b"))
    assert len(auth_server.root(rpc.AuthRoleGetRequest(role=role)).perm) == 2


@differs("X27")
def test_A41_permission_with_empty_key_or_inverted_range_is_rejected(auth_server: AuthServer) -> None:
    assert auth_server.root.status(grant("other", READ, b"")) == errors.INVALID_AUTH_MGMT
    assert auth_server.root.status(grant("other", READ, b"b", b"a")) == errors.INVALID_AUTH_MGMT


def test_A44_deleting_role_revokes_its_permissions_from_users(auth_server: AuthServer) -> None:
    name, role = new_name(), new_name()
    for request in (
        rpc.AuthUserAddRequest(name=name, password="p"),
        rpc.AuthRoleAddRequest(name=role),
        grant(role, READ, b"a"),
        rpc.AuthUserGrantRoleRequest(user=name, role=role),
    ):
        auth_server.root(request)
    with logged_in(auth_server.address, name, "p") as api:
        assert api.status(rpc.RangeRequest(key=b"a")) == OK
        auth_server.root(rpc.AuthRoleDeleteRequest(role=role))
        assert api.status(rpc.RangeRequest(key=b"a")) == errors.PERMISSION_DENIED
        assert not api(rpc.AuthUserGetRequest(name=name)).roles


@differs("A45")
def test_A45_root_role_reports_read_write_on_all_keys_once_added(auth_server: AuthServer) -> None:
    assert auth_server.root.status(rpc.AuthRoleGetRequest(role="root")) == errors.ROLE_NOT_FOUND
    auth_server.root(rpc.AuthRoleAddRequest(name="root"))
    (permission,) = auth_server.root(rpc.AuthRoleGetRequest(role="root")).perm
    assert (permission.permType, permission.key, permission.range_end) == (READWRITE, b"", FROM_KEY)


def test_A46_root_user_and_role_cannot_be_removed_while_auth_is_enabled(auth_server: AuthServer) -> None:
    for request in (
        rpc.AuthUserDeleteRequest(name="root"),
        rpc.AuthRoleDeleteRequest(role="root"),
        rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
    ):
        assert auth_server.root.status(request) == errors.INVALID_AUTH_MGMT


def test_A47_A48_A49_empty_duplicate_and_unknown_user_or_role_names_are_rejected(auth_server: AuthServer) -> None:
    for request, status in (
        (rpc.AuthUserAddRequest(password="x"), errors.USER_EMPTY),
        (rpc.AuthRoleAddRequest(), errors.ROLE_EMPTY),
        (rpc.AuthUserAddRequest(name="ann", password="x"), errors.USER_ALREADY_EXIST),
        (rpc.AuthRoleAddRequest(name="some"), errors.ROLE_ALREADY_EXIST),
        (rpc.AuthUserGetRequest(name="none"), errors.USER_NOT_FOUND),
        (rpc.AuthUserDeleteRequest(name="none"), errors.USER_NOT_FOUND),
        (rpc.AuthUserChangePasswordRequest(name="none", password="x"), errors.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="none", role="some"), errors.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="ann", role="none"), errors.ROLE_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="ann", role="some"), OK),
        (rpc.AuthUserRevokeRoleRequest(name="ann", role="other"), errors.ROLE_NOT_GRANTED),
        (rpc.AuthRoleGetRequest(role="none"), errors.ROLE_NOT_FOUND),
        (rpc.AuthRoleDeleteRequest(role="none"), errors.ROLE_NOT_FOUND),
        (grant("none", READ, b"a"), errors.ROLE_NOT_FOUND),
        (rpc.AuthRoleRevokePermissionRequest(role="none", key=b"a"), errors.ROLE_NOT_FOUND),
    ):
        assert auth_server.root.status(request) == status, request
    for unusual in ("a b", "ä/\n", "x" * 300):
        name = new_name() + unusual
        auth_server.root(rpc.AuthUserAddRequest(name=name, password="p"))
        logged_in(auth_server.address, name, "p").close()


def test_A50_user_and_role_lists_are_sorted(auth_server: AuthServer) -> None:
    for name in ("zz", "B", "a"):
        auth_server.root(rpc.AuthUserAddRequest(name=name, password="x"))
        auth_server.root(rpc.AuthRoleAddRequest(name=name))
        auth_server.root(rpc.AuthUserGrantRoleRequest(user="zz", role=name))
    users, roles = auth_server.root(rpc.AuthUserListRequest()).users, auth_server.root(rpc.AuthRoleListRequest()).roles
    assert list(users) == sorted(users) and list(roles) == sorted(roles)
    assert list(auth_server.root(rpc.AuthUserGetRequest(name="zz")).roles) == ["B", "a", "zz"]


def test_A57_auth_response_headers_have_the_store_revision(auth_server: AuthServer) -> None:
    revision = auth_server.root(rpc.RangeRequest(key=b"b")).header.revision
    for request in (rpc.AuthUserListRequest(), rpc.AuthRoleGetRequest(role="some"), rpc.AuthEnableRequest()):
        header = auth_server.root(request).header
        assert (header.revision, header.member_id != 0, header.raft_term > 0) == (revision, True, True)


def test_A59_empty_key_is_rejected_before_the_auth_check(auth_server: AuthServer) -> None:
    for request in (rpc.RangeRequest(), rpc.PutRequest(), rpc.DeleteRangeRequest()):
        assert auth_server.anonymous.status(request) == errors.EMPTY_KEY


def test_A30_W24_watch_outlasts_its_token_and_a_new_one_is_checked(auth_server: AuthServer) -> None:
    name, role = new_name(), new_name()
    for request in (
        rpc.AuthUserAddRequest(name=name, password="p"),
        rpc.AuthRoleAddRequest(name=role),
        grant(role, READ, b"watched"),
        rpc.AuthUserGrantRoleRequest(user=name, role=role),
    ):
        auth_server.root(request)
    create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"watched"))
    with logged_in(auth_server.address, name, "p") as api, api.watch(api.metadata) as stream:
        stream.send(create)
        stream.wait(lambda replies: replies and replies[0].created)
        auth_server.root(rpc.PutRequest(key=b"watched", value=b"0"))
        stream.wait(lambda replies: replies[1:])  # a proxy creates its upstream watch after it has responded
        auth_server.root(rpc.AuthUserChangePasswordRequest(name=name, password="q"))
        auth_server.root(rpc.PutRequest(key=b"watched", value=b"1"))
        assert stream.wait(lambda replies: [r for r in replies if r.events][1:])[0].events[0].kv.value == b"1"
    with logged_in(auth_server.address, name, "q") as api, api.watch(api.metadata) as stream:
        auth_server.root(rpc.AuthRoleRevokePermissionRequest(role=role, key=b"watched"))
        stream.send(create)
        rejection = stream.wait(lambda replies: [r for r in replies if r.canceled])[0]
        assert "permission denied" in rejection.cancel_reason


@pytest.mark.slow
@differs("X10")
def test_W25_W26_W27_unauthorized_watch_is_canceled_with_reason_and_stream_stays_open(auth_server: AuthServer) -> None:
    denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    empty = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    invalid = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
    for metadata, create, reason in (
        (auth_server.ann.metadata, rpc.WatchCreateRequest(key=b"w", watch_id=7), denied),
        (auth_server.ann.metadata, rpc.WatchCreateRequest(key=b"b", range_end=FROM_KEY), denied),
        (auth_server.ann.metadata, rpc.WatchCreateRequest(key=b"w", start_revision=-1), denied),
        ((), rpc.WatchCreateRequest(key=b"b"), empty),
        ([("token", "no.1")], rpc.WatchCreateRequest(key=b"b"), invalid),
    ):
        with auth_server.anonymous.watch(metadata) as stream:
            for count in (1, 2):  # the stream goes on, and the id was not taken
                stream.send(rpc.WatchRequest(create_request=create))
                stream.wait(lambda replies, count=count: len(replies) == count)  # type: ignore[misc]
            first, second = stream.replies
            assert first == second
            assert (first.created, first.canceled, first.watch_id) == (True, True, -1)
            assert first.cancel_reason == reason
