"""Rows A: users, roles and what they allow; with them the rows of other services that need users."""

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest
from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import Code, Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.ranges import FROM_KEY
from loadtest.harness.launcher import Kind
from tests.calls import OK, Api
from tests.differential.side import Side, delete_op, differs, put_op, range_op, txn_op
from tests.servers import start, start_behind

READ, WRITE, BOTH = Permission.READ, Permission.WRITE, Permission.READWRITE
_names = itertools.count()


def new_name() -> str:
    """Of a user or role that no other test uses."""
    return f"n{next(_names)}"


def grant(role: str, type_: "Permission.Type", key: bytes, end: bytes = b"") -> rpc.AuthRoleGrantPermissionRequest:
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=type_, key=key, range_end=end))


def logged_in(address: str, name: str, password: str) -> Api:
    """A connection that sends the user's token."""
    with Api(address) as api:
        token = api(rpc.AuthenticateRequest(name=name, password=password)).token
    return Api(address, metadata=[("token", token)])


class World:
    """A server with users on: root, and ann who may read r to s, write w to x, and do both with b."""

    def __init__(self, server_address: str) -> None:
        self.address = server_address
        self.nobody = Api(server_address)
        for request in (
            rpc.AuthUserAddRequest(name="root", password="secret"),
            rpc.AuthUserGrantRoleRequest(user="root", role="root"),
            rpc.AuthUserAddRequest(name="ann", password="hers"),
            rpc.AuthUserAddRequest(name="cert", options=UserAddOptions(no_password=True)),
            rpc.AuthRoleAddRequest(name="some"),
            rpc.AuthRoleAddRequest(name="other"),
            grant("some", READ, b"r", b"s"),
            grant("some", WRITE, b"w", b"x"),
            grant("some", BOTH, b"b"),
            rpc.AuthUserGrantRoleRequest(user="ann", role="some"),
            rpc.PutRequest(key=b"b", value=b"1"),
            *(rpc.LeaseGrantRequest(ID=lease, TTL=3600) for lease in (1, 2, 3)),
            rpc.AuthEnableRequest(),
        ):
            self.nobody(request)
        self.root = logged_in(server_address, "root", "secret")
        self.ann = logged_in(server_address, "ann", "hers")

    def close(self) -> None:
        for api in (self.nobody, self.root, self.ann):
            api.close()

    def new_user(self, *permissions: tuple["Permission.Type", bytes, bytes]) -> Api:
        """A user with a role of each permission."""
        name = new_name()
        self.root(rpc.AuthUserAddRequest(name=name, password="p"))
        for permission in permissions:
            role = new_name()
            self.root(rpc.AuthRoleAddRequest(name=role))
            self.root(grant(role, *permission))
            self.root(rpc.AuthUserGrantRoleRequest(user=name, role=role))
        return logged_in(self.address, name, "p")


@pytest.fixture(scope="module")
def worlds() -> Iterator[Callable[[Kind, str], World]]:
    """By kind and route: a server of its own each, for while users are on nobody else gets in."""
    with ExitStack() as stack:

        @cache
        def of(kind: Kind, route: str) -> World:
            server = stack.enter_context(start(kind))
            if route == "proxied_server":
                server = stack.enter_context(start_behind(server))
            made = World(server.address)
            stack.callback(made.close)
            return made

        yield of


@pytest.fixture
def world(kind: Kind, route: str, worlds: Callable[[Kind, str], World]) -> World:
    world = worlds(kind, route)
    for key, lease in ((b"w", 1), (b"x", 2)):  # lease 3 has no keys
        world.root(rpc.PutRequest(key=key, lease=lease))
    return world


def test_A1_A2_A3_A4_turning_users_on_and_off(fresh: Side) -> None:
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


