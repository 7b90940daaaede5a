"""Compares a role's settings with those of its last start, which also shows the effect of an edited file."""

import re
from typing import Final

from kvorum.install import defaults
from kvorum.install.changes import Changes, SettingChange, digest
from kvorum.install.interfaces import Values
from kvorum.install.layout import Role
from kvorum.install.record import Record
from kvorum.node.flags.table import SECRETS

HIDDEN: Final = "(secret)"
_SECRET_FLAGS: Final = SECRETS | {"user", "password", "keyspace-user", "operator-user", "auth-jwt-token"}
_PUBLIC_VARIABLE: Final = re.compile(r"\w+_(REGION|FILE|DIR|BUNDLE)")


def _is_secret(name: str) -> bool:
    is_variable = not name.islower()
    return name in _SECRET_FLAGS or (is_variable and not _PUBLIC_VARIABLE.fullmatch(name))


def for_record(values: Values) -> dict[str, str]:
    """Returns the settings with a digest in place of each secret."""
    return {name: digest(value) if _is_secret(name) else value for name, value in sorted(values.items())}


def last_settings(record: Record, in_file: Values) -> Values:
    """Returns the settings of the last start, as `for_record` does. Releases before 0.33 did not record them."""
    return for_record(in_file) if record.settings is None else record.settings


def report(changes: Changes, role: Role, record: Record, in_file: Values, values: Values) -> None:
    """Lists the changed settings. `in_file` has those of the settings file before this run."""
    before = last_settings(record, in_file)
    after = for_record(values)
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) != after.get(name):
            changes.settings.append(SettingChange(role.name, name, _shown(name, before), _shown(name, after)))
    if lost := [name for name in _expected(role, record) if name not in in_file and name not in values]:
        changes.notes.append(
            f"Warning: {role.settings_file} lacks {', '.join(lost)}, so the {role.name} runs without that. "
            "If a template writes the file, it must have the installer's defaults too."
        )


def _shown(name: str, settings: Values) -> str | None:
    if name not in settings:
        return None
    return HIDDEN if _is_secret(name) else settings[name]


def _expected(role: Role, record: Record) -> list[str]:
    """Returns the settings that the role had at its last start, or probably had."""
    if record.settings is not None:
        return list(record.settings)
    if not record.good_release:
        return []
    return defaults.monitoring_flags(role)
