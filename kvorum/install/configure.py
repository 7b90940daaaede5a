"""Merges the given flags and the defaults into a role's settings.

`configure_member` and `configure_server` then validate the result, and plan the files that it needs.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvorum.install import defaults, history
from kvorum.install.interfaces import Peers, Release, Values
from kvorum.install.layout import Role
from kvorum.install.record import Record
from kvorum.install.steps import Step
from kvorum.install.units import Unit
from kvorum.node.config import Config


class Request(NamedTuple):
    """The operator's request for one role. An upgrade has only the role and the release."""

    role: Role
    release: Release
    given: Mapping[str, str] = {}
    environ: Mapping[str, str] = {}
    enables: bool = False
    """Whether the command names this role, and so enables and starts its unit."""
    client: Mapping[str, str] = {}
    """For a member with the operator's own PKI, kvorumctl's --cacert, --cert and --key."""
    replaces_etcd: bool = False
    before_start: Sequence[Step] = ()
    """Steps that follow the role's files, and precede its enabling and start."""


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
    settings: Mapping[str, str] = {}
    """For the record, and so without secrets."""
    next_member: Config | None = None
    """The settings with which a member starts next."""


def accepted_settings(request: Request, record: Record, settings: Settings) -> Values | None:
    """Returns the settings in which a mistake is not new, or None if that holds for any."""
    if not request.enables or request.replaces_etcd:
        return None
    return {} if settings.is_first else history.last_settings(record, settings.old)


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
    if defaults.has_outdated_memory_limit(role, unit, old, memory_bytes):
        derived["memory-limit"] = ""
    return merge(old, {**derived, **given})