def test_A4_each_change_counts_but_not_one_that_changes_nothing(fresh: Side) -> None:
    revision = 1
    for request, counts in (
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
        revision += counts
        assert fresh(rpc.AuthStatusRequest()).authRevision == revision, request


@differs("X23")
def test_A5_A36_anybody_may_ask_for_the_status(world: World) -> None:
    assert world.nobody(rpc.AuthStatusRequest()).enabled


def test_A6_A7_A8_logging_in(world: World, fresh: Side) -> None:
    assert fresh.status(rpc.AuthenticateRequest(name="root", password="x")) == errors.AUTH_NOT_ENABLED
    log_in = world.nobody.status
    assert log_in(rpc.AuthenticateRequest(name="ann", password="hers")) == OK
    assert log_in(rpc.AuthenticateRequest(name="ann", password="his")) == errors.AUTH_FAILED
    assert log_in(rpc.AuthenticateRequest(name="nobody", password="hers")) == errors.AUTH_FAILED
    refused = Status(Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
    assert log_in(rpc.AuthenticateRequest(name="cert", password="x")) == refused


def test_A9_an_empty_password_is_one(world: World) -> None:
    name = new_name()
    world.root(rpc.AuthUserAddRequest(name=name))
    assert world.nobody.status(rpc.AuthenticateRequest(name=name)) == OK
    assert world.nobody.status(rpc.AuthenticateRequest(name=name, password="x")) == errors.AUTH_FAILED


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
REFUSED = [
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
def test_keys_that_ann_may_have_and_somebody_without_a_user_not(world: World, request_: Message) -> None:
    """A17, A21 to A24, A39."""
    assert world.ann.status(request_) == OK
    assert world.nobody.status(request_) == errors.USER_EMPTY


@pytest.mark.parametrize("request_", REFUSED)
def test_keys_that_only_root_may_have(world: World, request_: Message) -> None:
    assert world.ann.status(request_) == errors.PERMISSION_DENIED
    assert world.nobody.status(request_) == errors.USER_EMPTY
    assert world.root.status(request_) == OK


@differs("X26")
def test_A24_T36_nested_transactions_count(world: World) -> None:
    assert world.ann.status(txn([txn_op([delete_op(b"r")])])) == errors.PERMISSION_DENIED
    assert world.ann.status(txn([], [txn_op([], [], [compare(b"x")])])) == errors.PERMISSION_DENIED


def test_A17_A24_A36_a_transaction_without_operations_needs_no_user(world: World) -> None:
    assert world.nobody.status(rpc.TxnRequest()) == OK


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
def test_what_any_user_may_have(world: World, request_: Message) -> None:
    assert world.ann.status(request_) == OK
    assert world.nobody.status(request_) == errors.USER_EMPTY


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
def test_what_ann_may_not_have_but_root(world: World, request_: Message) -> None:
    assert world.ann.status(request_) == errors.PERMISSION_DENIED
    assert world.nobody.status(request_) == errors.USER_EMPTY
    assert world.root.status(request_) == OK
    if isinstance(request_, rpc.LeaseRevokeRequest):
        world.root(rpc.LeaseGrantRequest(ID=2, TTL=3600))


def test_A25_revoking_wants_the_right_to_write_all_its_keys(world: World) -> None:
    lease = world.root(rpc.LeaseGrantRequest(TTL=60)).ID
    world.root(rpc.PutRequest(key=b"w5", lease=lease))
    assert world.ann.status(rpc.LeaseRevokeRequest(ID=lease)) == OK
    assert world.ann.status(rpc.LeaseRevokeRequest(ID=lease)) == errors.LEASE_NOT_FOUND


@differs("X21")
def test_A28_keeping_a_lease_wants_the_right_to_write_all_its_keys(world: World) -> None:
    for api, lease, status in (
        (world.ann, 2, errors.PERMISSION_DENIED),
        (world.nobody, 1, errors.USER_EMPTY),
    ):
        with api.keep_alive(api.metadata) as stream:
            stream.send(rpc.LeaseKeepAliveRequest(ID=lease))
            assert stream.ended() == status
    with world.ann.keep_alive(world.ann.metadata) as stream:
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
def test_A32_M5_members_are_root_s_business(world: World, request_: Message) -> None:
    assert world.ann.status(request_) == errors.PERMISSION_DENIED
    assert world.nobody.status(request_) == errors.USER_EMPTY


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
        grant("some", BOTH, b"\0", FROM_KEY),
        rpc.AuthRoleRevokePermissionRequest(role="some", key=b"b"),
        rpc.AuthRoleListRequest(),
    ],
    ids=lambda request: type(request).__name__,
)
def test_A33_users_and_roles_are_root_s_business(world: World, request_: Message) -> None:
    assert world.ann.status(request_) == errors.PERMISSION_DENIED
    assert world.nobody.status(request_) == errors.USER_EMPTY


def test_A34_A35_everybody_may_ask_for_what_is_his(world: World) -> None:
    assert list(world.ann(rpc.AuthUserGetRequest(name="ann")).roles) == ["some"]
    assert len(world.ann(rpc.AuthRoleGetRequest(role="some")).perm) == 3
    for request in (
        rpc.AuthUserGetRequest(name="root"),
        rpc.AuthUserGetRequest(name="none"),
        rpc.AuthRoleGetRequest(role="other"),
        rpc.AuthRoleGetRequest(role="none"),
    ):
        assert world.ann.status(request) == errors.PERMISSION_DENIED
        assert world.nobody.status(request) == errors.USER_EMPTY


def test_A37_A38_whoever_has_the_role_root_is_one(world: World) -> None:
    name = new_name()
    world.root(rpc.AuthUserAddRequest(name=name, password="p"))
    with logged_in(world.address, name, "p") as api:
        assert api.status(rpc.AuthUserListRequest()) == errors.PERMISSION_DENIED
        world.root(rpc.AuthUserGrantRoleRequest(user=name, role="root"))
        assert name in api(rpc.AuthUserListRequest()).users
        assert api.status(rpc.RangeRequest(key=b"\0", range_end=FROM_KEY)) == OK


def test_A39_ranges_that_touch_or_overlap_are_one(world: World) -> None:
    with world.new_user((READ, b"m", b"n"), (BOTH, b"n", b"o"), (READ, b"nn", b"p"), (WRITE, b"p", b"q")) as api:
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"p")) == OK
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"q")) == errors.PERMISSION_DENIED
        assert api.status(rpc.DeleteRangeRequest(key=b"n", range_end=b"o")) == OK
        assert api.status(rpc.DeleteRangeRequest(key=b"n", range_end=b"q")) == errors.PERMISSION_DENIED


