"""Finds the access that a name gains when its user or pattern is deleted, and it falls back to a pattern."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from kvorum.base.protocol.identities import expand_template
from kvorum.base.protocol.intervals import Intervals, Range
from kvorum.base.quoting import quoted
from kvorum.ctl.admin.accounts import ROOT, Permissions, User

KEEP_IT: Final = "keep it and revoke its roles"
"""The way to lock out a pattern's names, or a name at a server that cannot revoke it."""


class Gain(NamedTuple):
    """The roles of `pattern` that would give the certificates of the deleted `name` more access."""

    name: str
    pattern: str
    roles: list[str]

    def __str__(self) -> str:
        roles = ", ".join(map(quoted, self.roles))
        return (
            f"deleting {quoted(self.name)} gives its certificates MORE access: "
            f"the pattern {quoted(self.pattern)} then admits them with the role{'s' * (len(self.roles) > 1)} {roles}"
        )


class Accounts:
    """The users and roles at one time."""

    def __init__(self, users: Mapping[str, User], roles: Mapping[str, Permissions]) -> None:
        self.users = users
        self.roles = roles

    def pattern_for(self, name: str) -> str | None:
        """The longest pattern that matches a name, or all names of another pattern."""
        for length in range(len(name), -1, -1):
            pattern = f"{name[:length]}*"
            if pattern != name and pattern in self.users and self.users[pattern].is_pattern:
                return pattern
        return None

    def ranges(self, roles: Iterable[str], access: str, name: str) -> Iterator[Range]:
        """The ranges in which these roles let a caller "read" or "write"."""
        for role in roles:
            for scope, granted in self.roles.get(role, {}).items():
                if access not in granted:
                    continue
                if not scope.per_user:
                    yield scope.key, scope.range_end
                elif expanded := expand_template(scope.key, scope.range_end, name.encode()):
                    yield expanded


def find_gain(name: str, before: Accounts, after: Accounts) -> Gain | None:
    """Returns what a user or pattern of `before` gains from a pattern of `after`.

    A role that it has already does not count, because it would get that role's new permissions anyway.
    """
    user = before.users[name]
    pattern = after.pattern_for(name)
    if pattern is None or ROOT in user.roles:
        return None
    gained = set()
    for caller in _callers_of(name, user):
        for access in ("read", "write"):
            held = Intervals(before.ranges(user.roles, access, caller))
            for role in after.users[pattern].roles - user.roles:
                if not all(held.covers(*granted) for granted in after.ranges([role], access, caller)):
                    gained.add(role)
    return Gain(name, pattern, sorted(gained)) if gained else None


def _callers_of(name: str, user: User) -> tuple[str, ...]:
    """A pattern's lowest and highest names stand for all of them."""
    if not user.is_pattern:
        return (name,)
    return f"{name[:-1]}\0", f"{name[:-1]}{chr(sys.maxunicode)}"
