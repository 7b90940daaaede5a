"""Finds and stops the etcd of a systemd unit.

Its settings come from the running process. That covers every way in which a unit can supply them, such as environment
files, specifiers and wrapper scripts, and shows the directories that etcd really uses.
"""

import os
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install.interfaces import FENCE_NAME, EtcdUnit
from kvorum.install.layout import UNITS
from kvorum.install.systemctl import run, unit_pids, unit_properties

STATIC_POD: Final = "/etc/kubernetes/manifests/etcd.yaml"
GRACE_S: Final = 2.0
"""Enough for etcd to hand over its leadership. It then only waits for open watches, for up to half a minute."""

_POLL_S: Final = 0.1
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


def read_unit(unit: str, pid: int) -> EtcdUnit:
    """`pid` is etcd's. The drop-ins for all services are left out, because the member gets them too."""
    found = unit_properties(unit, "FragmentPath,DropInPaths,Before,WantedBy,RequiredBy,Slice,OOMScoreAdjust")
    paths = map(Path, [*found["FragmentPath"].split(), *found["DropInPaths"].split()])
    own_paths = [path for path in paths if path.parent.name != "service.d" and path.name != FENCE_NAME]
    # systemd orders every service before these, so the member needs no directive for them.
    implicit = {"shutdown.target", *(name for name in found["WantedBy"].split() if name.endswith(".target"))}
    later_units = sorted(set(found["Before"].split()) - implicit)
    observed = _priorities(pid, int(found["OOMScoreAdjust"] or 0))
    if found["Slice"] not in ("", "system.slice"):
        observed["Slice"] = found["Slice"]
    return EtcdUnit([path.read_text(errors="surrogateescape") for path in own_paths], later_units, observed)


def _priorities(pid: int, unit_oom_score: int) -> dict[str, str]:
    """Returns the directives for those that differ from systemd's own."""
    directives = {}
    if (nice := os.getpriority(os.PRIO_PROCESS, pid)) != os.getpriority(os.PRIO_PROCESS, 1):
        directives["Nice"] = str(nice)
    if (cpus := os.sched_getaffinity(pid)) != os.sched_getaffinity(1):
        directives["CPUAffinity"] = " ".join(map(str, sorted(cpus)))
    if (oom_score := int(Path(f"/proc/{pid}/oom_score_adj").read_text())) != unit_oom_score:
        directives["OOMScoreAdjust"] = str(oom_score)
    if shutil.which("ionice"):
        io_class, _, priority = run("ionice", "--pid", str(pid)).strip().partition(": prio ")
        if io_class in ("realtime", "best-effort", "idle"):
            directives["IOSchedulingClass"] = io_class
            directives["IOSchedulingPriority"] = priority or "7"
    return directives


def unit_obstacles(unit: str) -> list[str]:
    """Other dependencies tolerate a unit that is skipped for its condition."""
    found = unit_properties(unit, "BoundBy,RequisiteOf,UpheldBy,NeedDaemonReload")
    obstacles = [
        f"{other} runs only while {unit} does: change its BindsTo= or Requisite= to Wants="
        for other in f"{found['BoundBy']} {found['RequisiteOf']}".split()
    ]
    obstacles += [
        f"{other} would keep starting {unit}: change its Upholds= to Wants=" for other in found["UpheldBy"].split()
    ]
    if found["NeedDaemonReload"] == "yes" and not Path(UNITS, f"{unit}.d", FENCE_NAME).exists():
        obstacles.append(f"the files of {unit} have changed since systemd read them: run `systemctl daemon-reload`")
    return obstacles


def unit_warnings(unit: str) -> list[str]:
    parts = unit_properties(unit, "ConsistsOf")["ConsistsOf"].split()
    return [f"{other} has PartOf={unit}, and will not restart with the member" for other in parts]


def stop(unit: str, fence: str, *, may_kill: bool) -> None:
    """Stops only this unit, because those that require it are the clients, which should keep running."""
    if fence not in unit_properties(unit, "DropInPaths")["DropInPaths"].split():
        raise CommandFailed(f"systemd has not loaded {fence}, so {unit} could start again")
    command = ("systemctl", "stop", "--job-mode=ignore-dependencies", unit)
    if may_kill:
        run(*command, "--no-block")
        if not _stops_within(unit, GRACE_S):
            with suppress(CommandFailed):  # It has just exited. Otherwise the next command waits for that.
                run("systemctl", "kill", "--signal=KILL", unit)
    run(*command)
    if unit_properties(unit)["ActiveState"] == "failed":
        run("systemctl", "reset-failed", unit)


def _stops_within(unit: str, timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while unit_properties(unit)["ActiveState"] not in ("inactive", "failed"):
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