def test_A40_from_a_key_on(world: World) -> None:
    with world.new_user((READ, b"m", FROM_KEY)) as api:
        assert api.status(rpc.RangeRequest(key=b"z", range_end=FROM_KEY)) == OK
        assert api.status(rpc.RangeRequest(key=b"m", range_end=b"zz")) == OK
        assert api.status(rpc.RangeRequest(key=b"l", range_end=FROM_KEY)) == errors.PERMISSION_DENIED


def test_A41_A42_A43_permissions_of_a_role(world: World) -> None:
    role = new_name()
    world.root(rpc.AuthRoleAddRequest(name=role))
    assert world.root.status(rpc.AuthRoleGrantPermissionRequest(name=role)) == errors.PERMISSION_NOT_GIVEN
    for permission in ((READ, b"c"), (READ, b"a", b"b"), (WRITE, b"b"), (WRITE, b"c")):
        world.root(grant(role, *permission))
    found = world.root(rpc.AuthRoleGetRequest(role=role)).perm
    assert [(one.permType, one.key, one.range_end) for one in found] == [
        (READ, b"a", b"b"),
        (WRITE, b"b", b""),
        (WRITE, b"c", b""),
    ]
    wrong = rpc.AuthRoleRevokePermissionRequest(role=role, key=b"a", range_end=b"c")
    assert world.root.status(wrong) == errors.PERMISSION_NOT_GRANTED
    world.root(rpc.AuthRoleRevokePermissionRequest(role=role, key=b"a", range_end=b"b"))
    assert len(world.root(rpc.AuthRoleGetRequest(role=role)).perm) == 2


@differs("X27")
def test_A41_a_permission_for_nothing(world: World) -> None:
    assert world.root.status(grant("other", READ, b"")) == errors.INVALID_AUTH_MGMT
    assert world.root.status(grant("other", READ, b"b", b"a")) == errors.INVALID_AUTH_MGMT


def test_A44_a_role_that_goes_takes_its_rights_along(world: World) -> None:
    name, role = new_name(), new_name()
    for request in (
        rpc.AuthUserAddRequest(name=name, password="p"),
        rpc.AuthRoleAddRequest(name=role),
        grant(role, READ, b"a"),
        rpc.AuthUserGrantRoleRequest(user=name, role=role),
    ):
        world.root(request)
    with logged_in(world.address, name, "p") as api:
        assert api.status(rpc.RangeRequest(key=b"a")) == OK
        world.root(rpc.AuthRoleDeleteRequest(role=role))
        assert api.status(rpc.RangeRequest(key=b"a")) == errors.PERMISSION_DENIED
        assert not api(rpc.AuthUserGetRequest(name=name)).roles


