"""Expands a file with `complete: true`, which describes everything: an omitted key declares its default."""

from __future__ import annotations

from typing import Final

from kvorum.client.values import KeyspaceSettings
from kvorum.ctl.setting_values import RETENTION
from kvorum.ctl.subcommands.declarative.model import Declaration, DeclaredSettings, Note, Plan, Server, State

_DEFAULTS: Final = KeyspaceSettings(
    weight=1, common_names=(), requests_per_second=0, write_bytes_per_second=0, read_bytes_per_second=0, watches=0
)
"""Authorities are missing: a file's list replaces them at once, whereas an omitted one needs --prune."""

_REQUIRED: Final = ("quota", RETENTION)
"""Their defaults could stop writes or discard history, so that a file must not select them by omission."""


def with_defaults(declaration: Declaration) -> Declaration:
    """Returns the declaration as if it stated each omitted section, list of roles, limit and weight."""
    users = declaration.users or {}
    keyspaces = declaration.keyspaces or {}
    return declaration._replace(
        roles=declaration.roles or {},
        users={name: user._replace(roles=user.roles or frozenset()) for name, user in users.items()},
        keyspaces={name: _with_default_settings(declared) for name, declared in keyspaces.items()},
        users_line=declaration.users_line or declaration.complete_line,
    )


def _with_default_settings(declared: DeclaredSettings) -> DeclaredSettings:
    stated = {field: value for field, value in declared.values._asdict().items() if value is not None}
    return declared._replace(values=_DEFAULTS._replace(**stated))


def missing_settings(declaration: Declaration, server: Server) -> list[tuple[int, str]]:
    """A problem for each quota and retention that the file omits."""
    places = {f'keyspace "{name}"': declared for name, declared in (declaration.keyspaces or {}).items()}
    if server is Server.MEMBER:
        places["the top level"] = declaration.cluster._replace(line=declaration.complete_line)
    return [
        (declared.line, f"with `complete: true`, {place} must state its {key}; 0 is none")
        for place, declared in places.items()
        for key in _REQUIRED
        if key not in declared.lines
    ]


def undeclared(plan: Plan, state: State) -> list[Note]:
    """The unlisted objects that count for --check. Those in an inactive keyspace do not, since no apply changes it."""
    active = {keyspace.name for keyspace in state.keyspaces if keyspace.state == "active"}
    is_default_active = state.default.state == "active"
    return [note for note in plan.unlisted if (note.name in active if note.kind == "keyspace" else is_default_active)]
