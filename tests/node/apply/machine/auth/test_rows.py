"""Users and roles as the reference's files have them."""

from kvorum.node.apply.machine.auth.rows import from_backend, to_backend
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.links.requests import AuthMethod
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from tests.node.apply.machine.auth.test_users import H1, Kept, asks, grant


def filled():
    kept = Kept()
    kept(rpc.AuthUserAddRequest(name="root", hashedPassword=H1))
    kept(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
    kept(rpc.AuthRoleAddRequest(name="r"))
    kept(grant("r", Permission.WRITE, b"a"))
    kept(rpc.AuthEnableRequest())
    return kept


def test_the_buckets_are_those_of_the_format():
    buckets = to_backend(sorted(filled().rows.items()))
    assert buckets == {
        b"auth": [(b"authEnabled", b"\1"), (b"authRevision", b"\0\0\0\0\0\0\0\5")],
        b"authRoles": [(b"r", b"\x0a\x01r\x12\x05\x08\x01\x12\x01a")],
        b"authUsers": [(b"root", b'\x0a\x04root\x12\x02h1\x1a\x04root"\0')],
    }


def test_there_and_back_only_tokens_are_lost():
    kept = filled()
    buckets = to_backend(sorted(kept.rows.items()))
    again = AuthStore(from_backend(buckets[b"auth"], buckets[b"authUsers"], buckets[b"authRoles"]))
    assert (again.enabled, again.revision) == (True, 5)
    assert again.user_names() == kept.users.user_names()
    assert again.role_permissions("r") == kept.users.role_permissions("r")
    again.check_login("root", b"h1")
    again.check_root(asks("root", 5, AuthMethod.LOGIN))


def test_a_file_without_users():
    assert to_backend([]) == {b"auth": [], b"authRoles": [], b"authUsers": []}
    nobody = AuthStore(from_backend([], [], []))
    assert (nobody.enabled, nobody.revision) == (False, 1)
