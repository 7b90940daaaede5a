"""Gives a server's user the files that its flags name, and the directories that it writes."""

import re
import shlex
import stat
from collections.abc import Collection, Iterator
from pathlib import PurePath
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.base.net.cluster_secret import BadSecret, ClusterSecret
from kvorum.base.protocol.identities import CA_FILE, TENANT_CA_FILE
from kvorum.install import etcd_disks, mounts
from kvorum.install.changes import Changes
from kvorum.install.interfaces import Values
from kvorum.install.layout import BACKUP, BACKUP_KEYS, ETC, HIDDEN, MEMBER, PEER_SECRET, ROLES, SECRET, Role, is_within
from kvorum.install.steps import MakeDirectory, Own
from kvorum.install.units import Outputs, Unit, quoted_path
from kvorum.node.datadir import LOST_AND_FOUND
from kvorum.tools.backup.stores.keys import parse_keys
from kvorum.tools.backup.stores.urls import directory_of

_SECRETS: Final = {
    "cluster-secret": SECRET,
    "peer-secret": PEER_SECRET,
    "encryption-key-file": BACKUP_KEYS,
    "credentials": "",
}
"""These are copied even if the server could read them in place, where other users might do that too."""
_OUTDATED: Final = "predates its rotation"
_GROUP_ADVICE: Final = "To share it with another program, add its group to SupplementaryGroups= in a drop-in."
_LOG_FLAGS: Final = ("log-outputs", "audit-log-path")
_SYSTEM_DIRECTORIES: Final = re.compile(
    r"/(etc|etc/kvorum|media|mnt|opt|run|srv|usr|usr/local|var|var/(backups|cache|lib|local|log|opt|run|spool))?"
)
"""Other programs use these, even if they are empty now."""
_OWN_ENTRY: Final = re.compile(
    r"member|fixtures|discarded-.*|.*\.wal|\.incomplete|manifests|indexes|bases|changes|signposts|reserve"
)
"""Matches the contents of a data directory, a WAL's directory and a backup."""


class _Input(NamedTuple):
    """A file or directory that a flag names."""

    flag: str
    path: str
    copy: str
    """The path of its copy, if it needs one."""
    is_new: bool
    """Whether this run sets the flag."""


def place_inputs(
    changes: Changes, role: Role, unit: Unit, values: Values, old: Values, given: Values
) -> dict[str, str]:
    """Returns the paths at which the server finds its files. A file stays in place if possible, so that the tool that
    renews it still reaches the server."""
    placed = {}
    user_so_far = unit._replace(text=changes.text(role.unit_file) or unit.text).user
    for name in filter(values.get, role.inputs):
        is_unchanged = user_so_far == unit.user and values[name] == old.get(name)
        if unit.has_own_mounts and is_unchanged:
            continue
        path = str(PurePath(role.state_dir, values[name]))
        if changes.machine.info(path) is None:
            raise CommandFailed(f"--{name}: {path} does not exist")
        file = _Input(name, path, _SECRETS.get(name) or f"{role.files_dir}/{name}", name in given or name not in old)
        other_path = _place_secret(changes, unit, file, old) or _give_access(changes, role, unit, file)
        if other_path:
            placed[name] = other_path
    if placed and changes.machine.info(ETC) and not changes.machine.can_access(unit.user, ETC, "x"):
        raise CommandFailed(f"the user {unit.user} cannot enter {ETC}: run `chmod o+x {ETC}`")
    return placed


def _place_secret(changes: Changes, unit: Unit, file: _Input, old: Values) -> str:
    """Returns the installed copy of a newly given secret, or "" if the file is no such secret or stays in place."""
    if not (file.is_new and file.flag in _SECRETS):
        return ""
    installed = [path for path in (old.get(file.flag, file.copy), file.copy) if path != file.path]
    newer = [path for path in installed if not _may_replace(changes, file.flag, path, file.path)]
    if newer:
        return newer[0]
    if is_within(file.path, ETC):
        return ""
    return _copy(changes, file.flag, file.path, file.copy, unit.user)


