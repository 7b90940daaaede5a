"""Reads a command line in the syntax of Go's `flag` package, which the v2 etcdctl has.

A flag has one or two dashes, and short ones cannot be combined. It follows its own command, so global flags come first.
After the first argument, a word that names no flag is an argument even if it starts with a dash.
"""

from collections.abc import Mapping, Sequence

from kvorum.base.cli.commands import Command, Invocation, UnknownCommand, flags_of
from kvorum.base.cli.flags import BOOL, BadFlag, Flag, ParsedFlags
from kvorum.base.quoting import quoted

_HELP = ("h", "help")


def parse_command_line(root: Command, words: Sequence[str], aliases: Mapping[str, str]) -> tuple[Invocation, bool]:
    """The invocation, and whether it asks for help. Raises UnknownCommand with the word, and BadFlag."""
    path: tuple[Command, ...] = (root,)
    values: list[tuple[str, Flag, str]] = []
    arguments: list[str] = []
    before_dashes, wants_help = None, False
    rest = list(reversed(words))
    while rest:
        word, command = rest.pop(), path[-1]
        is_flag = before_dashes is None and word.startswith("-") and word != "-"
        name, separator, value = word.removeprefix("-").removeprefix("-").partition("=")
        flag = _find_flag(command, aliases.get(name, name)) if name else None
        if is_flag and word == "--":
            before_dashes = None if command.commands else len(arguments)
        elif is_flag and flag is not None:
            values.append((name, flag, value if separator else _take_value(name, flag, rest)))
        elif is_flag and not arguments:
            if name not in _HELP:
                raise BadFlag(f"flag provided but not defined: -{name}")
            wants_help = True
        elif not command.commands:
            arguments.append(word)
        elif word in _HELP:
            wants_help = True
        else:
            path = (*path, _find_subcommand(command, word))
    parsed = ParsedFlags(flags_of(path))
    parsed.arguments, parsed.args_before_dashes = arguments, before_dashes
    for name, flag, value in values:
        _set_value(parsed, name, flag, value)
    return Invocation(path, parsed), wants_help


def _find_flag(command: Command, name: str) -> Flag | None:
    return next((flag for flag in command.flags if name in (flag.name, flag.short)), None)


def _find_subcommand(command: Command, name: str) -> Command:
    for subcommand in command.commands:
        if subcommand.name == name:
            return subcommand
    raise UnknownCommand(name)


def _take_value(name: str, flag: Flag, rest: list[str]) -> str:
    """Returns the value of a flag without `=`. `rest` has the remaining words in reverse order."""
    if flag.kind == BOOL:
        return "true"
    if not rest:
        raise BadFlag(f"flag needs an argument: -{name}")
    return rest.pop()


def _set_value(parsed: ParsedFlags, name: str, flag: Flag, value: str) -> None:
    try:
        parsed.set_value(flag, value)
    except ValueError:
        text = f"boolean value {quoted(value)} for" if flag.kind == BOOL else f"value {quoted(value)} for flag"
        raise BadFlag(f"invalid {text} -{name}: parse error") from None
