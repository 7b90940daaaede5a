"""The command tree of the command-line tools: lookup, errors and exit codes as in Go's cobra.

A command names its function as "package.module:function", so that a run imports only what it needs.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Final, NamedTuple, NoReturn

from kvorum.cli.flags import BOOL, BadFlag, Flag, HelpRequested, ParsedFlags, parse
from kvorum.runtime.platforms import known_signals, use_utf8_output

EXIT_FAILED: Final = 1
EXIT_BAD_FORMAT: Final = 4
EXIT_BAD_ARGUMENTS: Final = 128

COMPLETE: Final = "__complete"
"""What shells call, with the words so far, the last being the one to complete."""


class CommandFailed(Exception):
    """Exits with a code, after printing `Error: TEXT` if there is one. A hint gets its own line, since scripts match
    the text."""

    def __init__(self, text: str, code: int = EXIT_FAILED, hint: str = "") -> None:
        super().__init__(text)
        self.text = text
        self.code = code
        self.hint = hint


class Command(NamedTuple):
    """A command, or a group of them."""

    name: str
    help: str
    """One line."""
    run: str = ""
    """`package.module:function`, which takes an `Invocation`; empty for a group."""
    arguments: str = ""
    flags: tuple[Flag, ...] = ()
    """With those of a group, its commands have them too."""
    commands: tuple[Command, ...] = ()
    more: str = ""
    """Further help."""
    formats: tuple[str, ...] = ()
    """The supported values of --write-out; empty if the command ignores that flag."""
    hidden: bool = False


class Invocation(NamedTuple):
    """A parsed command line."""

    path: tuple[Command, ...]
    """From the root to the command."""
    given: ParsedFlags

    @property
    def command(self) -> Command:
        return self.path[-1]

    @property
    def name(self) -> str:
        """The command as it is typed."""
        return " ".join(command.name for command in self.path)


class UnknownCommand(Exception):
    """There is no such command."""


def find(root: Command, arguments: Sequence[str]) -> tuple[tuple[Command, ...], list[str]]:
    """The command that a command line names, with its groups, and the arguments left. Raises UnknownCommand."""
    path: tuple[Command, ...] = (root,)
    left = list(arguments)
    while path[-1].commands:
        place = _first_argument(path, left)
        if place is None:
            break
        command = _named(path[-1], left[place])
        if command is None:
            if len(path) == 1:
                raise UnknownCommand(unknown_text(root, left[place]))
            break
        path = (*path, command)
        del left[place]
    return path, left


def _named(group: Command, word: str) -> Command | None:
    """The command of that name, or the only one that begins so."""
    exact = [command for command in group.commands if command.name == word]
    near = [command for command in group.commands if command.name.startswith(word) and not command.hidden]
    found = exact or near
    return found[0] if len(found) == 1 else None


def _first_argument(path: Sequence[Command], arguments: Sequence[str]) -> int | None:
    """Where the first argument stands that is no flag, nor the value of one."""
    known = {f"--{flag.name}": flag for flag in flags_of(path)}
    known |= {f"-{flag.short}": flag for flag in known.values() if flag.short}
    place = 0
    while place < len(arguments):
        argument = arguments[place]
        if argument == "--":
            return None
        if not argument.startswith("-"):
            if argument:
                return place
        elif "=" not in argument:
            flag = known.get(argument)
            takes_next = flag.kind != BOOL if flag is not None else False
            place += takes_next
        place += 1
    return None


def flags_of(path: Sequence[Command]) -> list[Flag]:
    """The flags of a command and of its groups."""
    return [flag for command in path for flag in command.flags]


def unknown_text(root: Command, word: str) -> str:
    """That there is no such command, and which ones may have been meant."""
    near = [
        command.name
        for command in root.commands
        if not command.hidden and (_distance(word.lower(), command.name) <= 2 or command.name.startswith(word.lower()))
    ]
    text = f'unknown command "{word}" for "{root.name}"'
    if near:
        text += "\n\nDid you mean this?\n" + "".join(f"\t{name}\n" for name in near)
    return text


def _distance(one: str, other: str) -> int:
    """The edit distance."""
    row = list(range(len(other) + 1))
    for number, letter in enumerate(one, 1):
        corner, row[0] = row[0], number
        for place, against in enumerate(other, 1):
            corner, row[place] = row[place], min(row[place] + 1, row[place - 1] + 1, corner + (letter != against))
    return row[-1]


def call(root: Command, arguments: Sequence[str]) -> Invocation:
    """Read a command line. Raises UnknownCommand, BadFlag and HelpWanted."""
    path, left = find(root, arguments)
    return Invocation(path, parse(flags_of(path), left))


def handler(command: Command) -> Callable[[Invocation], int | None]:
    """The function that runs a command. Raises Failed if that lacks a package."""
    module, _, name = command.run.partition(":")
    try:
        found: Any = getattr(import_module(module), name)
    except ModuleNotFoundError as error:
        if str(error.name).startswith("kvorum"):
            raise
        from kvorum.runtime.exit import missing

        raise CommandFailed(missing(str(error.name))) from error
    return found  # type: ignore[no-any-return]  # a test resolves the names of all commands


def run(root: Command, arguments: Sequence[str]) -> int:
    """Run a command line and return the exit code. Errors go to stderr."""
    if arguments[:1] == [COMPLETE]:
        from kvorum.cli.completion import complete

        return complete(root, arguments[1:])
    place = _first_argument((root,), arguments)
    if place is not None and arguments[place] == "help":
        arguments = [*arguments[:place], *arguments[place + 1 :], "--help"]
    elif place is None and "--version" in arguments and _named(root, "version"):
        arguments = ["version"]
    try:
        made = call(root, arguments)
        if not made.command.run:
            raise HelpRequested
        return handler(made.command)(made) or 0
    except HelpRequested:
        from kvorum.cli.help import page

        sys.stdout.write(page(find(root, arguments)[0]))
        return 0
    except UnknownCommand as error:
        return say(f"{error}\nRun '{root.name} --help' for usage.", EXIT_FAILED)
    except BadFlag as error:
        from kvorum.cli.help import usage

        return say(f"{error}\n{usage(find(root, arguments)[0])}".rstrip("\n"), EXIT_FAILED)
    except UnicodeEncodeError as error:
        if error.encoding != "utf-8":
            raise
        return say("names and passwords must be UTF-8; only keys and values may be any bytes", EXIT_BAD_ARGUMENTS)
    except CommandFailed as error:
        return say(f"{error.text}\n{error.hint}".rstrip("\n"), error.code) if error.text else error.code


def reason(error: OSError) -> str:
    """What an error of the system is about, without Python's numbers and quotes."""
    text = error.strerror.lower() if error.strerror else str(error)
    file = error.filename2 or error.filename
    return f"{os.fsdecode(file)}: {text}" if isinstance(file, (str, bytes)) else text


