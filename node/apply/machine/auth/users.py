"""The replicated auth store: users, roles and whether authentication is enabled (A1 to A54).

The receiving member hashes passwords before proposing them. Each change either returns the database rows to write or
raises an API error with nothing modified.
"""

from __future__ import annotations

from base64 import b64decode
from bisect import insort
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import blake2b
from itertools import chain
from typing import Any, Final, get_args

from google.protobuf.message import Message

from kvorum import errors
from kvorum.base.protocol.access_losses import EVERYTHING, Loss, LossLog
from kvorum.base.protocol.identities import pattern_error, template_error
from kvorum.base.protocol.limits import AUTH_OBJECT_BYTES
from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine.auth.permissions import FULL_ACCESS, Permissions, PermissionsCache
from kvorum.node.apply.machine.auth.revocations import with_edits, with_revocations
from kvorum.node.apply.machine.auth.role_edits import Edit, apply_edit, losses_of_deleted
from kvorum.node.apply.machine.auth.role_sets import PERMISSIONS_PER_ROW, RoleSet, RoleSets, merge
from kvorum.node.apply.machine.auth.rows import (
    BEING_DELETED,
    IDENTITIES,
    ROLES,
    STATE,
    STATE_ROW,
    USERS,
    VALID_SINCE,
    Row,
)
from kvorum.node.apply.mvcc.steps import Steps, Work
from kvorum.node.links.requests import MAX_NAME_BYTES, USER, AuthMethod
from kvorum.pb.auth_pb2 import Permission, Role, User
from kvorum.pb.identity_pb2 import (
    AddPatternRequest,
    AddWithRolesRequest,
    GrantPerUserRequest,
    RevokePerUserRequest,
    StoredRole,
    StoredUser,
    UserGetResponse,
)
from kvorum.pb.operator_pb2 import (
    EditRevocationsRequest,
    EnableIdentitiesRequest,
    EnableRevokedNamesRequest,
    Identities,
    RevokeRequest,
    Users,
)
from kvorum.pb.rpc_pb2 import (
    AuthDisableRequest,
    AuthEnableRequest,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleListResponse,
    AuthRoleRevokePermissionRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserListResponse,
    AuthUserRevokeRoleRequest,
)

ROOT: Final = "root"
"""The name of the mandatory user, and of the role with full access."""

NO_PASSWORD: Final = Status(errors.Code.UNKNOWN, "auth: authentication failed, password was given for no password user")
"""The login error for a user created without a password (A8)."""

_BY_CERTIFICATE: Final = (AuthMethod.CERTIFICATE, AuthMethod.FORWARDED)

_ROLES_PER_ROW: Final = 16
_REVOKE_ROLE_ROWS: Final = 2
"""The work of deleting a role: searching a user's roles, and rewriting a user that has it."""

Change = tuple[bytes, bytes | None]

RoleEditRequest = (
    AuthRoleGrantPermissionRequest | AuthRoleRevokePermissionRequest | GrantPerUserRequest | RevokePerUserRequest
)


