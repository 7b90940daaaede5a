"""Finds and stops the etcd of a systemd unit.

Its settings come from the running process. That covers every way in which a unit can supply them, such as environment
files, specifiers and wrapper scripts, and shows the directories that etcd really uses.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.systemctl import run, unit_pids, unit_properties

STATIC_POD: Final = "/etc/kubernetes/manifests/etcd.yaml"

_OTHER_METHODS: Final = "See the other methods in the manual's page on migration."


class EtcdProcess(NamedTuple):
    pid: int
    arguments: list[str]
    environ: dict[str, str]
    directory: str
    data_dir: str
    wal_dir: str


def find_process(unit: str) -> EtcdProcess:
    """Raises CommandFailed unless the unit runs etcd directly on this machine."""
    if not unit_pids(unit):
        if Path(STATIC_POD).exists():
            raise CommandFailed(f"etcd is a static pod ({STATIC_POD}), which systemd cannot fence", hint=_OTHER_METHODS)
        raise CommandFailed(f"{unit} is not running", hint="Start etcd, or name its unit with --etcd-unit.")
    for pid in unit_pids(unit):
        with suppress(FileNotFoundError, ProcessLookupError):  # It has exited, or its paths are a container's.
            if process := read_process(pid):
                return process
    raise CommandFailed(
        f"no process of {unit} has etcd's data open on this machine: it may run in a container", hint=_OTHER_METHODS
    )


def read_process(pid: int) -> EtcdProcess | None:
    """Returns None unless it has a database and a WAL of etcd open, and sees this machine's files."""
    proc = Path(f"/proc/{pid}")
    files = {}
    for descriptor in (proc / "fd").iterdir():
        with suppress(FileNotFoundError):  # It has just closed this one.
            files[descriptor.readlink()] = descriptor
    database = next((path for path in files if path.match("member/snap/db")), None)
    segment = next((path for path in files if path.suffix == ".wal"), None)
    if not (database and segment and database.samefile(files[database]) and (proc / "root").samefile("/")):
        return None
    arguments = os.fsdecode((proc / "cmdline").read_bytes()).removesuffix("\0").split("\0")[1:]
    variables = (entry.partition("=") for entry in os.fsdecode((proc / "environ").read_bytes()).split("\0"))
    environ = {name: value for name, _, value in variables}
    directory = str((proc / "cwd").readlink())
    return EtcdProcess(pid, arguments, environ, directory, str(database.parents[2]), str(segment.parent))


def dependency_obstacles(unit: str) -> list[str]:
    """Other dependencies tolerate a unit that is skipped for its condition."""
    found = unit_properties(unit, "BoundBy,RequisiteOf")
    return [
        f"{other} runs only while {unit} does: change its BindsTo= or Requisite= to Wants="
        for other in " ".join(found.values()).split()
    ]


def stop(unit: str, fence: str) -> None:
    """Stops only this unit, because those that require it are the clients, which should keep running."""
    if fence not in unit_properties(unit, "DropInPaths")["DropInPaths"].split():
        raise CommandFailed(f"systemd has not loaded {fence}, so {unit} could start again")
    run("systemctl", "stop", "--job-mode=ignore-dependencies", unit)
