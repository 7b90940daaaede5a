"""A server with users on, as the row tests of users and roles see it: root, and whoever a test makes."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any

from google.protobuf.message import Message

from kvorum.errors import ApiError
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleListRequest,
    AuthUserAddRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserListRequest,
    DeleteRangeRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
)
from loadtest.harness.launcher import Kind
from tests.calls import Api

ROOT = "root"


def read(key: bytes, range_end: bytes = b"") -> Permission:
    return Permission(permType=Permission.READ, key=key, range_end=range_end)


def write(key: bytes, range_end: bytes = b"") -> Permission:
    return Permission(permType=Permission.WRITE, key=key, range_end=range_end)


def both(key: bytes, range_end: bytes = b"") -> Permission:
    return Permission(permType=Permission.READWRITE, key=key, range_end=range_end)


class Realm:
    """The server. `nobody` calls without a token, `root` with root's once users are on."""

    def __init__(self, kind: Kind, address: str) -> None:
        self.kind = kind
        self.address = address
        self.nobody = Api(address)
        self.root = self.nobody
        self._apis = [self.nobody]

    def __call__(self, request: Message) -> Any:
        """As root."""
        return self.root(request)

    def close(self) -> None:
        for api in self._apis:
            api.close()

    def empty(self) -> None:
        """Users are off, and neither they nor roles, keys and leases are there."""
        self.root = self.nobody
        with contextlib.suppress(ApiError):
            self.nobody(AuthDisableRequest())  # refused when a test has left users on
            self._remove_all()
            return
        self.log_in_as_root()
        self.root(AuthDisableRequest())
        self.root = self.nobody
        self._remove_all()

    def _remove_all(self) -> None:
        for user in self.nobody(AuthUserListRequest()).users:
            self.nobody(AuthUserDeleteRequest(name=user))
        for role in self.nobody(AuthRoleListRequest()).roles:
            self.nobody(AuthRoleDeleteRequest(role=role))
        for lease in self.nobody(LeaseLeasesRequest()).leases:
            self.nobody(LeaseRevokeRequest(ID=lease.ID))
        self.nobody(DeleteRangeRequest(key=b"\0", range_end=b"\0"))

    def turn_on(self) -> None:
        """Users are on, and there is root."""
        self.nobody(AuthUserAddRequest(name=ROOT, password=ROOT))
        self.nobody(AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
        self.nobody(AuthEnableRequest())
        self.log_in_as_root()

    def log_in_as_root(self) -> None:
        self.root = self.log_in(ROOT, ROOT)

    def token(self, name: str, password: str) -> str:
        return self.nobody(AuthenticateRequest(name=name, password=password)).token  # type: ignore[no-any-return]

    def log_in(self, name: str, password: str = "secret") -> Api:
        """Calls of that user."""
        return self.bearing(self.token(name, password))

    def bearing(self, token: str, name: str = "token") -> Api:
        """Calls with that token."""
        api = Api(self.address, metadata=[(name, token)])
        self._apis.append(api)
        return api

    def add_user(self, name: str, *permissions: Permission, roles: Sequence[str] = ()) -> None:
        """With the password `secret`, and a role of the same name that has the permissions."""
        self.root(AuthUserAddRequest(name=name, password="secret"))
        if permissions:
            self.add_role(name, *permissions)
            roles = (*roles, name)
        for role in roles:
            self.root(AuthUserGrantRoleRequest(user=name, role=role))

    def add_role(self, name: str, *permissions: Permission) -> None:
        self.root(AuthRoleAddRequest(name=name))
        for permission in permissions:
            self.root(AuthRoleGrantPermissionRequest(name=name, perm=permission))

    def user(self, name: str, *permissions: Permission, roles: Sequence[str] = ()) -> Api:
        """Calls of a new user."""
        self.add_user(name, *permissions, roles=roles)
        return self.log_in(name)