class AuthStore:
    """All users and roles. `revision` grows with each change (A4).

    Patterns and per-user permissions are fields that earlier releases store without knowing them, as in a replica. They
    take effect only with `identities`, which only a request that every member supports can set.
    """

    def __init__(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        self.enabled = False
        self.allows_empty_ranges = False
        """Whether permissions may have an empty key range, as in etcd up to 3.5 (X27)."""
        self.revision = 1
        self._tokens_valid_since = 1  # earlier tokens are invalid
        self._users: dict[str, StoredUser] = {}
        self._user_tokens_valid_since: dict[str, int] = {}  # the same for each user
        self._roles: dict[str, StoredRole] = {}
        self.losses = LossLog()
        """The changes since the start that may concern open watches. Like the next two, it is not replicated state."""
        self.lost_roots: list[str] = []
        """The users who have lost the root role, until the caller empties it."""
        self._added_at: dict[str, int] = {}  # tells a user from a deleted one of that name, whose watch is still open
        self.identities = Identities()
        self.identities_digest = 0
        self._pattern_lengths: list[int] | None = None  # of their prefixes, the longest first; None if outdated
        self._role_sets = RoleSets()
        self._permissions = PermissionsCache(self._compute_permissions_step)
        self.cached_permissions: Callable[[bytes], Permissions | None] = self._permissions.get
        self.permissions_for: Callable[[bytes], Permissions] = self._permissions.__getitem__
        """Returns the key permissions of a caller (`pack_user`; empty: anonymous).

        Raises as `check_user`; AuthOldRevision (A14, A19); PermissionDenied if a certificate's name is not a user.
        It does all remaining steps of a merge of large roles, so call `advance_merge` first.
        """
        self.size_bytes = 0
        """Of all rows, with an allowance for their objects in memory."""
        self._sizes: dict[bytes, int] = {}
        for key, value in rows:
            self._track_sizes([(key, value)])
            if key == STATE:
                self.revision, self._tokens_valid_since, self.enabled = STATE_ROW.unpack(value)
            elif key.startswith(USERS):
                user = StoredUser.FromString(value[VALID_SINCE.size :])
                name = user.name.decode()
                self._users[name] = user
                (self._user_tokens_valid_since[name],) = VALID_SINCE.unpack_from(value)
            elif key == IDENTITIES:
                self._store_identities(Identities.FromString(value))
            else:
                role = StoredRole.FromString(value.removeprefix(BEING_DELETED))
                self._roles[role.name.decode()] = role
        self._change_handlers: dict[type[Message], Callable[..., list[Change]]] = {
            AuthEnableRequest: self._enable,
            AuthDisableRequest: self._disable,
            AuthUserAddRequest: self._add_user,
            AuthUserDeleteRequest: self._delete_user,
            AuthUserChangePasswordRequest: self._change_password,
            AuthUserGrantRoleRequest: self._grant_role,
            AuthUserRevokeRoleRequest: self._revoke_role,
            AuthRoleAddRequest: self._add_role,
            AuthRoleDeleteRequest: partial(_all_rows, self.delete_role_in_steps),
            **dict.fromkeys(get_args(RoleEditRequest), partial(_all_rows, self.edit_role_in_steps)),
            AddPatternRequest: self._add_pattern,
            AddWithRolesRequest: self._add_with_roles,
            RevokeRequest: lambda request: self._store_revocations(with_revocations(self.identities, request)),
            EditRevocationsRequest: lambda request: self._store_revocations(with_edits(self.identities, request)),
            EnableRevokedNamesRequest: lambda _request: [],  # It only raises the store format.
            EnableIdentitiesRequest: lambda _request: self._enable_identities(),
        }

    def close(self) -> None:
        """Breaks the reference cycles, which only a full collection would free."""
        self._permissions.invalidate()
        self._role_sets.clear()
        del self.permissions_for, self.cached_permissions, self._permissions, self._change_handlers

    # queries

    def advance_merge(self, caller: bytes) -> bool:
        """Does a step of merging the caller's roles. Returns whether `permissions_for` now needs no further step."""
        if caller in self._permissions or not caller or not self.enabled:
            return True
        try:
            return self._permissions.advance(caller) is not None
        except ApiError:
            return True  # the check of the request raises it again

    def merge_in_steps(self, caller: bytes) -> Steps[None]:
        while not self.advance_merge(caller):
            yield

    def rows_to_merge(self, caller: bytes) -> int:
        """An upper bound on the work that `merge_in_steps` has for a caller."""
        if caller in self._permissions or not caller:
            return 0
        role_names = self._role_names(caller[USER.size :].decode(), caller[0]) or ()
        roles = [self._roles[name] for name in role_names if name in self._roles]
        return sum(1 + len(role.keyPermission) // PERMISSIONS_PER_ROW + len(role.per_user) for role in roles)

    def _compute_permissions_step(self, caller: bytes) -> Permissions | None:
        name = self.check_user(caller)
        method, revision = USER.unpack_from(caller)
        if method == AuthMethod.MEMBER:
            return FULL_ACCESS
        if method == AuthMethod.CLAIM and revision < self.revision:
            raise ApiError(errors.AUTH_OLD_REVISION)
        role_names = self._role_names(name, method)
        if role_names is None:
            raise ApiError(errors.PERMISSION_DENIED)
        shared = FULL_ACCESS if ROOT in role_names else self._advance_role_set(tuple(role_names), name)
        if shared is None:
            return None
        has_future_revision = method == AuthMethod.CLAIM and revision > self.revision
        return shared.for_caller(caller[USER.size :], has_future_revision, self._permissions.charge)

    def _advance_role_set(self, role_names: tuple[str, ...], name: str) -> Permissions | None:
        existing = tuple(role for role in role_names if role in self._roles)  # an imported user may list others
        templates = sum(len(self._per_user_of(self._roles[role])) for role in existing)
        role_set = RoleSet.for_caller(existing, name, templates)
        return self._role_sets.advance(role_set, self.revision, self._merge_roles, self._permissions.invalidate)

    def _merge_roles(self, role_set: RoleSet, changed: StoredRole | None = None) -> Steps[Permissions]:
        """Begins a merge of the roles as they are now, but with `changed` in place of the role of its name."""
        replaced = {} if changed is None else {changed.name.decode(): changed}
        roles = [replaced.get(name, self._roles[name]) for name in role_set.roles if name in self._roles]
        permissions = chain.from_iterable(role.keyPermission for role in roles)
        per_user = chain.from_iterable(role.per_user for role in roles) if self.identities.enabled else ()
        return merge(permissions, per_user, role_set.name)

    def _role_names(self, name: str, method: int) -> Sequence[str] | None:
        """The roles of a caller; None if its name has no user and matches no pattern."""
        user = self._users.get(name)
        if user is not None and not self._is_pattern(user):
            return [role for role in user.roles if role != ROOT] if method == AuthMethod.FORWARDED else user.roles
        if method in _BY_CERTIFICATE and (pattern := self.pattern_for(name)):
            return [role for role in self._users[pattern].pattern_roles if role != ROOT]
        return None

    def pattern_for(self, name: str) -> str:
        """The pattern with the longest prefix of this name, or ""."""
        if self._pattern_lengths is None:
            lengths = {len(pattern) - 1 for pattern, user in self._users.items() if self._is_pattern(user)}
            self._pattern_lengths = sorted(lengths, reverse=True)
        for length in self._pattern_lengths:
            user = self._users.get(pattern := name[:length] + "*") if length <= len(name) else None
            if user is not None and user.is_pattern:
                return pattern
        return ""

    def _is_pattern(self, user: StoredUser) -> bool:
        return user.is_pattern and self.identities.enabled

    def _roles_field(self, user: StoredUser) -> Any:
        return user.pattern_roles if self._is_pattern(user) else user.roles

    def _per_user_of(self, role: StoredRole) -> Sequence[Permission]:
        return role.per_user if self.identities.enabled else ()

    def check_user(self, caller: bytes) -> str:
        """Returns the caller's name. Raises UserEmpty (A17), InvalidAuthToken (A16), or the token's own error."""
        if not caller:
            raise ApiError(errors.USER_EMPTY)
        method, revision = USER.unpack_from(caller)
        name = caller[USER.size :].decode()
        if method == AuthMethod.REJECTED:
            raise ApiError(Status(revision, name))
        if method == AuthMethod.LOGIN and not self._is_token_valid(name, revision):
            raise ApiError(errors.INVALID_AUTH_TOKEN)
        if method == AuthMethod.WATCHER and revision < self._added_at.get(name, 0):
            raise ApiError(errors.PERMISSION_DENIED)
        return name

    def check_root(self, caller: bytes) -> None:
        """Raises as `check_user`; UserNotFound; PermissionDenied for all but holders of the role root (A37)."""
        name = self.check_user(caller)
        if caller[0] == AuthMethod.MEMBER:
            return
        role_names = self._role_names(name, caller[0])
        if role_names is None or ROOT not in role_names:
            raise ApiError(errors.USER_NOT_FOUND if role_names is None else errors.PERMISSION_DENIED)

    def caller_has_role(self, caller: bytes, role: str) -> bool:
        """Raises as `check_user`."""
        return role in (self._role_names(self.check_user(caller), caller[0]) or ())

    def _is_token_valid(self, name: str, revision: int) -> bool:
        return name in self._users and revision >= max(self._tokens_valid_since, self._user_tokens_valid_since[name])

    def password_hash(self, name: str) -> bytes:
        """The user's password hash; empty for an unknown user. Raises AuthNotEnabled, NO_PASSWORD."""
        if not self.enabled:
            raise ApiError(errors.AUTH_NOT_ENABLED)
        user = self._users.get(name)
        if user is None or len(user.name) > MAX_NAME_BYTES:
            return b""
        if user.options.no_password:
            raise ApiError(NO_PASSWORD)
        return user.password

    def check_login(self, name: str, hashed: bytes) -> None:
        """Checks that the hash has not changed since the password was verified. Raises as above, and AuthFailed."""
        if not hashed or self.password_hash(name) != hashed:
            raise ApiError(errors.AUTH_FAILED)

    def roles_of(self, name: str) -> UserGetResponse:
        user = self._require_user(name)
        return UserGetResponse(roles=self._roles_field(user), is_pattern=self._is_pattern(user))

    def has_user(self, name: str) -> bool:
        return name in self._users

    def is_passwordless(self, name: str) -> bool:
        return self._require_user(name).options.no_password

    def has_role(self, name: str, role: str) -> bool:
        return name in self._users and role in self._users[name].roles

    def encode_permissions(self, role: str) -> bytes:
        """A RoleGetResponse without its header. Raises RoleNotFound. The root role, once created, has one permission
        that covers all keys (A45)."""
        found = self._require_role(role)
        if role == ROOT:
            found = StoredRole(keyPermission=[Permission(permType=Permission.READWRITE, range_end=FROM_KEY)])
        elif found.per_user and not self.identities.enabled:
            found = StoredRole(keyPermission=found.keyPermission)
        # Both messages have the permissions in the same fields, so a large role is encoded only once.
        return found.SerializeToString().removeprefix(StoredRole(name=found.name).SerializeToString())

    def user_names(self) -> AuthUserListResponse:
        return AuthUserListResponse(users=sorted(self._users, key=str.encode))

    def role_names(self) -> AuthRoleListResponse:
        return AuthRoleListResponse(roles=sorted(self._roles, key=str.encode))

    # updates

    def execute(self, request: Message) -> list[Change]:
        """Applies a request and returns the changed rows. Raises ApiError."""
        rows = self._change_handlers[type(request)](request)
        if rows:
            self._permissions.invalidate()
        return self._track_sizes(rows)

    def _record_losses(self, *losses: Loss) -> None:
        if self.enabled:
            self.losses.add(losses)

    def _record_lost_roles(self, user: StoredUser, roles: Sequence[str]) -> None:
        self._record_losses(Loss(user.name))
        if self.enabled and ROOT in roles:
            self.lost_roots.append(user.name.decode())

    def _track_sizes(self, rows: list[Change]) -> list[Change]:
        for row, value in rows:
            self.size_bytes -= self._sizes.pop(row, 0)
            if value is not None:
                self._sizes[row] = len(row) + len(value) + AUTH_OBJECT_BYTES
                self.size_bytes += self._sizes[row]
        return rows

    def export(self) -> Users:
        users = [User.FromString(self._users[name].SerializeToString()) for name in sorted(self._users)]
        roles = [Role.FromString(self._roles[name].SerializeToString()) for name in sorted(self._roles)]
        identities = self.identities if self.identities.enabled else None
        return Users(revision=self.revision, enabled=self.enabled, users=users, roles=roles, identities=identities)

    def replace(self, source: Users) -> list[Change]:
        """Takes over the source's users and roles, unless they are older. Tokens survive if the password does."""
        if (source.revision, source.enabled) < (self.revision, self.enabled):  # enabling does not raise the revision
            return []
        rows: dict[bytes, bytes | None] = {USERS + user.name: None for user in self._users.values()}
        rows.update((ROLES + role.name, None) for role in self._roles.values())
        old_users, valid_since = self._users, self._user_tokens_valid_since
        old_roots = [name for name in old_users if self.enabled and self.has_role(name, ROOT)]
        if self.enabled and not source.enabled:
            self._tokens_valid_since = source.revision
        self.revision, self.enabled = source.revision, source.enabled
        # Copies: a part of a parsed message would keep all of it in memory.
        self._users = {user.name.decode(): StoredUser.FromString(user.SerializeToString()) for user in source.users}
        self._roles = {role.name.decode(): StoredRole.FromString(role.SerializeToString()) for role in source.roles}
        self._user_tokens_valid_since = {
            name: valid_since[name]
            if name in old_users and old_users[name].password == user.password
            else self.revision
            for name, user in self._users.items()
        }
        rows.update(map(self._user_row, self._users.values()))
        rows.update((ROLES + role.name, role.SerializeToString(deterministic=True)) for role in self._roles.values())
        if self.identities.enabled and source.identities.enabled:
            rows.update([self._store_identities(Identities.FromString(source.identities.SerializeToString()))])
        self._pattern_lengths = None
        self._permissions.invalidate()
        self._role_sets.clear()
        self._added_at.clear()
        self._record_losses(EVERYTHING)
        self.lost_roots += [name for name in old_roots if not self.has_role(name, ROOT)]
        return self._track_sizes([*rows.items(), self._state_row()])

    def _enable(self, _: AuthEnableRequest) -> list[Change]:
        if self.enabled:
            return []
        root = self._users.get(ROOT)
        if root is None:
            raise ApiError(errors.ROOT_USER_NOT_EXIST)
        if ROOT not in root.roles:
            raise ApiError(errors.ROOT_ROLE_NOT_EXIST)
        self.enabled = True
        self._record_losses(EVERYTHING)
        return [self._state_row()]

    def _disable(self, _: AuthDisableRequest) -> list[Change]:
        if not self.enabled:
            return []
        self.enabled = False
        self._tokens_valid_since = self.revision + 1
        return self._bump_revision()

    def _add_user(self, request: AuthUserAddRequest) -> list[Change]:
        if not request.name:
            raise ApiError(errors.USER_EMPTY)
        if request.name in self._users:
            raise ApiError(errors.USER_ALREADY_EXIST)
        user = StoredUser(name=request.name.encode(), options=request.options)
        user.options.SetInParent()
        if not request.options.no_password:
            user.password = _decode_password_hash(request.hashedPassword)
        self._user_tokens_valid_since[request.name] = self._added_at[request.name] = self.revision + 1
        if self.pattern_for(request.name):  # a certificate of this name no longer has the pattern's roles
            self._record_losses(Loss(user.name))
        return self._store_user(user)

    def _delete_user(self, request: AuthUserDeleteRequest) -> list[Change]:
        if self.enabled and request.name == ROOT:
            raise ApiError(errors.INVALID_AUTH_MGMT)
        user = self._require_user(request.name)
        self._record_lost_roles(user, user.roles)
        self._added_at.pop(request.name, None)
        del self._users[request.name], self._user_tokens_valid_since[request.name]
        return self._bump_revision((USERS + request.name.encode(), None))

    def _change_password(self, request: AuthUserChangePasswordRequest) -> list[Change]:
        user = StoredUser.FromString(self._require_user(request.name).SerializeToString())
        _require_valid("a pattern has no password" if self._is_pattern(user) else None)
        if not user.options.no_password:
            user.password = _decode_password_hash(request.hashedPassword)
        self._user_tokens_valid_since[request.name] = self.revision + 1
        return self._store_user(user)

    def _grant_role(self, request: AuthUserGrantRoleRequest) -> list[Change]:
        user = self._require_user(request.user)
        if request.role != ROOT:
            self._require_role(request.role)
        elif self._is_pattern(user):
            _require_valid("a pattern cannot have the root role")
        roles = list(self._roles_field(user))
        if request.role in roles:
            return []
        insort(roles, request.role, key=str.encode)
        return self._store_user_roles(user, roles)

    def _revoke_role(self, request: AuthUserRevokeRoleRequest) -> list[Change]:
        if self.enabled and request.name == ROOT and request.role == ROOT:
            raise ApiError(errors.INVALID_AUTH_MGMT)
        user = self._require_user(request.name)
        if request.role not in self._roles_field(user):
            raise ApiError(errors.ROLE_NOT_GRANTED)
        self._record_lost_roles(user, [request.role])
        return self._store_user_roles(user, [role for role in self._roles_field(user) if role != request.role])

    def _add_role(self, request: AuthRoleAddRequest) -> list[Change]:
        if not request.name:
            raise ApiError(errors.ROLE_EMPTY)
        if request.name in self._roles:
            raise ApiError(errors.ROLE_ALREADY_EXIST)
        return self._store_role(StoredRole(name=request.name.encode()))

    def delete_role_in_steps(
        self, request: AuthRoleDeleteRequest, write: Callable[[list[Change]], None]
    ) -> Steps[None]:
        """Deletes a role, and revokes it from all users (A44). `write` gets the rows of each step.

        The first step raises any ApiError. The role and the auth revision change only in the last, so that any release
        completes an interrupted deletion by executing the request again. Until then the role's row is marked.
        """
        if self.enabled and request.role == ROOT:
            raise ApiError(errors.INVALID_AUTH_MGMT)
        role = self._require_role(request.role)
        role_row = ROLES + role.name
        rows: list[Change] = [(role_row, BEING_DELETED + role.SerializeToString(deterministic=True))]
        work = Work()
        for name in list(self._users):
            roles = self._roles_field(self._users[name])
            is_step_done = work.spend(1 + len(roles) // _ROLES_PER_ROW)
            if request.role in roles:
                rows.append(self._remove_role_of(name, request.role))
                is_step_done |= work.spend(_REVOKE_ROLE_ROWS, len(rows[-1][1] or b""))
            if is_step_done:
                write(self._track_sizes(rows))
                rows = []
                yield
        self._record_losses(*losses_of_deleted(role))
        del self._roles[request.role]
        self._role_sets.on_role_deleted(request.role)
        self._permissions.invalidate()
        write(self._track_sizes(self._bump_revision(*rows, (role_row, None))))

    def _remove_role_of(self, name: str, role: str) -> Change:
        updated = self._users[name] = StoredUser.FromString(self._users[name].SerializeToString())
        self._roles_field(updated).remove(role)
        return self._user_row(updated)

    def edit_role_in_steps(self, request: RoleEditRequest, write: Callable[[list[Change]], None]) -> Steps[None]:
        """Grants or revokes a permission. Only the last step changes anything, and passes its rows to `write`."""
        edit = self._validate_edit(request)
        changed, losses = yield from apply_edit(self._require_role(edit.role), edit)
        if not (edit.is_per_user or self.identities.enabled):
            changed.ClearField("per_user")
        merged: list[tuple[RoleSet, Permissions]] = []
        for role_set in self._role_sets.awaited_with(edit.role):
            merged.append((role_set, (yield from self._merge_roles(role_set, changed))))
            yield
        self._record_losses(*losses)
        rows = self._enable_identities() if edit.is_per_user else []
        rows += self._store_role(changed, merged)
        self._permissions.invalidate()
        write(self._track_sizes(rows))

    def _validate_edit(self, request: RoleEditRequest) -> Edit:
        if isinstance(request, AuthRoleRevokePermissionRequest | RevokePerUserRequest):
            return Edit(request.role, isinstance(request, RevokePerUserRequest), request.key, request.range_end, None)
        key = request.perm.key
        range_end = request.perm.range_end
        is_empty = not key or (range_end not in (b"", FROM_KEY) and range_end <= key)
        if isinstance(request, GrantPerUserRequest):
            _require_valid(template_error(key, range_end))
        elif not request.HasField("perm"):
            raise ApiError(errors.PERMISSION_NOT_GIVEN)
        elif is_empty and not self.allows_empty_ranges:
            raise ApiError(errors.INVALID_AUTH_MGMT)
        return Edit(request.name, isinstance(request, GrantPerUserRequest), key, range_end, request.perm)

    def _add_pattern(self, request: AddPatternRequest) -> list[Change]:
        _require_valid(pattern_error(request.name))
        if request.name in self._users:
            raise ApiError(errors.USER_ALREADY_EXIST)
        self._user_tokens_valid_since[request.name] = self.revision + 1
        if self.pattern_for(request.name[:-1]):  # its names no longer have the roles of that shorter pattern
            self._record_losses(Loss(request.name.encode()))
        self._pattern_lengths = None
        pattern = StoredUser(name=request.name.encode(), options={"no_password": True}, is_pattern=True)
        return self._enable_identities() + self._store_user(pattern)

    def _add_with_roles(self, request: AddWithRolesRequest) -> list[Change]:
        roles = sorted(set(request.roles), key=str.encode)
        for role in roles:
            if role != ROOT:
                self._require_role(role)
            elif request.is_pattern:
                _require_valid("a pattern cannot have the root role")
        if request.is_pattern:
            rows = self._add_pattern(AddPatternRequest(name=request.name))
        else:
            user = AuthUserAddRequest(name=request.name, options=request.options, hashedPassword=request.hashedPassword)
            rows = self._add_user(user)
        return rows + self._store_user_roles(self._users[request.name], roles)

    def _store_revocations(self, after: Identities) -> list[Change]:
        """Replicators and backups copy the list when they see a new auth revision."""
        return [] if after == self.identities else self._bump_revision(self._store_identities(after))

    def _enable_identities(self) -> list[Change]:
        """Enables patterns and revocations. The auth revision stays, because a replica's must equal its source's."""
        if self.identities.enabled:
            return []
        if any(user.is_pattern for user in self._users.values()):  # copied from a source, and ordinary users until now
            self._record_losses(EVERYTHING)
        self._role_sets.clear()
        return [self._store_identities(Identities(enabled=True)), self._state_row()]

    # rows

    def _require_user(self, name: str) -> StoredUser:
        user = self._users.get(name)
        if user is None:
            raise ApiError(errors.USER_NOT_FOUND)
        return user

    def _require_role(self, name: str) -> StoredRole:
        role = self._roles.get(name)
        if role is None:
            raise ApiError(errors.ROLE_NOT_FOUND)
        return role

    def _store_user_roles(self, user: StoredUser, roles: list[str]) -> list[Change]:
        changed = StoredUser.FromString(user.SerializeToString())
        self._roles_field(changed)[:] = roles
        return self._store_user(changed)

    def _store_user(self, user: StoredUser) -> list[Change]:
        self._users[user.name.decode()] = user
        return self._bump_revision(self._user_row(user))

    def _store_role(self, role: StoredRole, merged: Iterable[tuple[RoleSet, Permissions]] = ()) -> list[Change]:
        self._roles[role.name.decode()] = role
        self._role_sets.on_role_changed(role.name.decode(), merged)
        return self._bump_revision((ROLES + role.name, role.SerializeToString(deterministic=True)))

    def _store_identities(self, identities: Identities) -> Change:
        row = identities.SerializeToString(deterministic=True)
        self.identities, self._pattern_lengths = identities, None
        self.identities_digest = int.from_bytes(blake2b(row, digest_size=8).digest())
        return IDENTITIES, row

    def _bump_revision(self, *rows: Change) -> list[Change]:
        self.revision += 1
        return [*rows, self._state_row()]

    def _state_row(self) -> Change:
        return STATE, STATE_ROW.pack(self.revision, self._tokens_valid_since, self.enabled)

    def _user_row(self, user: StoredUser) -> Change:
        valid_since = VALID_SINCE.pack(self._user_tokens_valid_since[user.name.decode()])
        return USERS + user.name, valid_since + user.SerializeToString(deterministic=True)


def with_deletion_completed(stored: Iterable[Row]) -> list[Row]:
    """The stored rows in order, as they will be after the deletion of a role that is in progress."""
    rows = list(stored)
    marked = next((key for key, value in rows if key.startswith(ROLES) and value.startswith(BEING_DELETED)), None)
    if marked is None:
        return rows
    users = AuthStore(rows)
    changes = users.execute(AuthRoleDeleteRequest(role=marked.removeprefix(ROLES).decode()))
    users.close()
    return [(key, value) for key, value in sorted(dict(rows + changes).items()) if value is not None]


def _require_valid(error: str | None) -> None:
    if error is not None:
        raise ApiError(Status(errors.Code.INVALID_ARGUMENT, f"kvorum: {error}"))


def _all_rows[R](change: Callable[[R, Callable[[list[Change]], None]], Steps[None]], request: R) -> list[Change]:
    """Runs all steps of a change, and returns its rows."""
    rows: dict[bytes, bytes | None] = {}
    for _ in change(request, rows.update):
        pass
    return list(rows.items())


def _decode_password_hash(text: str) -> bytes:
    """Decodes a request's base64 password hash. Raises NO_PASSWORD, as etcd does."""
    try:
        return b64decode(text, validate=True)
    except ValueError as error:
        raise ApiError(NO_PASSWORD) from error
