"""Checks and runs the shell command of a cutover, the operator's --stop-source."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from kvorum.ctl.stderr import log
from kvorum.tools.source.interfaces import ReplicationError

_SHELL: Final = "/bin/sh"
_PLAIN_WORD: Final = re.compile(r"[^$`*?\[(){}<>|&;=]+")


def stop_command_problem(command: str) -> str:
    """Why the command cannot start; empty if its syntax is valid and its first program exists. Nothing is executed."""
    if os.name != "posix":
        return ""  # cmd.exe has no syntax check, and no way to look up its built-in commands
    syntax = subprocess.run([_SHELL, "-n", "-c", command], capture_output=True, text=True, check=False)
    if syntax.returncode:
        return f"--stop-source is not a valid shell command: {syntax.stderr.strip()}"
    words = shlex.shlex(command, posix=True, punctuation_chars=True)
    words.whitespace_split = True
    try:
        program = next((word for word in words if not re.match(r"(?!PATH=)\w+=[^$`]*$", word)), None)
        if program is None:
            return "--stop-source names no program"
        if not _PLAIN_WORD.fullmatch(program) or next(words, "").startswith(
            ("(", "<", ">") if program.isdigit() else "("
        ):
            return ""  # an expansion, a redirection, a subshell or a function, which only the shell can resolve
    except ValueError:
        return ""  # quoting that shlex does not know
    if "/" in program:
        exists = shutil.which(os.path.expanduser(program)) is not None  # noqa: PTH111 (a Path drops "./")
    else:
        lookup = [_SHELL, "-c", 'command -v -- "$1"', "sh", program]
        exists = not subprocess.run(lookup, capture_output=True, check=False).returncode
    return "" if exists else f'--stop-source: "{program}" does not exist, or is not executable'


async def run_stop_command(command: str, endpoints: Sequence[str]) -> None:
    log.info(f"Stopping etcd at {', '.join(endpoints)}")
    process = await asyncio.create_subprocess_shell(command, stdout=sys.stderr)
    try:
        code = await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
        raise
    if code:
        raise ReplicationError(f"the --stop-source command failed with exit status {code}")
