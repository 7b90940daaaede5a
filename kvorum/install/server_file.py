"""Reads and edits the settings of a proxy, gateway or backup, which are `FLAGS` and other variables in one file."""

from collections.abc import Mapping, Sequence
from typing import Final

from kvorum.base.cli.client_variables import PREFIXES
from kvorum.base.cli.commands import CommandFailed, find_command
from kvorum.base.cli.flags import BadFlag, Flag, HelpRequested, ParsedFlags, parse
from kvorum.ctl.commands import ROOT
from kvorum.ctl.flags import GLOBAL_FLAGS
from kvorum.ctl.settings import env_variable
from kvorum.gateway import command as gateway
from kvorum.install import env_file
from kvorum.install.interfaces import Values
from kvorum.install.layout import BACKUP, GATEWAY, PROXY, Role
from kvorum.proxy.server import command as proxy

FLAGS: Final[Mapping[Role, Sequence[Flag]]] = {
    PROXY: [flag for flag in proxy.FLAGS if flag.name != "validate-only"],
    GATEWAY: gateway.FLAGS,
    BACKUP: (*GLOBAL_FLAGS, *find_command(ROOT, ["backup", "follow"])[0][-1].flags),
}

_VARIABLES: Final[Mapping[Role, Mapping[str, Sequence[str]]]] = {
    PROXY: {"operator-user": [proxy.USER_VARIABLE]},
    GATEWAY: {},
    BACKUP: {flag.name: [env_variable(flag, prefix) for prefix in PREFIXES] for flag in GLOBAL_FLAGS},
}
"""These flags are stored as variables, because some hold passwords, and all users can read a command line."""


def parse_words(role: Role, words: Sequence[str]) -> ParsedFlags:
    """Raises BadFlag and HelpRequested."""
    flags = parse(FLAGS[role], words)
    if flags.arguments:  # It is not shown, because it may be a password.
        raise BadFlag("an argument has no flag")
    return flags


def to_words(values: Values) -> list[str]:
    return [f"--{name}={value}" for name, value in values.items()]


def from_variables(role: Role, variables: Values) -> dict[str, str]:
    found = {name: next(filter(None, map(variables.get, names)), "") for name, names in _VARIABLES[role].items()}
    return {name: value for name, value in found.items() if value}


def read(role: Role, text: str) -> dict[str, str]:
    return from_variables(role, env_file.read(text)) | _flags_in(role, text)


def other_variables(role: Role, text: str) -> dict[str, str]:
    """Returns the file's variables that stand for no flag, such as the keys of a bucket."""
    for_flags = {"FLAGS"}.union(*_VARIABLES[role].values())
    return {name: value for name, value in env_file.read(text).items() if name not in for_flags}


def edit(role: Role, text: str, values: Values) -> str:
    """Returns the file with exactly these settings."""
    current = env_file.read(text)
    changed: dict[str, str] = {}
    for name, variables in _VARIABLES[role].items():
        if values.get(name) != from_variables(role, current).get(name):
            present = [variable for variable in variables if variable in current]
            changed |= dict.fromkeys(present or variables[:1], values.get(name, ""))
    flags = {name: value for name, value in values.items() if name not in _VARIABLES[role]}
    if flags != _flags_in(role, text):
        changed["FLAGS"] = env_file.join_words(to_words(flags))
    return env_file.edit(text, changed)


def _flags_in(role: Role, text: str) -> dict[str, str]:
    try:
        return parse_words(role, env_file.split_words(env_file.read(text).get("FLAGS", ""))).texts
    except (BadFlag, HelpRequested) as error:
        raise CommandFailed(f"this release rejects the FLAGS in {role.settings_file}: {error}") from None
