"""Users and roles: the effect, errors and stored rows of each change (A1 to A54)."""

import pytest

from kvorum import errors
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.errors import ApiError
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, pack_rejected_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from tests.node.apply.machine.auth.harness import H1, H2, PersistedAuth, caller_of, grant
from tests.node.apply.machine.auth.roles import permissions_of

READ, WRITE = Permission.READ, Permission.WRITE


@pytest.fixture
def auth():
    """root with its role, and ann who may read a to c."""
    auth = PersistedAuth()
    auth(rpc.AuthUserAddRequest(name="root", hashedPassword=H1))
    auth(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    auth(rpc.AuthUserAddRequest(name="ann", hashedPassword=H1))
    auth(rpc.AuthRoleAddRequest(name="reader"))
    auth(grant("reader", READ, b"a", b"c"))
    auth(rpc.AuthUserGrantRoleRequest(user="ann", role="reader"))
    return auth


def test_auth_enable_requires_root_user_with_root_role():
    auth = PersistedAuth()
    assert auth.rejection(rpc.AuthEnableRequest()) == errors.ROOT_USER_NOT_EXIST
    auth(rpc.AuthUserAddRequest(name="root"))
    assert auth.rejection(rpc.AuthEnableRequest()) == errors.ROOT_ROLE_NOT_EXIST
    auth(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    auth(rpc.AuthEnableRequest())
    auth(rpc.AuthEnableRequest())
    assert auth.users.enabled


def test_auth_revision_rises_on_changes_and_disable_but_not_enable(auth):
    assert auth.users.revision == 7
    auth(rpc.AuthUserGrantRoleRequest(user="ann", role="reader"))
    auth(rpc.AuthEnableRequest())
    assert auth.users.revision == 7
    auth(rpc.AuthDisableRequest())
    assert auth.users.revision == 8
    auth(rpc.AuthDisableRequest())
    assert auth.users.revision == 8
    auth(grant("reader", READ, b"a", b"c"))
    assert auth.users.revision == 9, "granting an existing permission still raises the revision"


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (rpc.AuthUserAddRequest(), errors.USER_EMPTY),
        (rpc.AuthUserAddRequest(name="ann"), errors.USER_ALREADY_EXIST),
        (rpc.AuthUserDeleteRequest(name="nobody"), errors.USER_NOT_FOUND),
        (rpc.AuthUserChangePasswordRequest(name="nobody"), errors.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="nobody", role="reader"), errors.USER_NOT_FOUND),
        (rpc.AuthUserGrantRoleRequest(user="ann", role="none"), errors.ROLE_NOT_FOUND),
        (rpc.AuthUserRevokeRoleRequest(name="nobody", role="reader"), errors.USER_NOT_FOUND),
        (rpc.AuthUserRevokeRoleRequest(name="ann", role="none"), errors.ROLE_NOT_GRANTED),
        (rpc.AuthRoleAddRequest(), errors.ROLE_EMPTY),
        (rpc.AuthRoleAddRequest(name="reader"), errors.ROLE_ALREADY_EXIST),
        (rpc.AuthRoleDeleteRequest(role="none"), errors.ROLE_NOT_FOUND),
        (grant("none", READ, b"a"), errors.ROLE_NOT_FOUND),
        (grant("reader", READ, b""), errors.INVALID_AUTH_MGMT),
        (grant("reader", READ, b"b", b"a"), errors.INVALID_AUTH_MGMT),
        (rpc.AuthRoleGrantPermissionRequest(name="reader"), errors.PERMISSION_NOT_GIVEN),
        (rpc.AuthRoleRevokePermissionRequest(role="none", key=b"a"), errors.ROLE_NOT_FOUND),
        (rpc.AuthRoleRevokePermissionRequest(role="reader", key=b"a"), errors.PERMISSION_NOT_GRANTED),
    ],
)
def test_rejected_user_or_role_change_leaves_state_unchanged(auth, request_, status):
    assert auth.rejection(request_) == status


@pytest.mark.parametrize(
    "request_",
    [
        rpc.AuthUserDeleteRequest(name="root"),
        rpc.AuthRoleDeleteRequest(role="root"),
        rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
    ],
)
def test_root_user_and_role_cannot_be_removed_while_auth_is_enabled(auth, request_):
    auth(rpc.AuthEnableRequest())
    assert auth.rejection(request_) == errors.INVALID_AUTH_MGMT


def test_permissions_reflect_every_role_and_user_change(auth):
    users = auth.users
    assert users.permissions_for(caller_of("ann")).may_read(b"b")
    auth(grant("reader", WRITE, b"a", b"c"))
    assert users.permissions_for(caller_of("ann")).may_write(b"b")
    assert not users.permissions_for(caller_of("ann")).may_read(b"b"), "the same range is replaced"
    auth(rpc.AuthRoleDeleteRequest(role="reader"))
    assert not users.permissions_for(caller_of("ann")).may_write(b"b")
    assert list(users.roles_of("ann").roles) == []
    auth(rpc.AuthUserGrantRoleRequest(user="ann", role="root"))
    assert users.permissions_for(caller_of("ann")).may_write(b"\0", FROM_KEY)
    auth(rpc.AuthUserDeleteRequest(name="ann"))
    with pytest.raises(ApiError):
        users.permissions_for(caller_of("ann"))


