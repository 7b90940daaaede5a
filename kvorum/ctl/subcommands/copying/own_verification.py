"""Runs `backup verify --newest` for `backup follow`, in a process of low priority.

A replay takes minutes of CPU and much memory. In the writer's process it would delay commits, or get that killed.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import sys
import tempfile
from contextlib import suppress
from subprocess import DEVNULL, PIPE
from typing import Final

from kvorum.base.cli.client_variables import PREFIXES
from kvorum.base.cli.commands import format_os_error
from kvorum.base.cli.flags import ParsedFlags
from kvorum.base.cli.tables import format_size
from kvorum.base.runtime.pinned_code import bootstrap_code, pinned_fds
from kvorum.base.runtime.utf8 import UTF8_MODE
from kvorum.tools.backup.interfaces import BackupError, Damage
from kvorum.tools.backup.reader import Backup
from kvorum.tools.backup.stores.objects import Objects
from kvorum.tools.backup.verification import Outcome, Result

_PROGRAM: Final = (
    "from kvorum.base.runtime.platforms import lower_priority; lower_priority(); "
    "from kvorum.ctl.command import main; main()"
)
_DROPPED_VARIABLES: Final = (*PREFIXES, "PYTHONEXECUTABLE", "__PYVENV_LAUNCHER__")
"""The command needs no credentials of the cluster, and the others would redirect the archive's Python."""


async def verify_newest(flags: ParsedFlags, objects: Objects, needed_bytes: int) -> Result:
    """`flags` are those of `backup follow`. No failure raises, because the backup must continue."""
    try:
        directory = tempfile.gettempdir()
        if (free_bytes := shutil.disk_usage(directory).free) < needed_bytes:
            text = f"it needs {format_size(needed_bytes)} in {directory}, which has {format_size(free_bytes)} free"
            return Result(Outcome.NO_SPACE, f"{text}. Free space there, or set TMPDIR")
        await Backup.open(objects)  # The command reports this kind of damage like any other error.
        return read_result(*await _run(flags))
    except Damage as error:
        return Result(Outcome.DAMAGED, str(error))
    except BackupError as error:
        return Result(Outcome.ERROR, str(error))
    except OSError as error:
        return Result(Outcome.ERROR, format_os_error(error))


async def _run(flags: ParsedFlags) -> tuple[int, str, str]:
    """Returns the command's exit code, output and errors. A cancellation kills it."""
    options = [*UTF8_MODE, "-I" if sys.flags.isolated else "-P", *(["-B"] if sys.dont_write_bytecode else [])]
    arguments = ["backup", "verify", "--newest", "--write-out=json", f"--from={flags['to']}"]
    if flags["encryption-key-file"]:
        arguments.append(f"--encryption-key-file={flags['encryption-key-file']}")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_DROPPED_VARIABLES)}
    command = [sys.executable, *options, "-c", bootstrap_code() + _PROGRAM, *arguments]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=environment, pass_fds=pinned_fds()
    )
    try:
        output, errors = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        exit_code = await process.wait()
    return exit_code, output.decode(errors="replace"), errors.decode(errors="replace")


def read_result(exit_code: int, output: str, errors: str) -> Result:
    """Only a replay of every keyspace passes. The writer may have pruned a base while it was being read."""
    try:
        periods = json.loads(output)["periods"]
    except ValueError:
        lines = errors.strip().splitlines() or [f"its process has exited with {exit_code}"]
        return Result(Outcome.ERROR, lines[-1].removeprefix("Error: "))
    if problems := [problem for period in periods for problem in period["problems"]]:
        return Result(Outcome.DAMAGED, problems[0])
    if exit_code or not periods or not all(period["bases"] for period in periods):
        return Result(Outcome.ERROR, "it has not replayed every keyspace")
    return Result(Outcome.PASSED)
