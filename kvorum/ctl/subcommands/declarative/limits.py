"""Checks a plan against the servers' limits, so that none of them stops an apply halfway."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterable, Iterator
from typing import Final

from google.protobuf.message import Message

from kvorum.base.protocol.limits import (
    AUTH_OBJECT_BYTES,
    MAX_KEYSPACES,
    MAX_NAME_BYTES,
    MAX_USERS_BYTES,
    PROPOSAL_OVERHEAD_BYTES,
)
from kvorum.client.calls.catalog import with_changes
from kvorum.ctl.admin.accounts import Permissions, User
from kvorum.ctl.subcommands.declarative import model
from kvorum.ctl.subcommands.declarative.deletion_plan import peak_roles
from kvorum.ctl.subcommands.declarative.model import Declaration, Plan, Server, Stage, State, Step
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import AddWithRolesRequest, StoredRole, StoredUser
from kvorum.pb.operator_pb2 import CreateRequest, Settings
from kvorum.pb.rpc_pb2 import AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest

_PASSWORD_HASH: Final = bytes(60)
"""Has the size of bcrypt's."""

_ROW_BYTES: Final = AUTH_OBJECT_BYTES + 10
"""Besides the name and the message, a row has at most a table's prefix and a revision."""
_OTHER_ROWS: Final = 3
"""The state of authentication, the identities, and the role root."""

_GRANTING_STAGES: Final = (
    *(Stage.ADD_ROLES, Stage.GRANT_PERMISSIONS),
    *(Stage.ADD_USERS, Stage.ADD_PATTERNS, Stage.GRANT_ROLES),
)


def exceeded_limits(plan: Plan, declaration: Declaration, state: State) -> Iterator[tuple[int, str]]:
    """Yields a line of the file and the problem for each."""
    steps = [step for stage_steps in plan.steps.values() for step in stage_steps]
    for step in steps:
        if error := _name_error(step, state) or _size_error(step, state):
            yield _line_of(step, declaration), error
    created = sum(isinstance(step, model.CreateKeyspace) for step in steps)
    if created and (count := len(state.keyspaces) + created) > MAX_KEYSPACES:
        text = f"a cluster has at most {MAX_KEYSPACES} keyspaces, and this one would have {count}"
        yield declaration.keyspaces_line, f"{text}, including the tombstones of moved ones"
    is_growing = any(plan.steps[stage] for stage in _GRANTING_STAGES)
    if state.server is Server.KEYSPACE and is_growing and (size := peak_bytes(declaration, state)) >= MAX_USERS_BYTES:
        text = f"a named keyspace's users and roles are limited to {MAX_USERS_BYTES} bytes"
        yield declaration.users_line or 1, f"{text}, and would take {size} before any removal"


def _name_error(step: Step, state: State) -> str | None:
    if isinstance(step, model.AddUser) and state.server is not Server.ETCD:
        kind = "user"
        name = step.user
    elif isinstance(step, model.AddRole) and state.server is Server.KEYSPACE:
        kind = "role"
        name = step.role
    else:
        return None
    return f"a {kind} name is limited to {MAX_NAME_BYTES} bytes" if len(name.encode()) > MAX_NAME_BYTES else None


def _size_error(step: Step, state: State) -> str | None:
    request = _largest_request(step)
    if request is None or (size := request.ByteSize() + PROPOSAL_OVERHEAD_BYTES) <= state.max_request_bytes:
        return None
    return f"this needs a request of {size} bytes, and --max-request-bytes is {state.max_request_bytes}"


def _largest_request(step: Step) -> Message | None:
    """A request as large as the one that a member logs for a step that adds something."""
    match step:
        case model.AddRole(role):
            return AuthRoleAddRequest(name=role)
        case model.SetPermission(role, scope, access) if access is not None:
            permission = Permission(permType=access.upper(), key=scope.key, range_end=scope.range_end)
            return AuthRoleGrantPermissionRequest(name=role, perm=permission)
        case model.AddUser(user, _, _, roles):
            hashed = b64encode(_PASSWORD_HASH).decode()
            return AddWithRolesRequest(name=user, options={}, hashedPassword=hashed, roles=roles)
        case model.GrantRole(user, role):
            return AuthUserGrantRoleRequest(user=user, role=role)
        case model.CreateKeyspace(name, settings) | model.UpdateKeyspace(name, settings):
            return CreateRequest(name=name, nonce=1 << 30, lineage=1 << 62, settings=with_changes(Settings(), settings))
    return None


def _line_of(step: Step, declaration: Declaration) -> int:
    roles = declaration.roles or {}
    users = declaration.users or {}
    match step:
        case model.AddRole(role):
            return roles[role].line
        case model.SetPermission(role, scope):
            return roles[role].lines[scope]
        case model.AddUser(user) | model.GrantRole(user):
            return users[user].line
    return declaration.keyspaces_line


def peak_bytes(declaration: Declaration, state: State) -> int:
    """An upper bound of the size that a keyspace counts for its users and roles, after all grants of an apply."""
    sizes = [_role_bytes(name, permissions) for name, permissions in peak_roles(declaration, state).items()]
    declared_users = declaration.users or {}
    for name in state.users.keys() | declared_users.keys():
        current = state.users.get(name, User())
        declared = declared_users.get(name, model.DeclaredUser(0))
        roles = current.roles | (declared.roles or frozenset())
        user = StoredUser(name=name.encode(), options={"no_password": True})
        if current.is_pattern or declared.is_pattern:
            user.is_pattern = True
            user.pattern_roles.extend(roles)
        else:
            user.roles.extend(roles)
            # A keyspace does not report who has a password, so an existing user may have one whatever the file says.
            if name in state.users or not declared.no_password:
                user.password = _PASSWORD_HASH
        sizes.append(len(user.name) + user.ByteSize())
    return sum(sizes) + _ROW_BYTES * (len(sizes) + 2 * _OTHER_ROWS)


def _role_bytes(name: str, permissions: Permissions) -> int:
    def messages(*, per_user: bool) -> Iterable[Permission]:
        for scope, access in permissions.items():
            if scope.per_user == per_user:
                yield Permission(permType=access.upper(), key=scope.key, range_end=scope.range_end)

    role = StoredRole(name=name.encode(), keyPermission=messages(per_user=False), per_user=messages(per_user=True))
    return len(role.name) + role.ByteSize()