def _give_access(changes: Changes, role: Role, unit: Unit, file: _Input) -> str:
    """Lets the unit read a file. Returns the path of a copy if that takes one, and otherwise ""."""
    machine = changes.machine
    user = unit.user
    path = file.path
    contents = [f"{path}/{entry}" for entry in machine.entries(path)]
    is_readable = all(machine.can_access(user, each, "r", unit.groups) for each in (path, *contents))
    if path == file.copy or _may_own(changes, role, user, path):
        if not is_readable or _is_public_secret(changes, file):
            changes.add(Own(path, user))
        return ""
    if is_readable:
        return ""
    if file.is_new:
        copy = _copy(changes, file.flag, path, file.copy, user)
        changes.notes.append(f"The unit cannot read {path}, so it uses the copy {copy}. Make later changes there.")
        return copy
    if unit.has_own_mounts:
        return ""
    # A copy would silently cut off the tool that renews the file.
    again = shlex.join(["kvorum", "install", role.name, f"--{file.flag}={path}"])
    hint = f"Copy the file with `{again}`. {_GROUP_ADVICE}"
    raise CommandFailed(f"{role.unit} runs as {user}, who cannot read {path}", hint=hint)


def _is_public_secret(changes: Changes, file: _Input) -> bool:
    info = changes.machine.info(file.path)
    return bool(_SECRETS.get(file.flag) and info and info.mode & stat.S_IROTH)


def give_access_in_place(changes: Changes, role: Role, unit: Unit, path: str, named_by: str) -> None:
    """Lets the unit read a file whose path the installer cannot change, or raises CommandFailed."""
    machine = changes.machine
    path = str(PurePath(role.state_dir, path))
    if unit.has_own_mounts or machine.can_access(unit.user, path, "r", unit.groups):
        return
    if machine.info(path) is None:
        raise CommandFailed(f"{named_by}: {path} does not exist")
    if not _may_own(changes, role, unit.user, path):
        hint = f"Copy it to {ETC}, where this command gives it to that user, and name the copy. {_GROUP_ADVICE}"
        raise CommandFailed(f"{named_by}: {role.unit} runs as {unit.user}, who cannot read {path}", hint=hint)
    changes.add(Own(path, unit.user))


def _may_own(changes: Changes, role: Role, user: str, path: str) -> bool:
    parent = str(PurePath(path).parent)
    is_shared = any(path in changes.text(other.settings_file) for other in ROLES if other.user != role.user)
    is_ours = is_within(parent, ETC) and not changes.machine.link_target(path)
    return is_ours and not is_shared and changes.machine.can_access(user, parent, "x")


def _copy(changes: Changes, name: str, source: str, copy: str, user: str) -> str:
    if name == "credentials":
        # With fixed names, another credential replaces this one, and the directory never has two keys.
        (stem,) = (entry[:-4] for entry in changes.machine.entries(source) if re.fullmatch(r"[^.].*\.key", entry))
        names = {
            CA_FILE: CA_FILE,
            TENANT_CA_FILE: TENANT_CA_FILE,
            "proxy.key": f"{stem}.key",
            "proxy.pem": f"{stem}.pem",
        }
        for target, entry in names.items():
            if (content := changes.read(f"{source}/{entry}")) is None:
                changes.remove(f"{copy}/{target}")
            else:
                changes.write(f"{copy}/{target}", content, user)
        return copy
    new, old = changes.read(source) or b"", changes.read(copy)
    source_s, copy_s = (info.modified_s if (info := changes.machine.info(path)) else 0 for path in (source, copy))
    if old != new and copy_s > source_s and name not in _SECRETS:
        hint = f"Omit --{name} to keep the installed file, or move that away first."
        raise CommandFailed(f"{source} is older than {copy}, which may have been renewed", hint=hint)
    changes.write(copy, new, user)
    if old == new and not changes.machine.can_access(user, copy):
        changes.add(Own(copy, user))
    return copy