@differs("A45")
def test_A45_the_role_root(world: World) -> None:
    assert world.root.status(rpc.AuthRoleGetRequest(role="root")) == errors.ROLE_NOT_FOUND
    world.root(rpc.AuthRoleAddRequest(name="root"))
    (one,) = world.root(rpc.AuthRoleGetRequest(role="root")).perm
    assert (one.permType, one.key, one.range_end) == (BOTH, b"", FROM_KEY)


def test_A46_root_is_protected(world: World) -> None:
    for request in (
        rpc.AuthUserDeleteRequest(name="root"),
        rpc.AuthRoleDeleteRequest(role="root"),
        rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
    ):
        assert world.root.status(request) == errors.INVALID_AUTH_MGMT


def test_A47_A48_A49_names(world: World) -> None:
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
        assert world.root.status(request) == status, request
    for odd in ("a b", "ä/\n", "x" * 300):
        name = new_name() + odd
        world.root(rpc.AuthUserAddRequest(name=name, password="p"))
        logged_in(world.address, name, "p").close()


def test_A50_lists_are_sorted(world: World) -> None:
    for name in ("zz", "B", "a"):
        world.root(rpc.AuthUserAddRequest(name=name, password="x"))
        world.root(rpc.AuthRoleAddRequest(name=name))
        world.root(rpc.AuthUserGrantRoleRequest(user="zz", role=name))
    users, roles = world.root(rpc.AuthUserListRequest()).users, world.root(rpc.AuthRoleListRequest()).roles
    assert list(users) == sorted(users) and list(roles) == sorted(roles)
    assert list(world.root(rpc.AuthUserGetRequest(name="zz")).roles) == ["B", "a", "zz"]


def test_A57_replies_have_the_store_s_revision(world: World) -> None:
    revision = world.root(rpc.RangeRequest(key=b"b")).header.revision
    for request in (rpc.AuthUserListRequest(), rpc.AuthRoleGetRequest(role="some"), rpc.AuthEnableRequest()):
        header = world.root(request).header
        assert (header.revision, header.member_id != 0, header.raft_term > 0) == (revision, True, True)


def test_A59_the_fields_come_first(world: World) -> None:
    for request in (rpc.RangeRequest(), rpc.PutRequest(), rpc.DeleteRangeRequest()):
        assert world.nobody.status(request) == errors.EMPTY_KEY


def test_A30_W24_a_watch_is_looked_at_when_it_is_created(world: World) -> None:
    name, role = new_name(), new_name()
    for request in (
        rpc.AuthUserAddRequest(name=name, password="p"),
        rpc.AuthRoleAddRequest(name=role),
        grant(role, READ, b"watched"),
        rpc.AuthUserGrantRoleRequest(user=name, role=role),
    ):
        world.root(request)
    create = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"watched"))
    with logged_in(world.address, name, "p") as api, api.watch(api.metadata) as stream:
        stream.send(create)
        stream.wait(lambda replies: replies and replies[0].created)
        world.root(rpc.AuthRoleRevokePermissionRequest(role=role, key=b"watched"))
        world.root(rpc.PutRequest(key=b"watched", value=b"1"))
        assert stream.wait(lambda replies: [r for r in replies if r.events])[0].events[0].kv.value == b"1"
        stream.send(create)
        refused = stream.wait(lambda replies: [r for r in replies if r.canceled])[0]
        assert "permission denied" in refused.cancel_reason


@differs("X10")
def test_W25_W26_W27_refused_watches(world: World) -> None:
    denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
    empty = "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
    invalid = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
    for metadata, create, reason in (
        (world.ann.metadata, rpc.WatchCreateRequest(key=b"w", watch_id=7), denied),
        (world.ann.metadata, rpc.WatchCreateRequest(key=b"b", range_end=FROM_KEY), denied),
        (world.ann.metadata, rpc.WatchCreateRequest(key=b"w", start_revision=-1), denied),
        ((), rpc.WatchCreateRequest(key=b"b"), empty),
        ([("token", "no.1")], rpc.WatchCreateRequest(key=b"b"), invalid),
    ):
        with world.nobody.watch(metadata) as stream:
            for count in (1, 2):  # the stream goes on, and the id was not taken
                stream.send(rpc.WatchRequest(create_request=create))
                stream.wait(lambda replies, count=count: len(replies) == count)  # type: ignore[misc]
            first, second = stream.replies
            assert first == second
            assert (first.created, first.canceled, first.watch_id) == (True, True, -1)
            assert first.cancel_reason == reason
