"""Resolves kvorumctl's global flags and environment variables into credentials and TLS settings."""

import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.client_variables import PREFIXES, variables_of
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.flags import DURATION, Flag, ParsedFlags
from kvorum.base.cli.security_settings import empty_security_flags, is_security_setting
from kvorum.ctl.flags import OTHER_CLUSTER

EXIT_NO_LOGIN: Final = 2

TIMEOUT_TEXT: Final = "context deadline exceeded"
"""etcdctl's error when --command-timeout expires."""

FLAGLESS_VARIABLES: Final = ("API", "WATCH_KEY", "WATCH_RANGE_END")
"""Variables without a flag: API selects the v2 or v3 commands, and `watch` reads the others."""

_SET_BY_ENV_FILES: Final = ("endpoints", "cacert", "cert", "key")
"""The `env` file of a certificate sets these for a whole shell, and uses etcdctl's variables to serve both tools."""


def env_variable(flag: Flag, prefix: str = PREFIXES[0]) -> str:
    return prefix + flag.name.upper().replace("-", "_")


def apply_environment(parsed: ParsedFlags, flags: Sequence[Flag], environment: Mapping[str, str]) -> list[str]:
    """Fill unset flags from the environment, and return warnings.

    A flag overrides its KVORUMCTL_ variable. Combining it with its ETCDCTL_ variable is an error, as in etcdctl,
    except for the flags that an `env` file sets.
    """
    checked = {f"--{flag.name}" for flag in flags} - {"--cacert", "--cert", "--key"}  # empty, these are errors
    warnings = [f"{flag} is empty" for flag in empty_security_flags(parsed) if flag in checked]
    from_command_line = frozenset(parsed.changed)
    for flag in flags:
        _, etcd_variable = variables_of(flag.name)
        if flag.name not in from_command_line:
            warnings += _fill_from_variables(parsed, flag, environment)
        elif environment.get(etcd_variable) and flag.name not in _SET_BY_ENV_FILES:
            raise CommandFailed(f"both --{flag.name} and the variable {etcd_variable} are set: unset one of them")
    unknown = _unknown_variables(flags, environment)
    return [*warnings, *[f"the variable {name} is ignored: no flag has this name" for name in unknown]]


def _fill_from_variables(parsed: ParsedFlags, flag: Flag, environment: Mapping[str, str]) -> list[str]:
    """Sets the flag from the first of its variables that has a value, and returns warnings."""
    present = [name for name in variables_of(flag.name) if name in environment]
    for name in present:
        if environment[name]:
            try:
                parsed.set_value(flag, environment[name])
            except ValueError as error:
                return [f"the variable {name} is ignored: {error}"]
            return []
    return [f"the variable {name} is empty" for name in present] if is_security_setting(flag.name) else []


def _unknown_variables(flags: Sequence[Flag], environment: Mapping[str, str]) -> list[str]:
    known = {prefix + name for prefix in PREFIXES for name in FLAGLESS_VARIABLES}
    known |= {name for flag in (*flags, *OTHER_CLUSTER) for name in variables_of(flag.name)}
    return [name for name in sorted(environment) if name.startswith(PREFIXES) and name not in known]


def reject_keyspace(
    parsed: ParsedFlags, reason: str = "this command concerns the whole cluster", *, is_harmless: bool = False
) -> None:
    """For a command that cannot act in a keyspace. If it `is_harmless`, the variable causes only a warning, because a
    script may export it for its other commands."""
    variable = next(filter(os.environ.get, (f"{prefix}KEYSPACE" for prefix in PREFIXES)), "")
    if "keyspace" in parsed.changed or (variable and not is_harmless):
        hint = f"Also unset {variable}." if variable else ""
        raise CommandFailed(f"{reason}: omit --keyspace", EXIT_BAD_ARGUMENTS, hint)
    if variable:
        sys.stderr.write(f"Warning: the variable {variable} is ignored: {reason}\n")


class User(NamedTuple):
    name: str
    password: str


class Tls(NamedTuple):
    """Client TLS settings. An empty path means unset."""

    ca: str
    certificate: str
    key: str
    verify: bool


def tls_of(parsed: ParsedFlags) -> Tls | None:
    """The TLS settings, or None to use TLS only for https endpoints."""
    for name in ("cert", "key", "cacert"):
        if name in parsed.changed and not parsed[name]:
            raise CommandFailed(f"empty string is passed to --{name} option", EXIT_BAD_ARGUMENTS)
    if bool(parsed["cert"]) != bool(parsed["key"]):
        texts = f"key: {parsed['key']}, cert: {parsed['cert']}"
        raise CommandFailed(f"--cert and --key must both be present or both absent: {texts}", EXIT_BAD_ARGUMENTS)
    wants_tls = (
        parsed["cert"] or parsed["cacert"] or not parsed["insecure-transport"] or parsed["insecure-skip-tls-verify"]
    )
    if not wants_tls:
        return None
    return Tls(parsed["cacert"], parsed["cert"], parsed["key"], not parsed["insecure-skip-tls-verify"])


def reject_unused_tls(parsed: ParsedFlags, endpoints_flag: str = "endpoints", prefix: str = "") -> None:
    """For a service, which must not copy data in plain text beside TLS files. Other commands follow etcdctl."""
    endpoints = [endpoint.strip() for endpoint in parsed[endpoints_flag]]
    is_plain = bool(endpoints) and all(endpoint.startswith("http:") for endpoint in endpoints)
    for name in (f"{prefix}cacert", f"{prefix}cert"):
        if is_plain and parsed[name]:
            text = f"--{name} has no effect on the http:// URLs of --{endpoints_flag}: use https://, or remove it"
            raise CommandFailed(text, EXIT_BAD_ARGUMENTS)


def user_of(parsed: ParsedFlags) -> User | None:
    """The user to authenticate as. Prompts for a missing password."""
    return None if parsed["auth-jwt-token"] else parse_user(parsed["user"], parsed["password"], "Password: ")


def parse_user(text: str, password: str, prompt: str) -> User | None:
    """Parse `NAME:PASSWORD`, or only a name if the password is given separately."""
    if not text:
        return None
    if password:
        return User(text, password)
    name, colon, password = text.partition(":")
    if not colon:
        from kvorum.ctl.text.stdin import prompt_password

        password = prompt_password(prompt)
    return User(name, password) if password else None


def print_settings(parsed: ParsedFlags, flags: tuple[Flag, ...]) -> None:
    """Print the effective settings for --debug, without secrets."""
    for flag in sorted(flags):
        value = parsed[flag.name]
        if flag.name in ("password", "auth-jwt-token") and value:
            value = "********"
        elif flag.name in ("user", "keyspace-user") and ":" in value:
            value = value.partition(":")[0] + ":********"
        sys.stderr.write(f"{env_variable(flag)}={format_flag_value(flag, value)}\n")


def format_flag_value(flag: Flag, value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, tuple):
        return ",".join(value)
    if flag.kind == DURATION and isinstance(value, int):
        from kvorum.base.durations import format_duration

        return format_duration(value)
    return str(value)
