"""Reads the state of a real cluster, and executes a plan's steps there. It decides nothing."""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, assert_never

from google.protobuf.message import Message

from kvorum import AsyncClient, EtcdError, errors
from kvorum.client import api
from kvorum.client.calls.auth import Access
from kvorum.client.calls.catalog import settings_from_proto, with_changes
from kvorum.client.operator_api import (
    ADD_PATTERN,
    ADD_WITH_ROLES,
    DESCRIBE,
    GRANT_PER_USER,
    REVOKE_PER_USER,
    ROLE_GET,
    USAGE,
    USER_GET,
)
from kvorum.client.retry_loop import FAIL_FAST, LONG_JOB, with_retries
from kvorum.client.values import Keyspace, KeyspaceSettings
from kvorum.ctl import long_jobs
from kvorum.ctl.admin.accounts import Scope, User, permissions_of
from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.subcommands.declarative import model
from kvorum.ctl.subcommands.declarative.model import Plan, Server, State, Step
from kvorum.errors import Code
from kvorum.pb import identity_pb2 as identity
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.operator_pb2 import ClusterSettings, DescribeRequest, Description, Settings
from kvorum.pb.usage_pb2 import UsageRequest
from kvorum.tools.source.operator_client import state_name
from kvorum.tools.tasks import gather_or_cancel

IN_FLIGHT: Final = 16
"""A member hashes that many passwords well within the default timeout."""


_ALREADY_DONE: Final[dict[type, errors.Status]] = {
    model.AddRole: errors.ROLE_ALREADY_EXIST,
    model.DeleteRole: errors.ROLE_NOT_FOUND,
    model.SetPermission: errors.PERMISSION_NOT_GRANTED,
    model.AddUser: errors.USER_ALREADY_EXIST,
    model.DeleteUser: errors.USER_NOT_FOUND,
    model.RevokeRole: errors.ROLE_NOT_GRANTED,
}
"""The error of a step that has taken effect: its response was lost, or another apply was faster."""


class StepFailed(Exception):
    def __init__(self, step: Step, error: EtcdError) -> None:
        super().__init__(step, error)
        self.step = step
        self.error = error


