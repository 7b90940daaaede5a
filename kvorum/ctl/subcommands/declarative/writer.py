"""Writes a cluster's state as a cluster file. The diff shows values in the same form."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import yaml

from kvorum.base.protocol.ranges import FROM_KEY, end_of_prefix
from kvorum.client.calls.auth import Access
from kvorum.client.values import KeyspaceSettings
from kvorum.ctl.admin.accounts import ROOT, Scope, User
from kvorum.ctl.setting_values import IDENTITY_FIELDS, MODE, NUMBERS, RETENTION
from kvorum.ctl.subcommands.declarative.model import Server, State

_SIZE_UNITS: Final = {
    "TiB": 1 << 40,
    "TB": 10**12,
    "GiB": 1 << 30,
    "GB": 10**9,
    "MiB": 1 << 20,
    "MB": 10**6,
    "KiB": 1 << 10,
    "kB": 10**3,
}
_PERIOD_UNITS: Final = {"h": 3600, "m": 60, "s": 1}

_EXPORTED_STATES: Final = ("active", "frozen", "replica")


def export(state: State) -> str:
    """Returns the cluster file for this state.

    The file lists every setting, so that applying it later also removes a limit that was added meanwhile.
    """
    target = {"cluster": state.cluster_name, "keyspace": state.keyspace_name}
    document: dict[str, Any] = {key: name for key, name in target.items() if name}
    document |= settings_document(state.default.settings)
    document["roles"] = {
        name: [_permission_document(*item) for item in sorted(permissions.items())]
        for name, permissions in sorted(state.roles.items())
        if name != ROOT
    }
    document["users"] = {name: _user_document(name, user) for name, user in sorted(state.users.items())}
    if state.server is Server.MEMBER:
        keyspaces = document["keyspaces"] = {}
        for keyspace in state.keyspaces:
            if keyspace.state in _EXPORTED_STATES and keyspace.name not in keyspaces:
                keyspaces[keyspace.name] = settings_document(keyspace.settings)
    dumper = yaml.CSafeDumper if yaml.__with_libyaml__ else yaml.SafeDumper
    return yaml.dump(document, Dumper=dumper, sort_keys=False, default_flow_style=None, allow_unicode=True, width=120)


def settings_document(settings: KeyspaceSettings) -> dict[str, Any]:
    """The settings that are not None, by the file's keys."""
    document: dict[str, Any] = {"quota": None}
    if settings.retention_revisions:
        document |= {RETENTION: settings.retention_revisions, MODE: "revision"}
    elif settings.retention_seconds is not None:
        document[RETENTION] = _with_unit(settings.retention_seconds, _PERIOD_UNITS)
    for key, (field, _) in NUMBERS.items():
        if (value := getattr(settings, field)) is not None:
            number = int(value) if value == int(value) else value
            document[key] = _with_unit(value, _SIZE_UNITS) if "bytes" in field else number
    for key, field in IDENTITY_FIELDS.items():
        if (names := getattr(settings, field)) is not None:
            document[key] = list(names)
    return {key: value for key, value in document.items() if value is not None}


def _with_unit(number: int, units: Mapping[str, int]) -> str | int:
    """In the largest unit that leaves it exact."""
    return next((f"{number // size}{unit}" for unit, size in units.items() if number and not number % size), number)


def _user_document(name: str, user: User) -> dict[str, Any]:
    document: dict[str, Any] = {"roles": sorted(user.roles)}
    if name.endswith("*"):
        document["pattern"] = user.is_pattern
    if user.no_password and not user.is_pattern:
        document["no-password"] = True
    return document


def _permission_document(scope: Scope, access: Access) -> dict[str, Any]:
    key = scope.key
    end = scope.range_end
    document: dict[str, Any] = {access: _key_text(key)}
    if (key, end) == (b"\0", FROM_KEY):
        document = {access: "", "from-key": True}
    elif key and end == end_of_prefix(key):
        document["prefix"] = True
    elif key and end == FROM_KEY:
        document["from-key"] = True
    elif end:
        document["end"] = _key_text(end)
    if scope.per_user:
        document["per-user"] = True
    return document


def permission_text(scope: Scope, access: Access) -> str:
    """A permission on one line, as the file has it."""
    document = _permission_document(scope, access)
    text = yaml.safe_dump(document, sort_keys=False, default_flow_style=True, allow_unicode=True, width=1 << 30)
    return text.strip()


def _key_text(key: bytes) -> str | bytes:
    """YAML writes bytes as !!binary."""
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key