def _chown_command(changes: Changes, user: str, path: str) -> str:
    add_user = "" if changes.machine.has_user(user) else f"useradd --system {user}; "
    return add_user + shlex.join(["chown", "-R", f"{user}:", path])


def _may_replace(changes: Changes, name: str, installed: str, source: str) -> bool:
    """Raises CommandFailed if the file at `source` is wrong, and not merely outdated."""
    if name == "credentials":  # `proxy_credentials` has checked them.
        return True
    problem = _replacement_problem(name, changes.read(installed) or b"", changes.read(source) or b"")
    hint = f"To replace {installed} anyway, move it away first."
    if problem == _OUTDATED:  # Configuration management may repeat the first installation's command for years.
        changes.notes.append(f"The installed secret stays, because {source} {problem}. {hint}")
    elif problem:
        raise CommandFailed(f"{source} {problem}", hint=f"Omit --{name} to keep the installed file. {hint}")
    return not problem


def _replacement_problem(name: str, old: bytes, new: bytes) -> str:
    """The reason why the new file could lock the server out, or make a backup unreadable."""
    try:
        if name == "encryption-key-file":
            old_keys, new_keys = set(parse_keys(old).secrets), set(parse_keys(new).secrets)
            return "" if old_keys <= new_keys else "lacks a key of the installed file, which the backup may need"
        before, after = ClusterSecret.parse(old), ClusterSecret.parse(new)
    except BadSecret, ValueError:  # The new file has been validated, so the old one is missing or damaged.
        return ""
    if (min(after.versions), after.rotation_stage) < (min(before.versions), before.rotation_stage):
        return _OUTDATED
    old_cas, new_cas = ([ca.certificate for ca in secret.peer_cas] for secret in (before, after))
    is_compatible = new_cas[0] in old_cas and old_cas[0] in new_cas
    return "" if is_compatible else "is neither the installed cluster secret nor the next stage of its rotation"


def place_outputs(changes: Changes, role: Role, unit: Unit, values: Values, given: Collection[str]) -> Outputs:
    """Creates the directories that the server writes, or raises CommandFailed if it could not write them."""
    paths = [path for _, path in _output_directories(role, values)]
    mount_points = mounts.find(changes, role, paths)
    hidden_parents = etcd_disks.hidden_parents(changes, unit, paths) if role == MEMBER else {}
    directories = set()
    for name, path in _output_directories(role, values):
        if (info := changes.machine.info(path)) and not stat.S_ISDIR(info.mode):
            raise CommandFailed(f"--{name}: {path} is not a directory")
        if name == "data-dir":
            _own_restored_data(changes, unit.user, path)
        if is_within(path, role.state_dir, role.log_dir):
            continue  # systemd creates the unit's own directories, and corrects their owner.
        if unit.has_own_mounts and name not in given:  # It may see another directory there, so nothing is checked.
            if quoted_path(path) in changes.text(role.drop_in):
                directories.add(path)
            continue
        _check_visible(role, name, path)
        is_behind_hidden_parent = bool(hidden_parents.get(path))
        if not is_behind_hidden_parent:
            _check_reachable(changes, unit, name, path)
        if changes.machine.info(path) is None:
            may_create = name in given or (path in hidden_parents and path in mount_points)
            _create(changes, unit, name, path, may_create=may_create)
        elif not _is_writable(changes, unit, path, is_behind_hidden_parent=is_behind_hidden_parent):
            _make_writable(changes, role, unit, name, path)
        directories.add(path)
    _check_log_files(changes, role, unit, values)
    return Outputs(sorted(directories), mount_points, etcd_disks.drop_in_text(unit, hidden_parents, mount_points))


def _own_restored_data(changes: Changes, user: str, data_dir: str) -> None:
    """A restore leaves root's files, and systemd corrects them only if their directory is root's too."""
    machine = changes.machine
    data = f"{data_dir}/member"
    if machine.info(data) and machine.can_access(user, data_dir, "w") and not machine.can_access(user, data, "w"):
        changes.add(Own(data, user))