class LiveCluster:
    def __init__(
        self,
        client: AsyncClient,
        update_cluster: Callable[[ClusterSettings], Awaitable[object]],
        revoke_names: Callable[[Sequence[str]], Awaitable[None]],
    ) -> None:
        self._revoke_names = revoke_names
        self._client = client
        self._update_cluster = update_cluster
        self.added_without_roles: list[str] = []
        """The users that have replaced a pattern before they had their roles, as at an earlier release."""

    # The state.

    async def describe(self) -> Description | None:
        """The default keyspace with its users; None unless the endpoint is a kvorum member. Raises EtcdError."""
        return await self._call_if_served(DESCRIBE, DescribeRequest(users=True))

    async def read(self, default: Description | None) -> State:
        """`default` is the result of `describe`. Raises EtcdError."""
        if default is not None:
            return _member_state(default, await with_retries(self._client.keyspaces, LONG_JOB))
        usage = await self._call_if_served(USAGE, UsageRequest(key=b"\0"))
        user_names = (await self._call(api.USER_LIST, rpc.AuthUserListRequest())).users
        role_names = (await self._call(api.ROLE_LIST, rpc.AuthRoleListRequest())).roles
        users = [user async for user in long_jobs.map_concurrently(self._read_user, user_names)]
        roles = [role async for role in long_jobs.map_concurrently(self._read_role, role_names)]
        state = State(
            Server.ETCD,
            {name: permissions_of(role.perm, role.per_user) for name, role in zip(role_names, roles, strict=True)},
            dict(zip(user_names, users, strict=True)),
            auth_enabled=await with_retries(self._client.auth_enabled, LONG_JOB),
        )
        if usage is None:
            return state
        keyspace_name = None if usage.namespace else usage.keyspace or DEFAULT_KEYSPACE
        return state._replace(server=Server.KEYSPACE, cluster_name=usage.cluster_name, keyspace_name=keyspace_name)

    async def _read_user(self, name: str) -> User:
        user = await self._call(USER_GET, rpc.AuthUserGetRequest(name=name))
        return User(frozenset(user.roles), user.is_pattern)

    async def _read_role(self, name: str) -> identity.RoleGetResponse:
        return await self._call(ROLE_GET, rpc.AuthRoleGetRequest(role=name))

    async def _call[Q: Message, R: Message](self, method: api.Method[Q, R], request: Q) -> R:
        return await long_jobs.call(self._client, method, request)

    async def _call_if_served[Q: Message, R: Message](self, method: api.Method[Q, R], request: Q) -> R | None:
        try:
            return await long_jobs.call(self._client, method, request, FAIL_FAST)
        except EtcdError as error:
            if error.code != Code.UNIMPLEMENTED:
                raise
            return None

    # The steps.

    async def execute(self, plan: Plan, on_done: Callable[[], None]) -> None:
        """Finishes each stage before the next. Raises StepFailed."""

        async def work(pending: Iterable[Step]) -> None:
            for step in pending:
                try:
                    await with_retries(partial(self._execute, step), LONG_JOB)
                except EtcdError as error:
                    done = _ALREADY_DONE.get(type(step))
                    if done is None or error.message != done.message:
                        raise StepFailed(step, error) from None
                on_done()

        for stage, steps in plan.steps.items():
            pending = iter(steps)
            workers = 1 if stage in model.SEQUENTIAL_STAGES else IN_FLIGHT
            await gather_or_cancel(*(work(pending) for _ in steps[:workers]))

    async def _execute(self, step: Step) -> None:
        client = self._client
        match step:
            case model.UpdateCluster(settings):
                await self._update_cluster(_cluster_settings(settings))
            case model.CreateKeyspace(name, settings):
                await self._create_keyspace(name, settings)
            case model.UpdateKeyspace(name, settings):
                await client.update_keyspace(name, settings)
            case model.AddRole(role):
                await client.add_role(role)
            case model.DeleteRole(role):
                await client.delete_role(role)
            case model.SetPermission():
                await self._set_permission(step)
            case model.AddUser():
                await self._add_user(step)
            case model.DeleteUser(user):
                await client.delete_user(user)
            case model.GrantRole(user, role):
                await client.grant_role(user, role)
            case model.RevokeRole(user, role):
                await client.revoke_role(user, role)
            case model.RevokeNames(names):
                await self._revoke_names(names)
            case _:
                assert_never(step)

    async def _add_user(self, step: model.AddUser) -> None:
        # An empty password would admit anyone at etcd, and a user without one can never get one.
        password = None if step.no_password or step.is_pattern else secrets.token_hex(32)
        if step.roles and await self._add_with_roles(step, password):
            return
        if step.is_pattern:
            await self._client.call(ADD_PATTERN, identity.AddPatternRequest(name=step.user))
        else:
            await self._client.add_user(step.user, password)
        if step.roles:
            self.added_without_roles.append(step.user)

    async def _add_with_roles(self, step: model.AddUser, password: str | None) -> bool:
        """Returns False if a member or proxy is too old for that."""
        request = identity.AddWithRolesRequest(
            name=step.user,
            password=password,
            options={"no_password": password is None},
            is_pattern=step.is_pattern,
            roles=sorted(step.roles),
        )
        try:
            await self._client.call(ADD_WITH_ROLES, request)
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED or errors.NEEDS_UPGRADE in error.message:
                return False
            raise
        return True

    async def _create_keyspace(self, name: str, settings: KeyspaceSettings) -> None:
        try:
            await self._client.create_keyspace(name, settings)
        except EtcdError as error:
            if error.message != errors.KEYSPACE_EXISTS.message:
                raise
            if (await self._client.keyspaces(name))[0].settings != _merged(settings):
                raise

    async def _set_permission(self, step: model.SetPermission) -> None:
        if step.access is None:
            await self._revoke(step.role, step.scope)
            return
        await self._grant(step.role, step.scope, step.access)
        if step.replaces == "readwrite":
            # If a role has several ranges that begin at one key, etcd may add the grant beside the old one.
            role = await self._read_role(step.role)
            if permissions_of(role.perm, role.per_user).get(step.scope) != step.access:
                await self._revoke(step.role, step.scope)
                await self._grant(step.role, step.scope, step.access)

    async def _grant(self, role: str, scope: Scope, access: Access) -> None:
        permission = Permission(permType=access.upper(), key=scope.key, range_end=scope.range_end)
        method: api.Method[Any, Any] = GRANT_PER_USER if scope.per_user else api.ROLE_GRANT_PERMISSION
        await self._client.call(method, method.request(name=role, perm=permission))

    async def _revoke(self, role: str, scope: Scope) -> None:
        method: api.Method[Any, Any] = REVOKE_PER_USER if scope.per_user else api.ROLE_REVOKE_PERMISSION
        await self._client.call(method, method.request(role=role, key=scope.key, range_end=scope.range_end))


def _merged(settings: KeyspaceSettings) -> KeyspaceSettings:
    """All settings of a keyspace that was created with these."""
    return settings_from_proto(with_changes(Settings(), settings))


def _member_state(default: Description, keyspaces: Sequence[Keyspace]) -> State:
    """Unlike the calls of the auth API, a description also works at a replica, and shows who has no password."""
    has_identities = default.users.identities.enabled  # without them, patterns and per-user permissions have no effect
    users = {}
    roles = {}
    for user in (identity.StoredUser.FromString(item.SerializeToString()) for item in default.users.users):
        is_pattern = has_identities and user.is_pattern
        names = frozenset(user.pattern_roles if is_pattern else user.roles)
        users[user.name.decode()] = User(names, is_pattern, user.options.no_password)
    for role in (identity.StoredRole.FromString(item.SerializeToString()) for item in default.users.roles):
        roles[role.name.decode()] = permissions_of(role.keyPermission, role.per_user if has_identities else ())
    stored = default.cluster_settings
    settings = KeyspaceSettings(stored.quota_bytes if stored.HasField("quota_bytes") else None)
    if stored.HasField("retention"):
        settings = settings._replace(
            retention_seconds=stored.retention_seconds, retention_revisions=stored.retention_revisions
        )
    keyspace = Keyspace("", state_name(default.entry), default.keys, default.used_bytes, settings)
    return State(
        Server.MEMBER,
        roles,
        users,
        keyspace,
        keyspaces,
        default.quota_bytes,
        default.users.enabled,
        default.max_request_bytes,
        cluster_name=stored.name,
    )


def _cluster_settings(settings: KeyspaceSettings) -> ClusterSettings:
    if settings.retention_revisions:
        return ClusterSettings(quota_bytes=settings.quota_bytes, retention_revisions=settings.retention_revisions)
    return ClusterSettings(quota_bytes=settings.quota_bytes, retention_seconds=settings.retention_seconds)
