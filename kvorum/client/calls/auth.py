"""The client's methods for authentication, users and roles."""

from __future__ import annotations

from typing import Final, Literal

from kvorum.client import api
from kvorum.client.exceptions import AuthError, EtcdError
from kvorum.client.interfaces import Deadline, Timeout, UnaryCore
from kvorum.client.requests import key_range_of
from kvorum.client.values import Permission, Text
from kvorum.errors import AUTH_NOT_ENABLED, Code
from kvorum.pb import auth_pb2 as auth
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.identity_pb2 import UserChangePasswordResponse

Access = Literal["read", "write", "readwrite"]

_KINDS: Final[dict[Access, auth.Permission.Type]] = {
    "read": auth.Permission.READ,
    "write": auth.Permission.WRITE,
    "readwrite": auth.Permission.READWRITE,
}
_NAMES: Final = {kind: name for name, kind in _KINDS.items()}


class AuthCalls:
    """Authentication and RBAC methods. Each raises EtcdError."""

    _core: UnaryCore

    async def enable_auth(self, *, timeout: Timeout = ...) -> None:
        """Enable authentication. This requires a user `root` with the role `root`."""
        await self._core.call(api.AUTH_ENABLE, rpc.AuthEnableRequest(), timeout=timeout)

    async def disable_auth(self, *, timeout: Timeout = ...) -> None:
        """Disable authentication: every client gets full access."""
        await self._core.call(api.AUTH_DISABLE, rpc.AuthDisableRequest(), timeout=timeout)

    async def auth_enabled(self, *, timeout: Timeout = ...) -> bool:
        """Whether authentication is enabled."""
        deadline = Deadline(self._core.resolve_timeout(timeout))
        try:
            return (
                await self._core.call(api.AUTH_STATUS, rpc.AuthStatusRequest(), timeout=deadline.remaining_s)
            ).enabled
        except EtcdError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
        try:  # etcd 3.4 reveals it to any login, even one without a name
            await self._core.call(api.AUTHENTICATE, rpc.AuthenticateRequest(), timeout=deadline.remaining_s)
        except EtcdError as error:
            if error.message == AUTH_NOT_ENABLED.message:
                return False
            if not isinstance(error, AuthError):
                raise
        return True

    async def users(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all users."""
        return tuple((await self._core.call(api.USER_LIST, rpc.AuthUserListRequest(), timeout=timeout)).users)

    async def add_user(self, name: str, password: str | None = None, *, timeout: Timeout = ...) -> None:
        """Add a user. Without a password, the user authenticates by a client certificate's common name."""
        request = rpc.AuthUserAddRequest(
            name=name, password=password or "", options=auth.UserAddOptions(no_password=password is None)
        )
        await self._core.call(api.USER_ADD, request, timeout=timeout)

    async def delete_user(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a user."""
        await self._core.call(api.USER_DELETE, rpc.AuthUserDeleteRequest(name=name), timeout=timeout)

    async def change_password(self, name: str, password: str, *, timeout: Timeout = ...) -> None:
        """Change a user's password. Raises AuthError for a user who was added without one, except at etcd."""
        request = rpc.AuthUserChangePasswordRequest(name=name, password=password)
        response = await self._core.call(api.USER_CHANGE_PASSWORD, request, timeout=timeout)
        if UserChangePasswordResponse.FromString(response.SerializeToString()).no_password:
            text = f"kvorum: the user {name!r} was added without a password, and cannot get one"
            raise AuthError(text, Code.FAILED_PRECONDITION)

    async def roles_of(self, user: str, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The roles that a user has."""
        return tuple((await self._core.call(api.USER_GET, rpc.AuthUserGetRequest(name=user), timeout=timeout)).roles)

    async def grant_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Grant a role to a user."""
        request = rpc.AuthUserGrantRoleRequest(user=user, role=role)
        await self._core.call(api.USER_GRANT_ROLE, request, timeout=timeout)

    async def revoke_role(self, user: str, role: str, *, timeout: Timeout = ...) -> None:
        """Revoke a role from a user."""
        request = rpc.AuthUserRevokeRoleRequest(name=user, role=role)
        await self._core.call(api.USER_REVOKE_ROLE, request, timeout=timeout)

    async def roles(self, *, timeout: Timeout = ...) -> tuple[str, ...]:
        """The names of all roles."""
        return tuple((await self._core.call(api.ROLE_LIST, rpc.AuthRoleListRequest(), timeout=timeout)).roles)

    async def add_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Add a role without permissions."""
        await self._core.call(api.ROLE_ADD, rpc.AuthRoleAddRequest(name=name), timeout=timeout)

    async def delete_role(self, name: str, *, timeout: Timeout = ...) -> None:
        """Delete a role, and revoke it from all users."""
        await self._core.call(api.ROLE_DELETE, rpc.AuthRoleDeleteRequest(role=name), timeout=timeout)

    async def permissions(self, role: str, *, timeout: Timeout = ...) -> tuple[Permission, ...]:
        """The permissions of a role."""
        reply = await self._core.call(api.ROLE_GET, rpc.AuthRoleGetRequest(role=role), timeout=timeout)
        return tuple(
            Permission(_NAMES[permission.permType], permission.key, permission.range_end) for permission in reply.perm
        )

    async def allow(
        self,
        role: str,
        access: Access,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        timeout: Timeout = ...,
    ) -> None:
        """Grant a role permission to read or write a key or a range."""
        range_start, range_end = key_range_of(key, prefix, start, end)
        permission = auth.Permission(permType=_KINDS[access], key=range_start, range_end=range_end)
        request = rpc.AuthRoleGrantPermissionRequest(name=role, perm=permission)
        await self._core.call(api.ROLE_GRANT_PERMISSION, request, timeout=timeout)

    async def forbid(
        self,
        role: str,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        timeout: Timeout = ...,
    ) -> None:
        """Revoke the permission that `allow` granted for exactly this key or range."""
        range_start, range_end = key_range_of(key, prefix, start, end)
        request = rpc.AuthRoleRevokePermissionRequest(role=role, key=range_start, range_end=range_end)
        await self._core.call(api.ROLE_REVOKE_PERMISSION, request, timeout=timeout)