def say(text: str, code: int) -> int:
    """Write an error; gives the exit code back."""
    sys.stdout.flush()
    word = "Error:"
    if sys.stderr.isatty():
        from kvorum.cli.terminal import RED, has_colours, painted

        word = painted(word, RED) if has_colours(sys.stderr) else word
    return _complain(f"{word} {text}\n", code)


def main(root: Command, run_it: Callable[[Command, Sequence[str]], int] = run) -> None:
    """Run the process's command line and exit, skipping the interpreter's cleanup, which is slower than many
    commands."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed by the parent
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115, PTH123  # for as long as the process lives
    use_utf8_output()
    try:
        code = run_it(root, sys.argv[1:])
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of our output has exited
        _die_of("SIGPIPE")
    except OSError as error:  # of the output: a full disk
        code = _complain(f"Error: {reason(error)}\n", EXIT_FAILED)
    except KeyboardInterrupt:
        _die_of("SIGINT")
    os._exit(code)


def _die_of(name: str) -> NoReturn:
    """Exit by the signal's default action, as shells expect."""
    import signal

    for number in known_signals(name):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    os._exit(EXIT_FAILED)  # the signal is blocked or unknown


def _complain(text: str, code: int) -> int:
    """Write to standard error; gives the exit code back, which counts also where nobody can read why."""
    try:
        sys.stderr.write(text)
        sys.stderr.flush()
    except OSError:
        pass
    return code
