"""The shell commands of a cutover: the operator's --stop-source, and the abort command that it prints."""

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

from kvorum.ctl.settings import env_variable
from kvorum.ctl.subcommands.copying.operator import OperatorContext, log
from kvorum.tools.source.interfaces import ReplicationError

_SHELL: Final = "/bin/sh"
_PLAIN_WORD: Final = re.compile(r"[^$`*?\[(){}<>|&;=]+")
_CONNECTION_FLAG: Final = re.compile(
    r"endpoints|source|to|((source|to)-)?(cacert|cert|key|user|keyspace)|insecure-.*|discovery-srv.*"
)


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
    log(f"Stopping etcd at {', '.join(endpoints)}")
    process = await asyncio.create_subprocess_shell(command, stdout=sys.stderr)
    try:
        code = await process.wait()
    except asyncio.CancelledError:
        with suppress(ProcessLookupError):
            process.terminate()
        raise
    if code:
        raise ReplicationError(f"the --stop-source command failed with exit status {code}")


def command_line(context: OperatorContext, *words: str) -> str:
    """A kvorumctl command with this run's connection flags. It prompts for the passwords, which are left out."""
    flags, options = context.flags, []
    for name, flag in flags.definitions.items():
        conflicts = os.environ.get(env_variable(flag, "ETCDCTL_"))  # a flag cannot override this variable
        if name in flags.changed and _CONNECTION_FLAG.fullmatch(name) and not conflicts:
            value = flags[name]
            if isinstance(value, bool):
                value = str(value).lower()
            elif not isinstance(value, str):
                value = ",".join(value)
            elif name.endswith("user"):
                value = value.partition(":")[0]
            options.append(f"--{name}={value}")
    return shlex.join(["kvorumctl", *words, *options])
