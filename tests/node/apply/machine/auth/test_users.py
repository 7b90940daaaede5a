"""Users and roles: what each change does, refuses and stores (A1 to A54)."""

import pytest

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.links.requests import INTERNAL_USER, AuthMethod, pack_rejected_user, pack_user
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission, UserAddOptions
from kvorum.ranges import FROM_KEY


class Kept:
    """Users whose rows are kept as the database would."""

    def __init__(self):
        self.rows = {}
        self.users = AuthStore([])

    def __call__(self, request):
        for key, value in self.users.execute(request):
            if value is None:
                del self.rows[key]
            else:
                self.rows[key] = value

    def refusal(self, request):
        before = dict(self.rows), self.users.revision
        with pytest.raises(ApiError) as caught:
            self(request)
        assert (self.rows, self.users.revision) == before
        return caught.value.status

    def reopened(self):
        return AuthStore(sorted(self.rows.items()))


READ, WRITE = Permission.READ, Permission.WRITE
H1, H2 = "aDE=", "aDI="
"""Hashes as requests have them: of h1 and h2."""


def asks(name, revision=0, known=AuthMethod.CERTIFICATE):
    return pack_user(name, revision, known)


def grant(role, type_, key, end=b""):
    return rpc.AuthRoleGrantPermissionRequest(name=role, perm=Permission(permType=type_, key=key, range_end=end))


