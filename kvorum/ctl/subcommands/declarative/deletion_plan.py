"""Plans the deletions of users and patterns, so that no name gains access unasked, not even between two steps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from typing import Final

from kvorum.base.tenancy.tenant_settings import revoked_names_error
from kvorum.ctl.admin.accounts import Permissions, User, union
from kvorum.ctl.admin.fallback import KEEP_IT, Accounts, Gain, find_gain
from kvorum.ctl.subcommands.declarative.model import (
    Change,
    Declaration,
    DeleteUser,
    OnGain,
    RevokeNames,
    Stage,
    State,
    Step,
)

NAMES_PER_REQUEST: Final = 256
"""They take at most 66 kB. A keyspace's whole list fits, so its steps never compete."""


class DeletionPlanner:
    """The results are `changes`, `steps` and `problems`."""

    def __init__(self, declaration: Declaration, state: State, on_gain: OnGain) -> None:
        self._declaration = declaration
        self._state = state
        self._on_gain = on_gain
        self._to_revoke: list[str] = []
        self.changes: list[Change] = []
        self.steps: list[tuple[Stage, Step]] = []
        self.problems: list[str] = []

    def run(self, deleted: Sequence[str]) -> None:
        state = self._state
        before = Accounts(state.users, state.roles)
        remaining_users = dict(self._declared_users())
        for name in deleted:
            del remaining_users[name]
        declared_roles = {name: role.permissions for name, role in (self._declaration.roles or {}).items()}
        final = Accounts(remaining_users, {**state.roles, **declared_roles})
        peak_users = {name: _with_roles_of(user, state.users.get(name)) for name, user in self._declared_users()}
        peak = Accounts(peak_users, peak_roles(self._declaration, state))

        self.changes += [Change("remove", "user", name) for name in deleted]
        for name in sorted(deleted, key=self._deletion_order):
            is_pattern = state.users[name].is_pattern
            is_revoked = not is_pattern and state.revoked is not None and name in state.revoked.names
            stage = Stage.DELETE_PATTERNS if is_pattern else Stage.DELETE_USERS
            if not is_revoked:
                if gain := find_gain(name, before, final):
                    self._resolve(gain)
                if find_gain(name, before, peak):
                    stage = Stage.DELETE_PATTERNS_LATE if is_pattern else Stage.DELETE_USERS_LATE
            if stage is Stage.DELETE_PATTERNS:
                del peak_users[name]
            self.steps.append((stage, DeleteUser(name)))
        self._plan_revocations()

    def _deletion_order(self, name: str) -> tuple[bool, int]:
        """Patterns go first, and the shorter before the longer, so that no name falls back to one that goes too."""
        return not self._state.users[name].is_pattern, len(name)

    def _declared_users(self) -> Iterator[tuple[str, User]]:
        """The cluster's users, overlaid with the file's."""
        declared_users = self._declaration.users or {}
        for name in self._state.users.keys() | declared_users.keys():
            declared = declared_users.get(name)
            user = self._state.users.get(name) or User(is_pattern=bool(declared and declared.is_pattern))
            yield name, user if declared is None or declared.roles is None else user._replace(roles=declared.roles)

    def _resolve(self, gain: Gain) -> None:
        can_revoke = self._state.revoked is not None and not self._state.users[gain.name].is_pattern
        if can_revoke and OnGain.REVOKE in self._on_gain:
            self._to_revoke.append(gain.name)
        elif OnGain.ALLOW not in self._on_gain:
            remedy = "pass --revoke-names" if can_revoke else KEEP_IT
            self.problems.append(f"{gain}. To lock them out, {remedy}. To accept that, pass --allow-pattern")

    def _plan_revocations(self) -> None:
        revoked = self._state.revoked
        names = sorted(self._to_revoke)
        if revoked is None or not names:
            return
        if error := revoked_names_error([*revoked.names, *names], revoked.max_count):
            self.problems.append(f"--revoke-names: {error}")
        self.changes += [Change("add", "user", name, "revocation of its name") for name in names]
        batches = batched(names, NAMES_PER_REQUEST, strict=False)
        self.steps += [(Stage.REVOKE_NAMES, RevokeNames(batch)) for batch in batches]


def peak_roles(declaration: Declaration, state: State) -> Mapping[str, Permissions]:
    """The roles after all grants, and before any revocation."""
    roles = dict(state.roles)
    for name, declared in (declaration.roles or {}).items():
        old = roles.get(name, {})
        roles[name] = {**old, **{scope: union(old.get(scope), new) for scope, new in declared.permissions.items()}}
    return roles


def _with_roles_of(user: User, other: User | None) -> User:
    return user if other is None else user._replace(roles=user.roles | other.roles)
