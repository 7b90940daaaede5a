"""Reads lines and passwords from stdin for `kvorumctl`, through one buffer so that no reader consumes another's
input."""

import sys
from typing import Final

from kvorum.cli.commands import CommandFailed
from kvorum.runtime.platforms import read_hidden

EXIT_BAD_INPUT: Final = 3

_UTF_8: Final = b"\xef\xbb\xbf"
_UTF_16: Final = (b"\xff\xfe", b"\xfe\xff")
"""Byte order marks."""


def line() -> str:
    """The next line of standard input with its end; empty when there is none. Raises Failed.

    Bytes that are no UTF-8 become what `surrogateescape` makes of them.
    """
    read = sys.stdin.buffer.readline()
    if read.startswith(_UTF_16):
        raise CommandFailed(
            "standard input is UTF-16, as some programs on Windows write it: give it as UTF-8", EXIT_BAD_INPUT
        )
    return read.removeprefix(_UTF_8).decode("utf-8", "surrogateescape")


def ask(prompt: str) -> str:
    """One line, without its end; empty at the end of the input."""
    if not sys.stdin.isatty():
        print(prompt, flush=True)  # so that what is printed next begins a line
        return line().rstrip("\r\n")
    return read_hidden(prompt, line).rstrip("\r\n")