@pytest.fixture
def kept():
    """root with its role, and ann who may read a to c."""
    kept = Kept()
    kept(rpc.AuthUserAddRequest(name="root", hashedPassword=H1))
    kept(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    kept(rpc.AuthUserAddRequest(name="ann", hashedPassword=H1))
    kept(rpc.AuthRoleAddRequest(name="reader"))
    kept(grant("reader", READ, b"a", b"c"))
    kept(rpc.AuthUserGrantRoleRequest(user="ann", role="reader"))
    return kept


def test_enable_needs_root_with_its_role():
    kept = Kept()
    assert kept.refusal(rpc.AuthEnableRequest()) == errors.ROOT_USER_NOT_EXIST
    kept(rpc.AuthUserAddRequest(name="root"))
    assert kept.refusal(rpc.AuthEnableRequest()) == errors.ROOT_ROLE_NOT_EXIST
    kept(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    kept(rpc.AuthEnableRequest())
    kept(rpc.AuthEnableRequest())
    assert kept.users.enabled


def test_the_revision_counts_changes_and_disable_alone(kept):
    assert kept.users.revision == 7
    kept(rpc.AuthUserGrantRoleRequest(user="ann", role="reader"))
    kept(rpc.AuthEnableRequest())
    assert kept.users.revision == 7
    kept(rpc.AuthDisableRequest())
    assert kept.users.revision == 8
    kept(rpc.AuthDisableRequest())
    assert kept.users.revision == 8
    kept(grant("reader", READ, b"a", b"c"))
    assert kept.users.revision == 9, "a permission that is there already counts all the same"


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
def test_what_is_refused_changes_nothing(kept, request_, status):
    assert kept.refusal(request_) == status


@pytest.mark.parametrize(
    "request_",
    [
        rpc.AuthUserDeleteRequest(name="root"),
        rpc.AuthRoleDeleteRequest(role="root"),
        rpc.AuthUserRevokeRoleRequest(name="root", role="root"),
    ],
)
def test_root_is_protected_while_users_are_asked_for(kept, request_):
    kept(rpc.AuthEnableRequest())
    assert kept.refusal(request_) == errors.INVALID_AUTH_MGMT


def test_rights_follow_every_change(kept):
    users = kept.users
    assert users.permissions_for(asks("ann")).may_read(b"b")
    kept(grant("reader", WRITE, b"a", b"c"))
    assert users.permissions_for(asks("ann")).may_write(b"b")
    assert not users.permissions_for(asks("ann")).may_read(b"b"), "the same range is replaced"
    kept(rpc.AuthRoleDeleteRequest(role="reader"))
    assert not users.permissions_for(asks("ann")).may_write(b"b")
    assert list(users.roles_of("ann").roles) == []
    kept(rpc.AuthUserGrantRoleRequest(user="ann", role="root"))
    assert users.permissions_for(asks("ann")).may_write(b"\0", FROM_KEY)
    kept(rpc.AuthUserDeleteRequest(name="ann"))
    with pytest.raises(ApiError):
        users.permissions_for(asks("ann"))


def test_passwords(kept):
    users = kept.users
    with pytest.raises(ApiError, match=errors.AUTH_NOT_ENABLED.message):
        users.password_hash("ann")
    kept(rpc.AuthEnableRequest())
    assert users.password_hash("ann") == b"h1"
    assert users.password_hash("nobody") == b""
    users.check_login("ann", b"h1")
    kept(rpc.AuthUserChangePasswordRequest(name="ann", hashedPassword=H2))
    assert users.password_hash("ann") == b"h2"
    for name, hashed in (("ann", b"h1"), ("nobody", b""), ("nobody", b"h1")):
        with pytest.raises(ApiError, match=errors.AUTH_FAILED.message):
            users.check_login(name, hashed)
    kept(rpc.AuthUserAddRequest(name="cert", hashedPassword=H2, options=UserAddOptions(no_password=True)))
    with pytest.raises(ApiError, match="given for no password user"):
        users.password_hash("cert")
    assert kept.refusal(rpc.AuthUserAddRequest(name="new", hashedPassword="no base64")).code == errors.Code.UNKNOWN


def outcome(users, who):
    """What somebody who may read b meets: nothing, or an error."""
    try:
        assert users.permissions_for(who).may_read(b"b")
    except ApiError as error:
        return error.status
    return None


def test_a_token_ends_with_the_password_the_user_or_the_time_of_users(kept):
    """A11, whatever happened since, and on every member alike: what decides lies in the rows."""
    kept(rpc.AuthEnableRequest())
    token = asks("ann", kept.users.revision, AuthMethod.LOGIN)
    kept(rpc.AuthRoleAddRequest(name="more"))
    assert outcome(kept.users, token) is None, "changes of roles leave it"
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
            kept(request)
        assert outcome(kept.users, token) == outcome(kept.reopened(), token) == errors.INVALID_AUTH_TOKEN
        token = asks("ann", kept.users.revision, AuthMethod.LOGIN)
        assert outcome(kept.users, token) is outcome(kept.reopened(), token) is None
    kept(rpc.AuthUserDeleteRequest(name="ann"))
    assert outcome(kept.users, token) == errors.INVALID_AUTH_TOKEN


def test_a_signed_token_is_good_for_one_revision(kept):
    kept(rpc.AuthEnableRequest())
    ann, root = (asks(name, kept.users.revision, AuthMethod.CLAIM) for name in ("ann", "root"))
    assert outcome(kept.users, ann) is None
    kept(rpc.AuthRoleAddRequest(name="more"))
    assert outcome(kept.users, ann) == outcome(kept.users, root) == errors.AUTH_OLD_REVISION
    kept.users.check_root(root)


@pytest.mark.parametrize(
    ("who", "for_keys", "for_root"),
    [
        (b"", errors.USER_EMPTY, errors.USER_EMPTY),
        (INTERNAL_USER, None, None),
        (asks("root"), None, None),
        (asks("ann"), None, errors.PERMISSION_DENIED),
        (asks("nobody"), errors.PERMISSION_DENIED, errors.USER_NOT_FOUND),
        (pack_rejected_user(*errors.INVALID_AUTH_TOKEN), errors.INVALID_AUTH_TOKEN, errors.INVALID_AUTH_TOKEN),
    ],
)
def test_who_may_read_and_who_is_root(kept, who, for_keys, for_root):
    assert outcome(kept.users, who) == for_keys
    if for_root is None:
        kept.users.check_root(who)
    else:
        with pytest.raises(ApiError) as caught:
            kept.users.check_root(who)
        assert caught.value.status == for_root


def test_answers_are_sorted(kept):
    kept(rpc.AuthRoleAddRequest(name="Z"))
    kept(rpc.AuthUserGrantRoleRequest(user="ann", role="Z"))
    kept(grant("reader", READ, b"Z"))
    assert list(kept.users.user_names().users) == ["ann", "root"]
    assert list(kept.users.role_names().roles) == ["Z", "reader"]
    assert list(kept.users.roles_of("ann").roles) == ["Z", "reader"]
    assert [p.key for p in kept.users.role_permissions("reader").perm] == [b"Z", b"a"]
    kept(rpc.AuthRoleAddRequest(name="root"))
    assert [(p.key, p.range_end) for p in kept.users.role_permissions("root").perm] == [(b"", FROM_KEY)]


def test_all_of_it_lies_in_the_rows(kept):
    kept(rpc.AuthEnableRequest())
    again = kept.reopened()
    assert (again.enabled, again.revision) == (True, 7)
    assert again.user_names() == kept.users.user_names()
    assert again.role_permissions("reader") == kept.users.role_permissions("reader")
    assert again.password_hash("ann") == b"h1"
    assert again.permissions_for(asks("ann")).may_read(b"a", b"c")
    again.execute(rpc.AuthDisableRequest())
    assert not again.enabled
