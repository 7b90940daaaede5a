"""Plans the changes of users and roles. No step removes root, or the caller's own access."""

from __future__ import annotations

from collections.abc import Mapping

from kvorum.base.protocol.ranges import FROM_KEY
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.accounts import ROOT, Scope, User, union
from kvorum.ctl.flags import DEFAULT_KEYSPACE
from kvorum.ctl.subcommands.declarative.deletion_plan import DeletionPlanner
from kvorum.ctl.subcommands.declarative.model import (
    AddRole,
    AddUser,
    Change,
    Declaration,
    DeclaredRole,
    DeclaredUser,
    DeleteRole,
    GrantRole,
    Note,
    OnGain,
    Plan,
    RevokeRole,
    Server,
    SetPermission,
    Stage,
    State,
    Step,
)
from kvorum.ctl.subcommands.declarative.settings_plan import inactive_text
from kvorum.ctl.subcommands.declarative.writer import permission_text


class AccessPlanner:
    def __init__(
        self,
        plan: Plan,
        declaration: Declaration,
        state: State,
        *,
        prune: bool,
        callers: frozenset[str],
        on_gain: OnGain,
    ) -> None:
        self._plan = plan
        self._roles = declaration.roles
        self._users = declaration.users
        self._state = state
        self._prune = prune
        self._deletions = DeletionPlanner(declaration, state, on_gain)
        self._users_line = declaration.users_line
        self._protected = callers | {ROOT}
        self._patterns = [name for name, user in state.users.items() if user.is_pattern and user.roles]
        self._changes: list[Change] = []
        self._steps: list[tuple[Stage, Step]] = []

    def run(self) -> None:
        for name, role in (self._roles or {}).items():
            self._plan_role(name, role)
        for name, user in (self._users or {}).items():
            self._plan_user(name, user)
        if self._users is not None:
            self._plan_unlisted_users(self._users)
        if self._roles is not None:
            self._plan_unlisted_roles(self._roles)
        if not self._changes:
            return
        if self._state.default.state != "active":
            text = inactive_text("the default keyspace", self._state.default.state)
            self._plan.skipped += dict.fromkeys(Note(change.kind, change.name, text) for change in self._changes)
            return
        if not self._state.auth_enabled:
            self._plan.warnings.append(Note("cluster", "", _auth_disabled_text(self._state.keyspace_name)))
        self._plan.changes += self._changes
        self._plan.problems += [(self._users_line, text) for text in self._deletions.problems]
        for stage, step in self._steps:
            self._plan.steps[stage].append(step)
            if isinstance(step, AddUser) and not (step.is_pattern or step.no_password):
                self._plan.new_passwords.append(step.user)

    def _add(self, change: Change, stage: Stage, step: Step) -> None:
        self._changes.append(change)
        self._steps.append((stage, step))

    # Roles.

    def _plan_role(self, name: str, declared: DeclaredRole) -> None:
        if name not in self._state.roles:
            self._add(Change("add", "role", name), Stage.ADD_ROLES, AddRole(name))
        current = self._state.roles.get(name, {})
        for scope, access in declared.permissions.items():
            old = current.get(scope)
            if old == access:
                continue
            if error := self._scope_error(scope):
                self._plan.problems.append((declared.lines[scope], error))
            before = old and permission_text(scope, old)
            after = permission_text(scope, access)
            self._changes.append(Change("change" if old else "add", "role", name, "permission", before, after))
            # A grant replaces the scope's access. So it first gets both kinds, and loses one with the revocations.
            both = union(old, access)
            if both != old:
                self._steps.append((Stage.GRANT_PERMISSIONS, SetPermission(name, scope, both, old)))
            if both != access:
                self._steps.append((Stage.REVOKE, SetPermission(name, scope, access, both)))
        for scope, old in current.items():
            if scope not in declared.permissions:
                change = Change("remove", "role", name, "permission", permission_text(scope, old))
                self._add(change, Stage.REVOKE, SetPermission(name, scope, None, old))

    def _scope_error(self, scope: Scope) -> str | None:
        """Returns why the scope cannot be granted, or None.

        It is checked only for a grant, because an exported role may have an empty range from an old etcd.
        """
        if not scope.key:
            return "the key is empty; with `from-key: true`, that selects all keys"
        if scope.range_end not in (b"", FROM_KEY) and scope.range_end <= scope.key:
            return "the range is empty: its end must be greater than its key"
        return "etcd has no per-user permissions" if scope.per_user and self._state.server is Server.ETCD else None

    def _plan_unlisted_roles(self, listed: Mapping[str, DeclaredRole]) -> None:
        held = {role: name for name in sorted(self._protected) for role in self._remaining_roles(name)}
        for name in sorted(self._state.roles.keys() - listed.keys() - {ROOT}):
            if not self._prune:
                self._plan.unlisted.append(Note("role", name, "--prune removes it"))
            elif name in held:
                self._plan.skipped.append(Note("role", name, f"{_owner_text(held[name])} has it"))
            else:
                self._add(Change("remove", "role", name), Stage.DELETE_ROLES, DeleteRole(name))

    def _remaining_roles(self, name: str) -> frozenset[str]:
        declared = (self._users or {}).get(name)
        if declared is not None and declared.roles is not None:
            return declared.roles
        return self._state.users.get(name, User()).roles

    # Users.

    def _plan_user(self, name: str, declared: DeclaredUser) -> None:
        current = self._state.users.get(name)
        if error := self._user_error(name, declared, current):
            self._plan.problems.append((declared.line, error))
        if current is None:
            self._plan_new_user(name, declared)
        if declared.roles is None:
            return
        old = frozenset() if current is None else current.roles
        for role in sorted(declared.roles - old):
            self._add(Change("add", "user", name, "role", after=role), Stage.GRANT_ROLES, GrantRole(name, role))
        for role in sorted(old - declared.roles):
            if role == ROOT and name in self._protected:
                self._plan.skipped.append(Note("user", name, f"{_owner_text(name)} keeps the root role"))
            else:
                self._add(Change("remove", "user", name, "role", role), Stage.REVOKE, RevokeRole(name, role))

    def _plan_new_user(self, name: str, declared: DeclaredUser) -> None:
        is_pattern = bool(declared.is_pattern)
        no_password = bool(declared.no_password)
        change = Change("add", "user", name, after="pattern" if is_pattern else "no password" if no_password else None)
        first_roles = frozenset[str]()
        shadowed = [pattern for pattern in self._patterns if name.startswith(pattern[:-1])]
        if shadowed and self._state.auth_enabled:
            text = f"it replaces the pattern {quoted(max(shadowed, key=len))} for its clients"
            self._plan.warnings.append(Note("user", name, text))
            first_roles = declared.roles or frozenset()
        stage = Stage.ADD_PATTERNS if is_pattern else Stage.ADD_USERS
        self._add(change, stage, AddUser(name, is_pattern, no_password, first_roles))

    def _user_error(self, name: str, declared: DeclaredUser, current: User | None) -> str | None:
        subject = f"user {quoted(name)}"
        for role in sorted((declared.roles or frozenset()) - {ROOT} - (self._roles or {}).keys()):
            if role not in self._state.roles:
                return f"{subject} has the role {quoted(role)}, which is neither in the file nor in the cluster"
            if self._prune and self._roles is not None:
                return f"{subject} has the role {quoted(role)}, which --prune would remove: add it to `roles`"
        if current is None:
            return "etcd has no user patterns" if declared.is_pattern and self._state.server is Server.ETCD else None
        remedy = "which cannot change: edit the file, or run `kvorumctl user delete` first"
        if declared.is_pattern not in (None, current.is_pattern):
            return f"{subject} exists with `pattern: {str(current.is_pattern).lower()}`, {remedy}"
        if current.no_password is not None and declared.no_password not in (None, current.no_password):
            return f"{subject} exists with `no-password: {str(current.no_password).lower()}`, {remedy}"
        return None

    def _plan_unlisted_users(self, listed: Mapping[str, DeclaredUser]) -> None:
        deleted = []
        for name in sorted(self._state.users.keys() - listed.keys() - {ROOT}):
            if not self._prune:
                self._plan.unlisted.append(Note("user", name, "--prune removes it"))
            elif name in self._protected:
                self._plan.skipped.append(Note("user", name, "it is the caller"))
            else:
                deleted.append(name)
        if deleted:
            self._deletions.run(deleted)
            self._changes += self._deletions.changes
            self._steps += self._deletions.steps


def _owner_text(name: str) -> str:
    return "the user root" if name == ROOT else "the caller"


def _auth_disabled_text(keyspace: str | None) -> str:
    """A tenant's file gets no command to paste, because the plain one would change the default keyspace."""
    if keyspace in (None, DEFAULT_KEYSPACE):
        return "users and roles have no effect until `kvorumctl auth enable`"
    return f'users and roles have no effect until you run `auth enable` in the keyspace "{keyspace}"'
