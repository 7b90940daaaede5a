"""The stages of `uninstall`: find what a role leaves behind, stop it, and remove its units."""

import re
import shlex
from collections.abc import Sequence
from pathlib import PurePath
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import layout, member_file, own_files, server_file
from kvorum.install.changes import Changes, Locking, is_unedited
from kvorum.install.interfaces import Machine
from kvorum.install.layout import BACKUP, MEMBER, RELEASES, RENEWAL, ROLES, SNAPSHOT, Role
from kvorum.install.steps import RELOAD, Lock, Remove, Systemctl, Unlock
from kvorum.node.config import Config

_FORGET_BACKUP: Final = "The cluster still expects a backup. If this was its last one, run `kvorumctl backup forget`."


class Remains(NamedTuple):
    paths: Sequence[str]
    """The role's data, settings and keys. Some may not exist."""
    advice: Sequence[str] = ()
    member: Config | None = None


def find_remains(changes: Changes, role: Role) -> Remains:
    """Invalid settings cause only a warning, unless they keep a running member from taking the lock."""
    paths = [role.settings_file, role.files_dir, role.state_dir, role.log_dir]
    if role == BACKUP and _snapshots_use(changes, role.files_dir):
        paths.remove(role.files_dir)
    try:
        if role == MEMBER:
            return _remains_of_member(changes, paths)
        if role == BACKUP:
            store = server_file.read(role, changes.text(role.settings_file)).get("to", "")
            return Remains([*paths, store, layout.BACKUP_KEYS], [_FORGET_BACKUP])
    except CommandFailed as error:
        if role == MEMBER and changes.machine.unit(role.unit).is_running and changes.locking is not Locking.SKIPPED:
            raise CommandFailed(
                error.text, hint="Correct that, or add --skip-lock to stop the member unchecked."
            ) from None
        changes.notes.append(f"Warning: {error.text}")
    return Remains(paths)


def _snapshots_use(changes: Changes, directory: str) -> bool:
    return directory in changes.text(SNAPSHOT.settings_file) and bool(changes.machine.link_target(SNAPSHOT.link))


def _remains_of_member(changes: Changes, own_paths: Sequence[str]) -> Remains:
    config = member_file.parse(changes.read(MEMBER.settings_file) or b"").config
    paths = [*own_paths, config.data_dir, config.wal_dir, layout.SECRET, layout.PEER_SECRET, layout.ROOT_CREDENTIALS]
    if not any(_is_in_use(changes.machine, other) for other in (BACKUP, *MEMBER.companions)):
        paths += [BACKUP.files_dir, own_files.DIRECTORY]
    advice = []
    if identity := re.search(r'"member-id": "(\w+)"', changes.text(f"{config.data_dir}/member/identity")):
        advice.append(f"If the cluster should forget it, run `kvorumctl member remove {identity[1]}`.")
    return Remains(paths, advice, config)


def stop(changes: Changes, role: Role, member: Config | None) -> None:
    """Disables and stops the unit. A member that is part of a cluster stops under the lock."""
    state = changes.machine.unit(role.unit)
    if not state.is_in_use:
        return
    disable = Systemctl(f"disable --now {role.unit}")
    if member and changes.locking is not Locking.SKIPPED:
        has_data = member_file.has_data(changes.machine, member)
        if state.is_ready or (state.is_running and has_data):
            lock = Lock(member, is_optional=changes.locking is Locking.IF_GRANTED)
            changes.steps += [lock, disable, Unlock(awaits_health=False)]
            return
    changes.steps.append(disable)


def remove_units(changes: Changes, role: Role) -> list[str]:
    """Removes the units of the role and of its unused companions. Returns those that stay because they are edited."""
    edited = []
    unused_companions = [other for other in role.companions if not _is_in_use(changes.machine, other)]
    for each in (role, *unused_companions):
        for path in each.unit_files:
            if is_unedited(changes.text(path)):
                changes.remove(path)
            else:
                edited.append(path)
        changes.remove(each.drop_in)
        if changes.machine.link_target(each.link):  # The link goes last, because it shows that the reload is still due.
            changes.steps += [RELOAD, Remove(each.link)]
    return edited


def deletion_advice(machine: Machine, role: Role, paths: Sequence[str]) -> list[str]:
    """Returns the notes with the commands that delete these paths, and kvorum if no other role uses it."""
    advice = []
    existing = [path for path in dict.fromkeys(paths) if path.startswith("/") and machine.info(path)]
    topmost = [path for path in existing if not layout.is_within(str(PurePath(path).parent), *existing)]
    if topmost:
        advice.append(f"Its data, settings and keys stay. To delete them for good, run `rm -r {shlex.join(topmost)}`.")
    others = [other for other in ROLES if other not in (role, RENEWAL)]  # The timer goes with the member.
    if machine.info(RELEASES) and not any(_is_in_use(machine, other) for other in others):
        links = [path for path in layout.COMMANDS if machine.link_target(path).startswith(layout.CURRENT)]
        advice.append(f"To delete kvorum itself, run `rm -r {shlex.join([RELEASES, *links])}`.")
    return advice


def _is_in_use(machine: Machine, role: Role) -> bool:
    return machine.unit(role.enabled_unit).is_in_use
