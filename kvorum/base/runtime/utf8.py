"""Makes a command independent of the locale's encoding.

Python decodes arguments, variables and paths with that encoding, so their text encodes to other bytes as UTF-8. In its
UTF-8 mode, all of them keep their bytes, and files are UTF-8 too. Only a new interpreter can enter that mode.
"""

import os
import sys
from typing import Any, Final

UTF8_MODE: Final = ("-X", "utf8")
"""Unlike PYTHONUTF8, the option does not reach the user's programs that a command starts."""


def use_utf8() -> None:
    """For an entry point, before it has any effect: in a locale without UTF-8, this restarts the process."""
    if os.name == "posix" and sys.getfilesystemencoding() != "utf-8":
        command: list[str | bytes] = [sys.executable, *UTF8_MODE, *_interpreter_arguments()]
        os.execv(sys.executable, command)
    _configure_output()


def _interpreter_arguments() -> list[bytes]:
    """The bytes of the command line. For encodings such as EUC-JP, Python's codec cannot undo what libc has decoded."""
    arguments = sys.orig_argv[1:]
    try:
        with open("/proc/self/cmdline", "rb") as file:  # noqa: PTH123  # pathlib is slow to import
            words = file.read().split(b"\0")[:-1]
    except OSError:
        return [os.fsencode(argument) for argument in arguments]
    return words[len(words) - len(arguments) :]


def _configure_output() -> None:
    """Windows would write a legacy code page and CRLF, and most UTF-8 locales would reject a path of other bytes."""
    streams: list[tuple[Any, str]] = [(sys.stdout, "surrogateescape"), (sys.stderr, "backslashreplace")]
    for stream, errors in streams:
        if stream is not None:
            stream.reconfigure(encoding="utf-8", errors=errors, newline="\n")
