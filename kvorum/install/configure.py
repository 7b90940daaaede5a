"""Merges the given flags and the defaults into a role's settings.

`configure_member` and `configure_server` then validate the result, and plan the files that it needs.
"""

from typing import NamedTuple

from kvorum.install import defaults
from kvorum.install.interfaces import Peers, Values
from kvorum.install.layout import Role
from kvorum.install.units import Unit
from kvorum.node.config import Config


class Settings(NamedTuple):
    old: Values
    """The contents of the settings file before this run."""
    given: Values
    """The command's flags. An empty value removes a setting."""
    values: Values
    """The result of merging these and the defaults."""
    is_first: bool
    """Whether this is the role's first installation, which alone adds defaults."""


class Configured(NamedTuple):
    startup_inputs: object
    """Everything that the server reads only at its start."""
    health_url: str = ""
    member: Config | None = None
    """The settings with which a member that has data runs now."""
    peers: Peers = Peers()
    unknown_keys: tuple[str, ...] = ()
    awaits_init: bool = False
    files: tuple[str, ...] = ()
    """The files that it reads only at its start, apart from the settings."""


def merge(old: Values, given: Values) -> dict[str, str]:
    """Returns the old settings with the given ones. An empty value removes a setting."""
    return {name: value for name, value in {**old, **given}.items() if value or name not in given}


def with_defaults(
    role: Role, unit: Unit, old: Values, given: Values, memory_bytes: int, *, is_first: bool
) -> dict[str, str]:
    """Returns the old settings with the given ones and the role's defaults.

    Later runs add no default. But one that was derived from another flag, such as an address, follows that flag.
    """
    current = old if is_first else {"audit-log-path": "", **old}
    before = defaults.for_role(role, unit, current, memory_bytes)
    after = defaults.for_role(role, unit, {**current, **given}, memory_bytes)
    if is_first:
        return merge({**after, **old}, given)
    derived = {name: after.get(name, "") for name in before | after if old.get(name) == before.get(name)}
    return merge(old, {**derived, **given})
