"""The permissions that each request requires (A21 to A38, A59)."""

import pytest

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.links.requests import AuthMethod, Op, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.mvcc.store import delete_op, put_op, range_op, txn_op

READ, WRITE = Permission.READ, Permission.WRITE


class Leases:
    """Lease 1 holds keys that writers may write, lease 2 one more, lease 3 none."""

    def __init__(self):
        self.attached = {1: [b"w1", b"w2"], 2: [b"w1", b"x"], 3: []}

    def keys_of(self, lease_id):
        return self.attached.get(lease_id, ())

    def has_keys_within(self, lease_id, ranges):
        return ranges.covers_all(self.keys_of(lease_id))

    def ids(self):
        return list(self.attached)


@pytest.fixture(scope="module")
def authorizer():
    """ann may read r to s and write w to x."""
    users = AuthStore([])
    for request in (
        *(rpc.AuthUserAddRequest(name=name) for name in ("root", "ann", "bob")),
        rpc.AuthUserGrantRoleRequest(user="root", role="root"),
        *(rpc.AuthRoleAddRequest(name=name) for name in ("mine", "other")),
        rpc.AuthRoleGrantPermissionRequest(name="mine", perm=Permission(permType=READ, key=b"r", range_end=b"s")),
        rpc.AuthRoleGrantPermissionRequest(name="mine", perm=Permission(permType=WRITE, key=b"w", range_end=b"x")),
        rpc.AuthUserGrantRoleRequest(user="ann", role="mine"),
        rpc.AuthEnableRequest(),
    ):
        users.execute(request)
    return Authorizer(users, Leases())


def check_status(authorizer, op, request, name="ann"):
    caller = pack_user(name, 0, AuthMethod.CERTIFICATE) if name else b""
    try:
        authorizer.check(op, caller, request.SerializeToString())
    except ApiError as error:
        return error.status
    return None


def compare(key, end=b""):
    return rpc.Compare(key=key, range_end=end, target=rpc.Compare.VERSION)


ALLOWED = [
    (Op.RANGE, rpc.RangeRequest(key=b"r")),
    (Op.RANGE, rpc.RangeRequest(key=b"r1", range_end=b"s", limit=1)),
    (Op.MAY_READ, rpc.RangeRequest(key=b"r", range_end=b"s")),
    (Op.PUT, rpc.PutRequest(key=b"w")),
    (Op.PUT, rpc.PutRequest(key=b"w", lease=1)),
    (Op.PUT, rpc.PutRequest(key=b"w", lease=99)),
    (Op.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"w", range_end=b"x")),
    (Op.TXN, txn_op([put_op(b"w", b"")], [range_op(b"r")], [compare(b"r")]).request_txn),
    (Op.LEASE_GRANT, rpc.LeaseGrantRequest(ID=7)),
    (Op.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=1)),
    (Op.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=99)),
    (Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=1)),
    (Op.LEASE_TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=2)),
    (Op.LEASE_TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=3, keys=True)),
    (Op.MEMBER_LIST, rpc.MemberListRequest()),
    (Op.ALARM, rpc.AlarmRequest()),
    (Op.IS_USER, rpc.StatusRequest()),
    (Op.USER_GET, rpc.AuthUserGetRequest(name="ann")),
    (Op.ROLE_GET, rpc.AuthRoleGetRequest(role="mine")),
]
DENIED = [
    (Op.RANGE, rpc.RangeRequest(key=b"w")),
    (Op.RANGE, rpc.RangeRequest(key=b"r", range_end=b"t")),
    (Op.RANGE, rpc.RangeRequest(key=b"r", range_end=FROM_KEY)),
    (Op.RANGE_STREAM, rpc.RangeRequest(key=b"w")),
    (Op.MAY_READ, rpc.RangeRequest(key=b"\0", range_end=FROM_KEY)),
    (Op.PUT, rpc.PutRequest(key=b"r")),
    (Op.PUT, rpc.PutRequest(key=b"w", prev_kv=True)),
    (Op.PUT, rpc.PutRequest(key=b"w", lease=2)),
    (Op.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"w", range_end=b"y")),
    (Op.DELETE_RANGE, rpc.DeleteRangeRequest(key=b"w", prev_kv=True)),
    (Op.TXN, txn_op([], [], [compare(b"w")]).request_txn),
    (Op.TXN, txn_op([], [put_op(b"x", b"")]).request_txn),
    (Op.TXN, txn_op([], [txn_op([delete_op(b"x")])]).request_txn),
    (Op.TXN_READ, txn_op([range_op(b"w")]).request_txn),
    (Op.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=2)),
    (Op.LEASE_KEEP_ALIVE, rpc.LeaseKeepAliveRequest(ID=2)),
    (Op.LEASE_TIME_TO_LIVE, rpc.LeaseTimeToLiveRequest(ID=1, keys=True)),
    (Op.LEASE_LEASES, rpc.LeaseLeasesRequest()),
    (Op.COMPACT, rpc.CompactionRequest()),
    (Op.ALARM, rpc.AlarmRequest(action=rpc.AlarmRequest.DEACTIVATE)),
    (Op.HASH_KV, rpc.HashKVRequest()),
    (Op.DEFRAGMENT, rpc.DefragmentRequest()),
    (Op.DOWNGRADE, rpc.DowngradeRequest()),
    (Op.DOWNGRADE_VALIDATE, rpc.DowngradeRequest()),
    (Op.IS_ROOT, rpc.SnapshotRequest()),
    (Op.AUTH_DISABLE, rpc.AuthDisableRequest()),
    (Op.USER_ADD, rpc.AuthUserAddRequest()),
    (Op.USER_LIST, rpc.AuthUserListRequest()),
    (Op.USER_GET, rpc.AuthUserGetRequest(name="bob")),
    (Op.ROLE_GET, rpc.AuthRoleGetRequest(role="other")),
    (Op.ROLE_GET, rpc.AuthRoleGetRequest(role="none")),
]


