"""Resolves kvorumctl's global flags and environment variables into credentials and TLS settings."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.cli.flags import STRING, Flag, ParsedFlags
from kvorum.ctl.operator_commands import OTHER_CLUSTER

PREFIXES: Final = ("KVORUMCTL_", "ETCDCTL_")
"""Environment variable prefixes, in order of precedence."""

EXIT_NO_LOGIN: Final = 2

TIME_OUT: Final = "context deadline exceeded"
"""etcdctl's error when --command-timeout expires."""

OTHERS: Final = ("API", "WATCH_KEY", "WATCH_RANGE_END")
"""Variables without a flag: API selects the v2 or v3 commands, and `watch` reads the others."""


def variable(flag: Flag, prefix: str = PREFIXES[0]) -> str:
    """The environment variable for a flag."""
    return prefix + flag.name.upper().replace("-", "_")


def apply_environment(given: ParsedFlags, flags: Sequence[Flag], environment: Mapping[str, str]) -> list[str]:
    """Fill unset flags from the environment, and return warnings.

    A flag overrides its KVORUMCTL_ variable. Combining it with its ETCDCTL_ variable is an error, as in etcdctl.
    """
    warnings: list[str] = []
    known = {prefix + name for prefix in PREFIXES for name in OTHERS}
    known |= {variable(flag, prefix) for prefix in PREFIXES for flag in OTHER_CLUSTER}
    from_command_line = frozenset(given.changed)
    for flag in flags:
        ours, theirs = (variable(flag, prefix) for prefix in PREFIXES)
        known |= {ours, theirs}
        if flag.name in from_command_line:
            if environment.get(theirs):
                raise CommandFailed(f"both --{flag.name} and the variable {theirs} are set: unset one of them")
            continue
        value = environment.get(ours) or environment.get(theirs)
        if value:
            try:
                given.put(flag, value)
            except ValueError as error:
                name = ours if environment.get(ours) else theirs
                warnings.append(f"the variable {name} is ignored: {error}")
    unknown = [name for name in sorted(environment) if name.startswith(PREFIXES) and name not in known]
    return [*warnings, *[f"the variable {name} is ignored: no flag has this name" for name in unknown]]


class User(NamedTuple):
    """A user name and password."""

    name: str
    password: str


class Tls(NamedTuple):
    """Client TLS settings. An empty path means unset."""

    ca: str
    certificate: str
    key: str
    verify: bool


def tls_of(given: ParsedFlags) -> Tls | None:
    """The TLS settings, or None to use TLS only for https endpoints."""
    for name in ("cert", "key", "cacert"):
        if name in given.changed and not given[name]:
            raise CommandFailed(f"empty string is passed to --{name} option", EXIT_BAD_ARGUMENTS)
    if bool(given["cert"]) != bool(given["key"]):
        texts = f"key: {given['key']}, cert: {given['cert']}"
        raise CommandFailed(f"--cert and --key must both be present or both absent: {texts}", EXIT_BAD_ARGUMENTS)
    asked = given["cert"] or given["cacert"] or not given["insecure-transport"] or given["insecure-skip-tls-verify"]
    if not asked:
        return None
    return Tls(given["cacert"], given["cert"], given["key"], not given["insecure-skip-tls-verify"])


def user_of(given: ParsedFlags) -> User | None:
    """The user to authenticate as. Prompts for a missing password."""
    return None if given["auth-jwt-token"] else user_from(given["user"], given["password"], "Password: ")


def user_from(text: str, password: str, prompt: str) -> User | None:
    """Parse `NAME:PASSWORD`, or only a name if the password is given separately."""
    if not text:
        return None
    if password:
        return User(text, password)
    name, colon, password = text.partition(":")
    if not colon:
        from kvorum.ctl.text.stdin import ask

        password = ask(prompt)
    return User(name, password) if password else None


def say_settings(given: ParsedFlags, flags: tuple[Flag, ...]) -> None:
    """Print the effective settings for --debug, without secrets."""
    for flag in sorted(flags):
        value = given[flag.name]
        if flag.name in ("password", "auth-jwt-token") and value:
            value = "********"
        elif flag.name in ("user", "keyspace-user") and ":" in value:
            value = value.partition(":")[0] + ":********"
        sys.stderr.write(f"{variable(flag)}={shown(flag, value)}\n")


def shown(flag: Flag, value: object) -> str:
    """A flag's value in command-line syntax."""
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ",".join(value)
    if flag.kind != STRING and flag.kind == "duration" and isinstance(value, int):
        from kvorum.durations import format_duration

        return format_duration(value)
    return str(value)
