"""Parses the member's command line with the syntax of Go's flag package (S10-S15).

`-x` equals `--x`. A value follows `=` or is the next argument; a boolean takes one only after `=`. Parsing stops at
`--` or the first non-flag argument.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvorum.base.cli.redaction import REDACTED, without_value
from kvorum.base.net.urls import quote
from kvorum.node.flags.legacy import LEGACY_FLAGS
from kvorum.node.flags.table import FLAGS, IGNORED, SECRETS, Flag
from kvorum.node.flags.values import READERS, ValueKind, size_hint

_REPEATABLE: Final = ("join", "certificate-hosts")
"""Each occurrence adds to these lists, as for a proxy. For etcd's flags, the last one counts."""


class UsageError(Exception):
    """An invalid flag. The message and usage go to stderr, and the exit code is 2."""


class HelpRequested(Exception):
    """`-h` or `--help` was given."""


class CommandLine(NamedTuple):
    """A parsed command line: values by flag name (`flags`), obsolete flags (`ignored`), other arguments (`rest`)."""

    flags: dict[str, object]
    ignored: tuple[str, ...]
    rest: tuple[str, ...]


def redact_argv(argv: Sequence[str]) -> list[str]:
    redacted: list[str] = []
    redact_next = False
    for argument in argv:
        name, equals, _ = argument.lstrip("-").partition("=")
        if redact_next:
            redacted.append(REDACTED)
        elif argument.startswith("-") and name in SECRETS and equals:
            redacted.append(f"{argument.partition('=')[0]}={REDACTED}")
        else:
            redacted.append(argument)
        redact_next = not redact_next and argument.startswith("-") and name in SECRETS and not equals
    return redacted


def read_command_line(arguments: Sequence[str], texts: dict[str, str] | None = None) -> CommandLine:
    """Read the arguments after the program's name. `texts` receives the unparsed values.

    Raises UsageError and HelpRequested.
    """
    texts = {} if texts is None else texts
    flags: dict[str, object] = {}
    ignored: list[str] = []
    index = 0
    while index < len(arguments):
        argument = arguments[index]
        if len(argument) < 2 or argument[0] != "-":
            break
        index += 1
        if argument == "--":
            break
        name, equals, text = _split_flag(argument)
        flag = _find_flag(name)
        if flag.kind is ValueKind.IGNORED:
            ignored.append(name)
            continue
        if flag.kind is ValueKind.BOOL:
            flags[name] = _read_switch(name, text if equals else "true")
            texts[name] = str(flags[name]).lower()
            continue
        if not equals:
            if index == len(arguments):
                raise UsageError(f"flag needs an argument: -{name}")
            text = arguments[index]
            index += 1
        if name in _REPEATABLE and text and flags.get(name):
            text = f"{texts[name]},{text}"
        texts[name] = text
        flags[name] = _read_value(flag, name, text)
    return CommandLine(flags, tuple(ignored), tuple(arguments[index:]))


def _split_flag(argument: str) -> tuple[str, str, str]:
    """Returns the name, the equals sign if any, and the value of an argument that starts with one or two dashes."""
    body = argument[2:] if argument[1] == "-" else argument[1:]
    if not body or body[0] in "-=":
        raise UsageError(f"bad flag syntax: {without_value(argument)}")
    return body.partition("=")


def _find_flag(name: str) -> Flag:
    flag = FLAGS.get(name) or IGNORED.get(name) or LEGACY_FLAGS.get(name)
    if flag is not None:
        return flag
    if name in ("help", "h"):
        raise HelpRequested
    raise UsageError(f"flag provided but not defined: -{name}")


def _read_switch(name: str, text: str) -> object:
    try:
        return READERS[ValueKind.BOOL](text)
    except ValueError as error:
        raise UsageError(f"invalid boolean value {quote(text)} for -{name}: {error}") from None


def _read_value(flag: Flag, name: str, text: str) -> object:
    try:
        value = READERS[flag.kind](text)
        if flag.choices and text not in flag.choices:
            raise ValueError("invalid value")
    except ValueError as error:
        raise UsageError(f"invalid value {quote(text)} for flag -{name}: {error}{size_hint(name, text)}") from None
    return value