def test_login_accepts_only_current_password_of_existing_user(auth):
    users = auth.users
    with pytest.raises(ApiError, match=errors.AUTH_NOT_ENABLED.message):
        users.password_hash("ann")
    auth(rpc.AuthEnableRequest())
    assert users.password_hash("ann") == b"h1"
    assert users.password_hash("nobody") == b""
    users.check_login("ann", b"h1")
    auth(rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=H2))
    assert users.password_hash("ann") == b"h2"
    for name, hashed in (("ann", b"h1"), ("nobody", b""), ("nobody", b"h1")):
        with pytest.raises(ApiError, match=errors.AUTH_FAILED.message):
            users.check_login(name, hashed)
    auth(rpc.AuthUserAddRequest(name="cert", hashedPassword=H2, options=UserAddOptions(no_password=True)))
    with pytest.raises(ApiError, match="given for no password user"):
        users.password_hash("cert")
    assert auth.rejection(rpc.AuthUserAddRequest(name="new", hashedPassword="no base64")).code == errors.Code.UNKNOWN


def read_status(users, caller):
    """The error for a read of `b` by the caller, or None."""
    try:
        assert users.permissions_for(caller).may_read(b"b")
    except ApiError as error:
        return error.status
    return None


def test_password_change_user_deletion_or_auth_disable_invalidates_token(auth):
    """A11. The rows alone decide, so all members agree whatever happened since."""
    auth(rpc.AuthEnableRequest())
    token = caller_of("ann", auth.users.revision, AuthMethod.LOGIN)
    auth(rpc.AuthRoleAddRequest(name="more"))
    assert read_status(auth.users, token) is None, "role changes do not invalidate the token"
    for change in (
        (rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=H2),),
        (
            rpc.AuthUserDeleteRequest(name="ann"),
            rpc.AuthUserAddRequest(name="ann", hashedPassword=H1),
            rpc.AuthUserGrantRoleRequest(user="ann", role="reader"),
        ),
        (rpc.AuthDisableRequest(), rpc.AuthEnableRequest()),
    ):
        for request in change:
            auth(request)
        assert read_status(auth.users, token) == read_status(auth.reopened(), token) == errors.INVALID_AUTH_TOKEN
        token = caller_of("ann", auth.users.revision, AuthMethod.LOGIN)
        assert read_status(auth.users, token) is read_status(auth.reopened(), token) is None
    auth(rpc.AuthUserDeleteRequest(name="ann"))
    assert read_status(auth.users, token) == errors.INVALID_AUTH_TOKEN


def test_jwt_is_rejected_after_auth_revision_changes(auth):
    auth(rpc.AuthEnableRequest())
    ann, root = (caller_of(name, auth.users.revision, AuthMethod.CLAIM) for name in ("ann", "root"))
    assert read_status(auth.users, ann) is None
    auth(rpc.AuthRoleAddRequest(name="more"))
    assert read_status(auth.users, ann) == read_status(auth.users, root) == errors.AUTH_OLD_REVISION
    auth.users.check_root(root)


@pytest.mark.parametrize(
    ("caller", "for_keys", "for_root"),
    [
        (b"", errors.USER_EMPTY, errors.USER_EMPTY),
        (INTERNAL_USER, None, None),
        (caller_of("root"), None, None),
        (caller_of("ann"), None, errors.PERMISSION_DENIED),
        (caller_of("nobody"), errors.PERMISSION_DENIED, errors.USER_NOT_FOUND),
        (pack_rejected_user(*errors.INVALID_AUTH_TOKEN), errors.INVALID_AUTH_TOKEN, errors.INVALID_AUTH_TOKEN),
    ],
)
def test_read_and_root_checks_return_expected_error_per_caller(auth, caller, for_keys, for_root):
    assert read_status(auth.users, caller) == for_keys
    if for_root is None:
        auth.users.check_root(caller)
    else:
        with pytest.raises(ApiError) as caught:
            auth.users.check_root(caller)
        assert caught.value.status == for_root


def test_user_role_and_permission_lists_are_sorted(auth):
    auth(rpc.AuthRoleAddRequest(name="Z"))
    auth(rpc.AuthUserGrantRoleRequest(user="ann", role="Z"))
    auth(grant("reader", READ, b"Z"))
    assert list(auth.users.user_names().users) == ["ann", "root"]
    assert list(auth.users.role_names().roles) == ["Z", "reader"]
    assert list(auth.users.roles_of("ann").roles) == ["Z", "reader"]
    assert [p.key for p in permissions_of(auth.users, "reader").perm] == [b"Z", b"a"]
    auth(rpc.AuthRoleAddRequest(name="root"))
    assert [(p.key, p.range_end) for p in permissions_of(auth.users, "root").perm] == [(b"", FROM_KEY)]


def test_auth_state_is_fully_restored_from_rows(auth):
    auth(rpc.AuthEnableRequest())
    reopened = auth.reopened()
    assert (reopened.enabled, reopened.revision) == (True, 7)
    assert reopened.user_names() == auth.users.user_names()
    assert permissions_of(reopened, "reader") == permissions_of(auth.users, "reader")
    assert reopened.password_hash("ann") == b"h1"
    assert reopened.permissions_for(caller_of("ann")).may_read(b"a", b"c")
    reopened.execute(rpc.AuthDisableRequest())
    assert not reopened.enabled
