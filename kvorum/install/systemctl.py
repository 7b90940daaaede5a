"""Runs the system's commands, and reads the state of units."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from kvorum.base.cli.commands import CommandFailed

_ENVIRONMENT: Final = {"PATH": f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C"}
_STATE: Final = "UnitFileState,ActiveState,SubState,MainPID,InvocationID,StatusText,Job,ExecMainStartTimestampMonotonic"


def run(*command: str) -> str:
    process = subprocess.run(command, capture_output=True, text=True, errors="replace", env=_ENVIRONMENT)
    if process.returncode:
        raise CommandFailed(f"`{' '.join(command)}` failed: {process.stderr.strip()}")
    return process.stdout


def unit_properties(unit: str, names: str = _STATE) -> dict[str, str]:
    lines = run("systemctl", "show", "--all", f"--property={names}", unit).splitlines()
    return dict.fromkeys(names.split(","), "") | {name: text for name, _, text in (x.partition("=") for x in lines)}


def unit_pids(unit: str) -> list[int]:
    """Returns the processes of a unit, which are those in the cgroup of its main process."""
    main = int(unit_properties(unit)["MainPID"] or 0)
    if not main:
        return []
    cgroups = {}
    for file in Path("/proc").glob("[0-9]*/cgroup"):
        with suppress(OSError):  # The process has just exited.
            cgroups[int(file.parent.name)] = file.read_text()
    return [pid for pid, cgroup in cgroups.items() if cgroup == cgroups.get(main)] or [main]