def _check_visible(role: Role, name: str, path: str) -> None:
    if is_within(path, *HIDDEN) or re.search(r'["\\]', path):
        rule = f"be outside {', '.join(HIDDEN)}, and have no double quote or backslash"
        raise CommandFailed(f"--{name}: the unit cannot use {path}", hint=f"Like {role.state_dir}, it must {rule}.")


def _check_reachable(changes: Changes, unit: Unit, name: str, path: str) -> None:
    ancestor = next((str(parent) for parent in PurePath(path).parents if changes.machine.info(str(parent))), "/")
    if not changes.machine.can_access(unit.user, ancestor, "x", unit.groups):
        raise CommandFailed(f"--{name}: the unit's user {unit.user} cannot enter {ancestor}")


def _create(changes: Changes, unit: Unit, name: str, path: str, *, may_create: bool) -> None:
    if not may_create:
        raise CommandFailed(f"{path} does not exist: mount it, or pass --{name} again to create it")
    changes.add(MakeDirectory(path, unit.user))


def _is_writable(changes: Changes, unit: Unit, path: str, *, is_behind_hidden_parent: bool) -> bool:
    if is_behind_hidden_parent:  # Outside the unit, its user cannot reach it.
        return changes.machine.is_owner(unit.user, path)
    return changes.machine.can_access(unit.user, path, "w", unit.groups)


def _make_writable(changes: Changes, role: Role, unit: Unit, name: str, path: str) -> None:
    # Only a new volume or a restored member is certain to hold nothing of another program.
    is_unused = set(changes.machine.entries(path)) <= {LOST_AND_FOUND, "member", "fixtures"}
    if not is_unused or _SYSTEM_DIRECTORIES.fullmatch(path):
        hint = _advice_for_directory(changes, role, unit.user, name, path)
        raise CommandFailed(f"--{name}: the unit's user {unit.user} cannot write to {path}", hint=hint)
    changes.add(Own(path, unit.user))


def _advice_for_directory(changes: Changes, role: Role, user: str, name: str, path: str) -> str:
    """Advises a new owner only for a directory that has nothing but kvorum's data."""
    if name in _LOG_FLAGS:
        return f"A log needs a directory of its own, such as {role.log_dir}."
    entries = set(changes.machine.entries(path)) - {LOST_AND_FOUND}
    if all(map(_OWN_ENTRY.fullmatch, entries)) and not _SYSTEM_DIRECTORIES.fullmatch(path):
        return f"If no other program uses that directory, run `{_chown_command(changes, user, path)}`."
    return f"Other programs may use that directory, so name a new one, such as {PurePath(path, role.unit)}."


def _check_log_files(changes: Changes, role: Role, unit: Unit, values: Values) -> None:
    """Gives the unit a log file that root has created in its log directory, and rejects other unwritable ones."""
    machine = changes.machine
    for name, path in _log_files(values):
        info = machine.info(path)
        if info and stat.S_ISDIR(info.mode):
            raise CommandFailed(f"--{name}: {path} is a directory, not a file")
        if info is None or unit.has_own_mounts or machine.can_access(unit.user, path, "w", unit.groups):
            continue
        if not is_within(path, role.log_dir) or machine.link_target(path):
            raise CommandFailed(f"--{name}: the unit's user {unit.user} cannot write to the existing file {path}")
        changes.add(Own(path, unit.user))


def _log_files(values: Values) -> Iterator[tuple[str, str]]:
    outputs = [("log-outputs", path) for path in values.get("log-outputs", "").split(",")]
    for name, path in (*outputs, ("audit-log-path", values.get("audit-log-path", ""))):
        if path.startswith("/") and not is_within(path, "/dev", "/proc"):
            yield name, path


def _output_directories(role: Role, values: Values) -> Iterator[tuple[str, str]]:
    for name in filter(values.get, ("data-dir", "wal-dir")):
        yield name, str(PurePath(role.state_dir, values[name]))
    for name, path in _log_files(values):
        yield name, str(PurePath(path).parent)
    if role == BACKUP and (directory := directory_of(values["to"])):
        yield "to", str(directory)
