"""Keeps the member that replaces etcd on etcd's disks.

etcd's directory is often the mount point itself, and private to etcd's user, so the member's has to be inside it. That
mode stays: some releases of etcd require it, and configuration management restores it. Instead, the member's unit sees
an empty directory there, into which systemd mounts the member's own.
"""

from collections.abc import Collection, Iterator
from pathlib import PurePath
from typing import Final

from kvorum.base.cli.tables import format_size
from kvorum.install import env_file, etcd_record
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Etcd, Machine, Values
from kvorum.install.layout import MEMBER, is_within
from kvorum.install.mounts import SYSTEM_MOUNTS
from kvorum.install.units import Unit, quoted_path
from kvorum.node.datadir import NEW_WAL_BYTES
from kvorum.node.join.staging import SPACE_FACTOR

# It runs after the wait for the mount, and goes through systemd's root, because the unit's own may hide the parent.
_CREATE: Final = (
    """ExecStartPre=+/bin/sh -ec 'new="/proc/1/root$$0"; test -e "$$new" || """
    """{ mkdir -m 700 "$$new"; chown -h "$$1" "$$new"; }'"""
)


def place(machine: Machine, etcd: Etcd, given: Values) -> Etcd:
    """Chooses the member's directories, unless they are given.

    A volume at the member's default directory was mounted for it, and so takes precedence over etcd's disk.
    """
    data_disk = machine.mount_point(f"{etcd.data_dir}/member/snap")
    wal_disk = machine.mount_point(etcd.wal_dir)
    default_disk = machine.mount_point(MEMBER.state_dir)
    has_volume = default_disk == machine.real_path(MEMBER.state_dir)
    if has_volume or data_disk in (*SYSTEM_MOUNTS, default_disk):
        member_dir = MEMBER.state_dir
    else:
        member_dir = _beside(etcd.data_dir, data_disk, "kvorum")
    member_dir = given.get("data-dir", member_dir)
    if wal_disk in (data_disk, machine.mount_point(member_dir)):
        wal_dir = ""
    elif wal_disk in SYSTEM_MOUNTS:
        wal_dir = f"{MEMBER.state_dir}/wal" if default_disk in SYSTEM_MOUNTS else ""
    else:
        wal_dir = _beside(etcd.wal_dir, wal_disk, "kvorum-wal")
    return etcd._replace(member_dir=member_dir, member_wal_dir=given.get("wal-dir", wal_dir))


def _beside(directory: str, mount_point: str, name: str) -> str:
    parent = str(PurePath(directory).parent)
    return str(PurePath(parent if is_within(parent, mount_point) else mount_point, name))


def obstacles(machine: Machine, etcd: Etcd, database_bytes: int) -> Iterator[str]:
    needed_bytes = {"data-dir": (1 + SPACE_FACTOR) * database_bytes + NEW_WAL_BYTES, "wal-dir": NEW_WAL_BYTES}
    for flag, path in etcd.member_directories.items():
        if is_within(etcd.data_dir, path) or is_within(etcd.wal_dir, path) or _is_among_files(machine, etcd, path):
            yield f"--{flag}={path} would share a directory with etcd's files, which stay untouched: name another"
        elif (free_bytes := machine.free_bytes(path)) < needed_bytes[flag]:
            needed = format_size(needed_bytes[flag])
            yield f"{path} needs {needed} of disk space, and has {format_size(free_bytes)}: add space, or set --{flag}"


def _is_among_files(machine: Machine, etcd: Etcd, path: str) -> bool:
    """Whether it is below etcd's `member`, although its disk has a place outside that."""
    files = f"{etcd.data_dir}/member"
    return is_within(path, files) and not is_within(machine.mount_point(path), files)


def notes(etcd: Etcd) -> Iterator[str]:
    for flag, path in etcd.member_directories.items():
        if outer := _etcd_directory_of(etcd, path):
            yield f"Warning: the member's --{flag} is {path}. When you delete etcd's files, do not delete {outer}."


def _etcd_directory_of(etcd: Etcd, path: str) -> str:
    return next((directory for directory in (etcd.data_dir, etcd.wal_dir) if is_within(path, directory)), "")


def hidden_parents(changes: Changes, unit: Unit, directories: Collection[str]) -> dict[str, list[str]]:
    """Returns those of the member's directories that it got at the replacement of etcd, apart from the default one.

    Each has the parents that the unit must not see, because its user cannot enter them or they are etcd's.
    """
    etcd = etcd_record.read(changes)
    if etcd is None:
        return {}
    own = [path for path in etcd.member_directories.values() if not is_within(path, MEMBER.state_dir)]
    return {path: _hidden_parents(changes.machine, unit, etcd, path) for path in own if path in directories}


def _hidden_parents(machine: Machine, unit: Unit, etcd: Etcd, path: str) -> list[str]:
    for parent in map(str, reversed(PurePath(path).parents)):
        is_closed = machine.info(parent) and not machine.can_access(unit.user, parent, "x", unit.groups)
        if is_closed or parent == _etcd_directory_of(etcd, path):
            mount_point = machine.mount_point(path)
            has_mount_below = mount_point not in (parent, path) and is_within(mount_point, parent)
            return [parent, mount_point] if has_mount_below else [parent]  # The unit's wait needs its mount point.
    return []


def drop_in_text(unit: Unit, parents: dict[str, list[str]], mounted: Collection[str]) -> str:
    """Returns the section that lets the unit use the result of `hidden_parents`.

    It also creates the directories that are on a disk in `mounted`, so that a new disk needs only to be mounted.
    """
    hidden = sorted({parent for each in parents.values() for parent in each})
    lines = [f"TemporaryFileSystem={quoted_path(f'{parent}:ro')}" for parent in hidden]
    lines += [f"BindPaths=-{quoted_path(path)}" for path in parents if parents[path]]
    for path in parents:
        if path in mounted:
            arguments = env_file.join_words([path, f"{unit.user}:"])
            lines.append(f"{_CREATE} {arguments.replace('%', '%%').replace('$', '$$')}")
    return "".join(f"{line}\n" for line in ("[Service]", *lines)) if lines else ""
