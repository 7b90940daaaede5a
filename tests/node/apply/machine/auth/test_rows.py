"""Users and roles in etcd's backend format."""

from kvorum.node.apply.machine.auth.rows import from_backend, to_backend
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.links.requests import AuthMethod
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.machine.auth.harness import H1, PersistedAuth, caller_of, grant
from tests.node.apply.machine.auth.roles import permissions_of


def populated_store():
    auth = PersistedAuth()
    auth(rpc.AuthUserAddRequest(name="root", hashedPassword=H1))
    auth(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    auth(rpc.AuthRoleAddRequest(name="r"))
    auth(grant("r", Permission.WRITE, b"a"))
    auth(rpc.AuthEnableRequest())
    return auth


def test_auth_rows_export_to_etcd_bucket_format():
    buckets = to_backend(sorted(populated_store().rows.items()))
    assert buckets == {
        b"auth": [(b"authEnabled", b"\1"), (b"authRevision", b"\0\0\0\0\0\0\0\5")],
        b"authRoles": [(b"r", b"\x0a\x01r\x12\x05\x08\x01\x12\x01a")],
        b"authUsers": [(b"root", b'\x0a\x04root\x12\x02h1\x1a\x04root"\0')],
    }


def test_etcd_bucket_round_trip_preserves_users_and_roles():
    auth = populated_store()
    buckets = to_backend(sorted(auth.rows.items()))
    restored = AuthStore(from_backend(buckets[b"auth"], buckets[b"authUsers"], buckets[b"authRoles"]))
    assert (restored.enabled, restored.revision) == (True, 5)
    assert restored.user_names() == auth.users.user_names()
    assert permissions_of(restored, "r") == permissions_of(auth.users, "r")
    restored.check_login("root", b"h1")
    restored.check_root(caller_of("root", 5, AuthMethod.LOGIN))


def test_empty_auth_buckets_give_disabled_auth_at_revision_1():
    assert to_backend([]) == {b"auth": [], b"authRoles": [], b"authUsers": []}
    empty = AuthStore(from_backend([], [], []))
    assert (empty.enabled, empty.revision) == (False, 1)