def case_ids(rows):
    return [f"{op.name} {' '.join(str(request).split())}" for op, request in rows]


@pytest.mark.parametrize(("op", "request_"), ALLOWED, ids=case_ids(ALLOWED))
def test_permitted_request_passes_for_user_and_root_but_not_anonymous(authorizer, op, request_):
    assert check_status(authorizer, op, request_) is None
    assert check_status(authorizer, op, request_, name="root") is None
    assert check_status(authorizer, op, request_, name="") == errors.USER_EMPTY


@pytest.mark.parametrize(("op", "request_"), DENIED, ids=case_ids(DENIED))
def test_unpermitted_request_is_denied_to_user_and_anonymous_but_not_root(authorizer, op, request_):
    assert check_status(authorizer, op, request_) == errors.PERMISSION_DENIED
    assert check_status(authorizer, op, request_, name="root") is None
    assert check_status(authorizer, op, request_, name="") == errors.USER_EMPTY


@pytest.mark.parametrize(
    ("op", "request_"),
    [(Op.TXN_READ, rpc.TxnRequest()), (Op.AUTH_STATUS, rpc.AuthStatusRequest()), (Op.PUBLISH, rpc.StatusRequest())],
)
def test_empty_txn_auth_status_and_publish_need_no_user(authorizer, op, request_):
    """A36, A58."""
    assert check_status(authorizer, op, request_, name="") is None


def test_unknown_op_requires_root(authorizer):
    unknown = max(Op) + 1
    assert check_status(authorizer, unknown, rpc.StatusRequest()) == errors.PERMISSION_DENIED
    assert check_status(authorizer, unknown, rpc.StatusRequest(), name="") == errors.USER_EMPTY
    assert check_status(authorizer, unknown, rpc.StatusRequest(), name="root") is None


def test_request_validation_precedes_auth_check(authorizer):
    """A59."""
    assert check_status(authorizer, Op.RANGE, rpc.RangeRequest(), name="") == errors.EMPTY_KEY
    assert (
        check_status(authorizer, Op.RANGE, rpc.RangeRequest(key=b"x", sort_order=7), name="")
        == errors.INVALID_SORT_OPTION
    )


def test_jwt_with_newer_auth_revision_may_watch_only_its_readable_keys(authorizer):
    caller = pack_user("ann", 1 << 40, AuthMethod.CLAIM)
    authorizer.check(Op.MAY_READ, caller, rpc.RangeRequest(key=b"r").SerializeToString())
    with pytest.raises(ApiError, match=errors.PERMISSION_DENIED.message):
        authorizer.check(Op.MAY_READ, caller, rpc.RangeRequest(key=b"w").SerializeToString())


def test_jwt_with_newer_auth_revision_allows_writes_but_not_reads(authorizer):
    """A14."""
    caller = pack_user("ann", 1 << 40, AuthMethod.CLAIM)
    authorizer.check(Op.PUT, caller, rpc.PutRequest(key=b"w").SerializeToString())
    for op, request in ((Op.RANGE, rpc.RangeRequest(key=b"r")), (Op.TXN_READ, txn_op([range_op(b"r")]).request_txn)):
        with pytest.raises(ApiError, match=errors.AUTH_OLD_REVISION.message):
            authorizer.check(op, caller, request.SerializeToString())
