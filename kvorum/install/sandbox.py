"""Checks that a unit's user and sandbox allow what its server needs, apart from the files that flags name.

The servers' own checks run as root, so they only report these needs.
"""

from pathlib import PurePath

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.sizes import parse_size
from kvorum.install import defaults, files
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Findings, Values
from kvorum.install.layout import MEMBER, PROXY, Role, is_within
from kvorum.install.units import BIND_CAPABILITY, Unit


def provide(changes: Changes, role: Role, unit: Unit, values: Values, findings: Findings) -> None:
    """Gives the unit access to the server's other files, or raises CommandFailed if the server would not start."""
    for path, named_by in findings.files.items():
        files.give_access_in_place(changes, role, unit, path, named_by)
    for port in findings.ports:
        _check_port(changes, role, unit, port)
    for path in findings.sockets:
        _check_socket(role, unit, path)
    _check_environment_files(changes, role, unit)
    _warn_of_memory_limit(changes, unit, values)
    if role in (MEMBER, PROXY):
        _warn_of_too_little_memory(changes, role, unit, values)
    changes.notes += [f"Warning: {text}" for text in findings.warnings]


def _check_port(changes: Changes, role: Role, unit: Unit, port: int) -> None:
    first = changes.machine.first_unprivileged_port
    if 0 < port < first and not unit.may_bind_privileged_ports:
        raise CommandFailed(
            f"{role.unit} may not listen on port {port}, which is below {first}",
            hint=f"Choose a higher port, or put these lines in {role.unit_file}.d/ports.conf:\n"
            f"[Service]\nCapabilityBoundingSet={BIND_CAPABILITY}\nAmbientCapabilities={BIND_CAPABILITY}",
        )


def _check_socket(role: Role, unit: Unit, path: str) -> None:
    is_sandboxed = unit.values("ProtectSystem")[-1:] == ["strict"] and not unit.has_own_mounts
    absolute = str(PurePath(role.state_dir, path))
    if is_sandboxed and not is_within(absolute, *unit.writable_directories):
        raise CommandFailed(
            f"{role.unit} cannot create the socket {absolute}",
            hint=f"Add RuntimeDirectory={role.unit} in a drop-in, and put the socket in /run/{role.unit}.",
        )


def _check_environment_files(changes: Changes, role: Role, unit: Unit) -> None:
    for path in unit.values("EnvironmentFile"):
        is_optional_or_pattern = path.startswith("-") or any(character in path for character in "*?[%")
        if not is_optional_or_pattern and path != role.settings_file and changes.read(path) is None:
            raise CommandFailed(f"{role.unit} has EnvironmentFile={path}, which does not exist")


def _warn_of_memory_limit(changes: Changes, unit: Unit, values: Values) -> None:
    text = values.get("memory-limit", "0")
    machine_bytes = changes.machine.memory_bytes
    unit_bytes = unit.memory_limit_bytes(machine_bytes)
    if 0 < unit_bytes < parse_size(text):
        changes.notes.append(f"Warning: --memory-limit={text} is above the unit's {unit_bytes >> 20}MiB, which holds.")
    elif machine_bytes < parse_size(text):
        changes.notes.append(f"Warning: --memory-limit={text} is above this machine's {machine_bytes >> 20}MiB.")


def _warn_of_too_little_memory(changes: Changes, role: Role, unit: Unit, values: Values) -> None:
    unit_bytes = unit.memory_limit_bytes(changes.machine.memory_bytes)
    min_bytes = defaults.min_memory_bytes(role, values)
    if 0 < unit_bytes < min_bytes:
        changes.notes.append(
            f"Warning: {role.unit} may be killed, because its memory limit of {unit_bytes >> 20}MiB "
            f"is below the server's minimum of {min_bytes >> 20}MiB."
        )
