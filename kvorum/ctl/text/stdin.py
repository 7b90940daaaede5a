"""Reads lines and passwords from stdin for `kvorumctl`, through one buffer so that no reader consumes another's
input."""

import sys
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.runtime.platforms import read_without_echo

EXIT_BAD_INPUT: Final = 3

_UTF_16_BOMS: Final = (b"\xff\xfe", b"\xfe\xff")


def read_line() -> str:
    """The next line of standard input with its line ending; empty at EOF. Bytes that are not UTF-8 become surrogate
    escapes. Raises CommandFailed for UTF-16 input."""
    data = sys.stdin.buffer.readline()
    if data.startswith(_UTF_16_BOMS):
        raise CommandFailed(
            "standard input is UTF-16, as some programs on Windows write it: give it as UTF-8", EXIT_BAD_INPUT
        )
    return data.decode("utf-8-sig", "surrogateescape")


def prompt_password(prompt: str) -> str:
    """One line without its line ending; empty at EOF. A terminal does not echo it."""
    if not sys.stdin.isatty():
        print(prompt, flush=True)  # so that the next output starts on a new line
        return read_line().rstrip("\r\n")
    return read_without_echo(prompt, read_line).rstrip("\r\n")
