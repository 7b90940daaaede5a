"""Users, permissions and revoked names as plain values, for `cluster apply` and `user delete`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvorum.client.calls.auth import Access
from kvorum.pb.auth_pb2 import Permission

ROOT: Final = "root"
"""The name of the mandatory user, and of the role with full access."""
_ACCESS: Final[dict[int, Access]] = {
    Permission.READ: "read",
    Permission.WRITE: "write",
    Permission.READWRITE: "readwrite",
}


class Scope(NamedTuple):
    """The keys of a permission. A role has at most one kind of access for each scope."""

    key: bytes
    range_end: bytes = b""
    per_user: bool = False


Permissions = Mapping[Scope, Access]


def union(first: Access | None, second: Access) -> Access:
    return second if first in (None, second) else "readwrite"


class User(NamedTuple):
    roles: frozenset[str] = frozenset()
    is_pattern: bool = False
    no_password: bool | None = None
    """Only a member reports it."""


class RevokedNames(NamedTuple):
    names: frozenset[str]
    max_count: int


def permissions_of(plain: Iterable[Permission], per_user: Iterable[Permission]) -> Permissions:
    permissions: dict[Scope, Access] = {}
    for is_per_user, group in ((False, plain), (True, per_user)):
        for permission in group:
            if access := _ACCESS.get(permission.permType):  # any other type grants nothing
                scope = Scope(permission.key, permission.range_end, is_per_user)
                permissions[scope] = union(permissions.get(scope), access)
    return permissions
