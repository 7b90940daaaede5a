"""The command tree of the command-line tools: lookup, errors and exit codes as in Go's cobra.

A command names its function as "package.module:function", so that a run imports only what it needs.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple

from kvorum.base.cli.flags import BOOL, Flag, ParsedFlags, parse

EXIT_FAILED: Final = 1
EXIT_BAD_FORMAT: Final = 4
EXIT_BAD_ARGUMENTS: Final = 128

COMPLETE: Final = "__complete"
"""The hidden command that shells call with the words typed so far; the last is the one to complete."""

_SYNONYMS: Final = {
    "create": "add new init generate",
    "delete": "remove rm drop destroy",
    "export": "restore",
    "follow": "start run create save",
    "init": "create bootstrap",
    "keyspace": "tenant tenants namespace",
    "list": "ls status",
    "status": "health check info show get describe",
    "verify": "check validate test",
}
"""The words for which an error suggests a subcommand, although they are spelled differently."""


class CommandFailed(Exception):
    """Exits with a code, after printing `Error: TEXT` if there is one. A hint gets its own line, since scripts match
    the text."""

    def __init__(self, text: str, code: int = EXIT_FAILED, hint: str = "") -> None:
        super().__init__(text)
        self.text = text
        self.code = code
        self.hint = hint


class Command(NamedTuple):
    name: str
    help: str
    run: str = ""
    """`package.module:function`, which takes an `Invocation`; empty for a group."""
    arguments: str = ""
    flags: tuple[Flag, ...] = ()
    """A group's flags are inherited by its commands."""
    commands: tuple[Command, ...] = ()
    long_help: str = ""
    formats: tuple[str, ...] = ()
    """The supported values of --write-out; empty if the command ignores that flag."""
    hidden: bool = False
    forwards_flags: bool = False
    """Unknown flags become arguments, for the program that the command runs."""
    shortest_prefix: str = ""
    """Shorter prefixes do not select this command, because they abbreviate an older one."""
    section: str = "Commands"
    """The heading under which its group's help lists it."""
    example: str | None = None
    """Its arguments in the help's example."""
    is_strict: bool = False
    """Whether a group rejects an unknown subcommand. etcdctl's groups print their help instead, and exit with 0."""
    explain: str = ""
    """Of a root: `package.module:function`, which gets an invocation and its CommandFailed, and may set the hint."""


class Invocation(NamedTuple):
    path: tuple[Command, ...]
    """From the root to the command."""
    flags: ParsedFlags
    words: Sequence[str] = ()
    """The command line, without the program's name."""

    @property
    def command(self) -> Command:
        return self.path[-1]

    @property
    def name(self) -> str:
        return " ".join(command.name for command in self.path)

    def require_arguments(self, count: int, usage_error: str) -> list[str]:
        if len(self.flags.arguments) != count:
            raise CommandFailed(usage_error, EXIT_BAD_ARGUMENTS)
        return self.flags.arguments


class UnknownCommand(Exception):
    """There is no such command."""


def find_command(root: Command, arguments: Sequence[str]) -> tuple[tuple[Command, ...], list[str]]:
    """The command that a command line names, with its groups, and the arguments left. Raises UnknownCommand."""
    path: tuple[Command, ...] = (root,)
    remaining = list(arguments)
    while path[-1].commands:
        index = first_positional_index(path, remaining)
        if index is None:
            break
        command = find_subcommand(path[-1], remaining[index])
        if command is None:
            if len(path) == 1 or path[-1].is_strict:
                raise UnknownCommand(unknown_command_message(path, remaining[index]))
            break
        path = (*path, command)
        del remaining[index]
    return path, remaining


def find_subcommand(group: Command, word: str) -> Command | None:
    """The subcommand with that name, or the only one with that prefix."""
    exact = [command for command in group.commands if command.name == word]
    similar = [
        command
        for command in group.commands
        if command.name.startswith(word) and word.startswith(command.shortest_prefix) and not command.hidden
    ]
    matches = exact or similar
    return matches[0] if len(matches) == 1 else None


def first_positional_index(path: Sequence[Command], arguments: Sequence[str]) -> int | None:
    """The index of the first argument that is neither a flag nor a flag's value."""
    flags_by_name = {f"--{flag.name}": flag for flag in flags_of(path)}
    flags_by_name |= {f"-{flag.short}": flag for flag in flags_by_name.values() if flag.short}
    index = 0
    while index < len(arguments):
        argument = arguments[index]
        if argument == "--":
            return None
        if not argument.startswith("-"):
            if argument:
                return index
        elif "=" not in argument:
            flag = flags_by_name.get(argument)
            takes_next = flag.kind != BOOL if flag is not None else False
            index += takes_next
        index += 1
    return None


def flags_of(path: Sequence[Command]) -> list[Flag]:
    return [flag for command in path for flag in command.flags]


def unknown_command_message(path: Sequence[Command], word: str) -> str:
    group, lowered = " ".join(command.name for command in path), word.lower()
    names = [command.name for command in path[-1].commands if not command.hidden]
    similar = [name for name in names if _edit_distance(lowered, name) <= 2 or name.startswith(lowered)]
    synonyms = [name for name in names if lowered in _SYNONYMS.get(name, "").split()]
    similar = synonyms or similar or (names if len(path) > 1 else [])
    text = f'unknown command "{word}" for "{group}"'
    if similar:
        text += "\n\nDid you mean this?\n" + "".join(f"\t{name}\n" for name in similar)
    return f"{text}\nRun '{group} --help' for usage."


def _edit_distance(first: str, second: str) -> int:
    row = list(range(len(second) + 1))
    for number, letter in enumerate(first, 1):
        diagonal, row[0] = row[0], number
        for index, other_letter in enumerate(second, 1):
            diagonal, row[index] = (
                row[index],
                min(row[index] + 1, row[index - 1] + 1, diagonal + (letter != other_letter)),
            )
    return row[-1]


def parse_command_line(root: Command, arguments: Sequence[str]) -> Invocation:
    """Raises UnknownCommand, BadFlag and HelpRequested."""
    path, remaining = find_command(root, arguments)
    return Invocation(path, parse(flags_of(path), remaining, keep_unknown=path[-1].forwards_flags), arguments)


def load_handler(command: Command) -> Callable[[Invocation], int | None]:
    """Imports the command's function. Raises CommandFailed if it needs a package that is not installed."""
    module, _, name = command.run.partition(":")
    try:
        function: Any = getattr(import_module(module), name)
    except ModuleNotFoundError as error:
        if str(error.name).startswith("kvorum"):
            raise
        from kvorum.base.runtime.exit import missing_package_message

        raise CommandFailed(missing_package_message(str(error.name))) from error
    return function  # type: ignore[no-any-return]  # a test resolves the names of all commands


def format_os_error(error: OSError) -> str:
    """The error's text, without Python's errno and quotes."""
    text = error.strerror.lower() if error.strerror else str(error)
    file = error.filename2 or error.filename
    return f"{os.fsdecode(file)}: {text}" if isinstance(file, (str, bytes)) else text


def print_error(text: str, code: int) -> int:
    sys.stdout.flush()
    return write_stderr(f"Error: {text}\n", code)


def write_stderr(text: str, code: int) -> int:
    """Returns `code`, even if the write fails."""
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except OSError:
        pass
    return code
