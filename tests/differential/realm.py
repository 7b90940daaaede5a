"""A server with authentication, for the tests of users and roles: clients for root and for the users that a test
adds."""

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


def read_write(key: bytes, range_end: bytes = b"") -> Permission:
    return Permission(permType=Permission.READWRITE, key=key, range_end=range_end)


class Realm:
    """A server with clients. `anonymous` sends no token; `root` sends root's once authentication is enabled."""

    def __init__(self, kind: Kind, address: str) -> None:
        self.kind = kind
        self.address = address
        self.anonymous = Api(address)
        self.root = self.anonymous
        self._apis = [self.anonymous]

    def __call__(self, request: Message) -> Any:
        """Sends the request as root."""
        return self.root(request)

    def close(self) -> None:
        for api in self._apis:
            api.close()

    def reset(self) -> None:
        """Disables authentication and deletes all users, roles, keys and leases."""
        self.root = self.anonymous
        with contextlib.suppress(ApiError):
            self.anonymous(AuthDisableRequest())  # rejected if a test left authentication enabled
            self._remove_all()
            return
        self.log_in_as_root()
        self.root(AuthDisableRequest())
        self.root = self.anonymous
        self._remove_all()

    def _remove_all(self) -> None:
        for new_user_client in self.anonymous(AuthUserListRequest()).users:
            self.anonymous(AuthUserDeleteRequest(name=new_user_client))
        for role in self.anonymous(AuthRoleListRequest()).roles:
            self.anonymous(AuthRoleDeleteRequest(role=role))
        for lease in self.anonymous(LeaseLeasesRequest()).leases:
            self.anonymous(LeaseRevokeRequest(ID=lease.ID))
        self.anonymous(DeleteRangeRequest(key=b"\0", range_end=b"\0"))

    def enable_auth(self) -> None:
        """Adds the user root and enables authentication."""
        self.anonymous(AuthUserAddRequest(name=ROOT, password=ROOT))
        self.anonymous(AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
        self.anonymous(AuthEnableRequest())
        self.log_in_as_root()

    def log_in_as_root(self) -> None:
        self.root = self.log_in(ROOT, ROOT)

    def token(self, name: str, password: str) -> str:
        return self.anonymous(AuthenticateRequest(name=name, password=password)).token  # type: ignore[no-any-return]

    def log_in(self, name: str, password: str = "secret") -> Api:
        return self.client_with_token(self.token(name, password))

    def client_with_token(self, token: str, name: str = "token") -> Api:
        api = Api(self.address, metadata=[(name, token)])
        self._apis.append(api)
        return api

    def add_user(self, name: str, *permissions: Permission, roles: Sequence[str] = ()) -> None:
        """Adds a user with the password `secret`, and a role of the same name that has the permissions."""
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

    def new_user_client(self, name: str, *permissions: Permission, roles: Sequence[str] = ()) -> Api:
        self.add_user(name, *permissions, roles=roles)
        return self.log_in(name)
