"""Keeps a unit from starting while a file system that it writes to is not mounted.

systemd waits only for the mounts of /etc/fstab and its own units. Without another one, a server would take the empty
mount point for a new disk. So the installer's drop-in records each mount, in a command that waits for it.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import env_file
from kvorum.install.changes import Changes
from kvorum.install.layout import Role

SYSTEM_MOUNTS: Final = ("/", "/var", "/var/lib", "/var/log")
"""systemd mounts these before it starts any unit."""

# It reads systemd's own mount table, because in the unit's every writable directory is a mount point. It gives up after
# a minute, and the unit restarts, because a pending start would hold up the boot. `test` triggers an automounter.
_WAIT: Final = (
    "ExecStartPre=+/bin/sh -c '"
    'text="waiting: $$0 is not mounted, and the unit writes to $$1"; '
    "for second in $$(seq 60); do "
    'if test -d "$$0/." && findmnt --task 1 --mountpoint "$$0" >/dev/null; '
    "then systemd-notify --status=; exit 0; fi; "
    'test "$$second" -gt 1 || echo "$$text"; systemd-notify "--status=$$text"; sleep 1; '
    "done; exit 75'"
)
_RECORDED: Final = re.compile(r"^ExecStartPre=.*; exit 75' (.*)", re.MULTILINE)


def find(changes: Changes, role: Role, directories: Iterable[str]) -> dict[str, str]:
    """Returns the mount point of each directory that has one. Raises CommandFailed if a server's is not mounted."""
    machine = changes.machine
    recorded = _recorded(changes, role)
    found = {}
    for directory in sorted(set(directories)):
        known = recorded.get(directory)
        if known and machine.mount_point(known) != known:
            _report_missing(changes, role, known, directory)
            found[directory] = known
        elif (current := machine.mount_point(directory)) not in SYSTEM_MOUNTS:
            found[directory] = current
    return found


def _report_missing(changes: Changes, role: Role, mount_point: str, directory: str) -> None:
    text = f"{mount_point} is not mounted, and {role.unit} writes to {directory}"
    hint = f"Mount it. To use the disk below it instead, delete its ExecStartPre= line in {role.drop_in}."
    if role.is_server:
        raise CommandFailed(text, hint=hint)
    changes.notes.append(f"Warning: {text}. {hint}")


def _recorded(changes: Changes, role: Role) -> dict[str, str]:
    recorded = {}
    for arguments in _RECORDED.findall(changes.text(role.drop_in)):
        mount_point, directory = env_file.split_words(arguments.replace("%%", "%").replace("$$", "$"))
        recorded[directory] = mount_point
    return recorded


def drop_in_text(mount_points: Mapping[str, str]) -> str:
    """Returns the section that waits for the result of `find`."""
    if not mount_points:
        return ""
    lines = ["[Service]", "NotifyAccess=exec"]
    for directory, mount_point in mount_points.items():
        arguments = env_file.join_words([mount_point, directory])
        lines.append(f"{_WAIT} {arguments.replace('%', '%%').replace('$', '$$')}")
    return "\n".join([*lines, ""])
