"""Runs a command line: completion, help or the command, then the exit."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, NoReturn

from kvorum.base.cli.commands import (
    COMPLETE,
    EXIT_BAD_ARGUMENTS,
    EXIT_FAILED,
    Command,
    CommandFailed,
    Invocation,
    UnknownCommand,
    find_command,
    find_subcommand,
    first_positional_index,
    format_os_error,
    load_handler,
    parse_command_line,
    print_error,
    write_stderr,
)
from kvorum.base.cli.flags import BadFlag, HelpRequested
from kvorum.base.runtime.platforms import known_signals

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer


def run(root: Command, arguments: Sequence[str]) -> int:
    if arguments[:1] == [COMPLETE]:
        from kvorum.base.cli.completion import complete

        return complete(root, arguments[1:])
    index = first_positional_index((root,), arguments)
    if index is not None and arguments[index] == "help":
        arguments = [*arguments[:index], *arguments[index + 1 :], "--help"]
    elif index is None and "--version" in arguments and find_subcommand(root, "version"):
        arguments = ["version"]
    try:
        invocation = parse_command_line(root, arguments)
        if not invocation.command.run:
            raise HelpRequested
        return _invoke(invocation)
    except HelpRequested:
        from kvorum.base.cli.help import help_page

        sys.stdout.write(help_page(find_command(root, arguments)[0]))
        return 0
    except UnknownCommand as error:
        return print_error(str(error), EXIT_FAILED)
    except BadFlag as error:
        from kvorum.base.cli.help import usage

        return print_error(f"{error}\n{usage(find_command(root, arguments)[0])}".rstrip("\n"), EXIT_FAILED)
    except UnicodeEncodeError as error:
        if error.encoding != "utf-8":
            raise
        return print_error(
            "names and passwords must be UTF-8; only keys and values may be any bytes", EXIT_BAD_ARGUMENTS
        )
    except CommandFailed as error:
        text = "\n".join(filter(None, (error.text, error.hint))).rstrip("\n")
        return print_error(text, error.code) if text else error.code


def _invoke(invocation: Invocation) -> int:
    try:
        return load_handler(invocation.command)(invocation) or 0
    except CommandFailed as error:
        module, _, function = invocation.path[0].explain.partition(":")
        if module:
            getattr(import_module(module), function)(invocation, error)
        raise


def main(root: Command, run_command: Callable[[Command, Sequence[str]], int] = run) -> None:
    """Run the process's command line and exit, skipping the interpreter's cleanup, which is slower than many
    commands."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:  # closed by the parent
            stream = open(os.devnull, mode, errors="replace")  # noqa: SIM115, PTH123  # it lasts as long as the process
            setattr(sys, name, stream)
    _complete_short_writes()
    try:
        code = run_command(root, sys.argv[1:])
        sys.stdout.flush()
    except BrokenPipeError:  # the reader of our output has exited
        _exit_by_signal("SIGPIPE")
    except OSError as error:  # of the output: a full disk
        code = write_stderr(f"Error: {format_os_error(error)}\n", EXIT_FAILED)
    except KeyboardInterrupt:
        _exit_by_signal("SIGINT")
    os._exit(code)


class _FlushingWriter(io.BufferedWriter):
    """Writes all data immediately, or raises OSError."""

    def write(self, data: ReadableBuffer, /) -> int:
        size_bytes = super().write(data)
        self.flush()
        return size_bytes


def _complete_short_writes() -> None:
    """Replaces an unbuffered stdout (PYTHONUNBUFFERED), which silently drops the rest of a partial write."""
    stdout = sys.stdout
    if isinstance(stdout.buffer, io.RawIOBase):
        writer = _FlushingWriter(stdout.buffer)
        sys.stdout = io.TextIOWrapper(writer, stdout.encoding, stdout.errors, newline="\n", write_through=True)


def _exit_by_signal(name: str) -> NoReturn:
    """Exit by the signal's default action, as shells expect."""
    import signal

    for number in known_signals(name):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    os._exit(EXIT_FAILED)  # the signal is blocked or unknown
