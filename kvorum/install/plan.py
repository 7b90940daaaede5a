"""Plans `install`, `upgrade` and `uninstall`. A plan is complete, and so validated, before its first step runs."""

import json
import re
import shlex
from collections.abc import Mapping
from pathlib import PurePath
from typing import Final, NamedTuple

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import configure, layout, leaked_files, member_file, safety, server_file
from kvorum.install.changes import Changes, digest, is_unedited
from kvorum.install.interfaces import Machine, Release, Values
from kvorum.install.layout import (
    BACKUP,
    COMPANIONS,
    CURRENT,
    MEMBER,
    PREVIOUS,
    RELEASE_NAME,
    RELEASES,
    ROLES,
    SERVERS,
    SNAPSHOT,
    Role,
)
from kvorum.install.steps import (
    AddUser,
    AwaitReady,
    CopyRelease,
    DeleteRelease,
    Lock,
    Remove,
    Restart,
    Step,
    Systemctl,
    Unlock,
    WriteRecord,
)
from kvorum.install.units import unit_for

_STATUS: Final = "`kvorumctl cluster status`"
_RELOAD: Final = Systemctl("daemon-reload")


class Record(NamedTuple):
    """The installer's last start of a role. Earlier releases read it too, so fields may only be added."""

    version: str = ""
    features: Mapping[str, bool] = {}
    started_with: str = ""
    """A digest of the release, unit and settings. It is empty from the first change until the restart."""
    is_starting: bool = False
    """Set from the restart until the server is ready, and so also after it has failed to start."""
    good_release: str = ""
    """The path of the release with which it last started successfully."""


def _read_record(machine: Machine, role: Role) -> Record:
    try:
        fields = json.loads(machine.read(role.record_file) or "{}")
        return Record(**{name: fields[name] for name in Record._fields if name in fields})
    except (ValueError, TypeError):
        raise CommandFailed(f"{role.record_file} is damaged: delete it") from None


def _write_record(role: Role, record: Record) -> Step:
    return WriteRecord(role.record_file, json.dumps(record._asdict()).encode(), "root")


def _is_newer(version: str, other: str) -> bool:
    return [*map(int, re.findall(r"\d+", version))] > [*map(int, re.findall(r"\d+", other))]


def install(changes: Changes, release: Release, role: Role, given: Values, environ: Values) -> None:
    machine = changes.machine
    others = [other for other in ROLES if machine.link_target(other.link) not in ("", release.path)]
    for other in others:
        if _is_newer(version := _read_record(machine, other).version, release.version):
            raise CommandFailed(
                f"this machine has release {version}, which is newer than this one",
                hint=f"Use {other.link}/bin/kvorum, or go back with this release's `kvorum upgrade`.",
            )
    leaked_files.protect(changes)
    configured = _plan_role(changes, release, role, given, environ, enable=True)
    if role == MEMBER:
        for companion in COMPANIONS:
            if changes.read(companion.unit_file) != b"":
                _plan_role(changes, release, companion, {}, {}, enable=False)
    if any(other != role and other in SERVERS for other in others):
        changes.notes.append("Other roles on this machine run another release, until you run `kvorum upgrade`.")
    env = f"{layout.ROOT_CREDENTIALS}/env"
    login = f"`. {env}` and " if changes.read(env) else ""
    if given.get("force-new-cluster") == "true":
        changes.notes.append(f"Next: before any other member starts, run `{configure.END_RECOVERY}`.")
    elif configured.awaits_init:
        changes.notes.append(
            f"Next: install the other members. For a new cluster, then run {login}`kvorumctl cluster init`."
        )
    elif role == BACKUP:
        values = server_file.read(role, changes.text(role.settings_file))
        keys = [f"--{name}={values[name]}" for name in ("encryption-key-file",) if name in values]
        command = shlex.join(["kvorumctl", "backup", "verify", f"--from={values['to']}", *keys])
        changes.notes.append(f"Next: {'keep a copy of the key elsewhere, and ' * len(keys)}run `{command}`.")
    elif role == layout.GATEWAY:
        address = server_file.read(role, changes.text(role.settings_file)).get("listen-addr", "127.0.0.1:23790")
        changes.notes.append(f"Next: connect this machine's clients to {address}.")
    else:
        changes.notes.append(f"Next: on a member's machine, run {login}{_STATUS}.")


def upgrade(changes: Changes, release: Release) -> None:
    machine = changes.machine
    # A manual installation copies all units to every machine, so a unit file does not show that a role is installed.
    roles = [role for role in ROLES if changes.read(role.unit_file)]
    if not any(_is_in_use(machine, role) or machine.link_target(role.link) for role in roles):
        raise CommandFailed("this machine has no kvorum unit in use", hint="See `kvorum install --help`.")
    leaked_files.protect(changes)
    unused = [role for role in roles if role in SERVERS and not _is_in_use(machine, role)]
    if machine.info(release.path) is None:
        changes.add(CopyRelease(release.source, release.path))
    for role in roles:
        if role not in unused:
            _plan_role(changes, release, role, {}, {}, enable=False)
        elif changes.text(role.settings_file) not in ("", release.templates["member.yaml"]):
            changes.notes.append(f"{role.unit} is disabled, and keeps its release until `kvorum install {role.name}`.")
    _link_commands(changes, release)
    if (
        previous := _previous_after(machine, release)
    ) != release.path:  # After going back, the newer release stays too.
        kept = {
            release.path,
            previous,
            *(machine.link_target(role.link) for role in ROLES if role in unused or role not in roles),
        }
        paths = [f"{RELEASES}/{name}" for name in machine.entries(RELEASES) if RELEASE_NAME.fullmatch(name)]
        changes.steps += [DeleteRelease(path) for path in paths if path.removesuffix(".part") not in kept]
        if previous:
            changes.notes.append(f"To go back, run `{PREVIOUS}/bin/kvorum upgrade`.")
    changes.notes.append(f"Next: upgrade the other machines, the proxies one after another, and run {_STATUS}.")


def _is_in_use(machine: Machine, role: Role) -> bool:
    return machine.unit(layout.TIMER if role == SNAPSHOT else role.unit).is_in_use


def _plan_role(
    changes: Changes, release: Release, role: Role, given: Values, environ: Values, *, enable: bool
) -> configure.Configured:
    machine = changes.machine
    state, record, unit = machine.unit(role.unit), _read_record(machine, role), unit_for(changes, release, role)
    # A backup or replicator exits for good when another one takes over, and the timer starts the snapshots.
    has_exited = role in (BACKUP, layout.REPLICA) and not (
        state.is_running or (record.is_starting and state.is_enabled)
    )
    shall_run = enable or not (has_exited or role == SNAPSHOT)
    if state.is_enabled and not shall_run:
        changes.notes.append(f"{role.unit} is not running. If it should, run `systemctl start {role.unit}`.")
    if machine.info(release.path) is None:
        changes.add(CopyRelease(release.source, release.path))
    first = len(changes.steps)
    if not machine.has_user(unit.user):
        changes.add(AddUser(unit.user))
    _link_commands(changes, release)
    changes.link(role.link, release.path)
    if role == MEMBER:
        configured = configure.member(changes, release, unit, given, is_known=bool(record.version))
        changes.features_in_use = configured.peers.features_in_use
    elif role in SERVERS:
        configured = configure.server(changes, role, unit, given, environ, is_known=bool(record.version))
    else:
        configured = configure.Configured(())
        if role == SNAPSHOT:
            changes.generate(f"{layout.UNITS}/{layout.TIMER}", release.templates[layout.TIMER])
        changes.write(role.unit_file, unit.text)
    if role in (MEMBER, layout.PROXY, BACKUP):
        relevant = {name: value for name, value in record.features.items() if role == BACKUP or "backup" not in name}
        if _is_newer(record.version, release.version):
            relevant |= dict.fromkeys(configured.unknown_keys, False)
        safety.check_features(release, relevant, changes.features_in_use, unused=changes.features_unused)

    started_with = digest((release.version, release.path, unit, configured.startup_inputs))
    paths = (role.link, role.settings_file, role.unit_file, role.drop_in, *unit.drop_ins, *configured.files)
    paths += (f"{role.unit_file}.d",)  # Its time shows that a drop-in was deleted.
    is_changing = any(getattr(step, "path", "") in paths for step in changes.steps[first:])
    is_pending = not record.started_with or record.version != release.version
    # An operator's edit needs a restart only if it changes a setting, and the server has not started since.
    is_edited = any((info := machine.info(path)) and info.modified_s > state.started_s for path in paths)
    is_outdated = is_changing or is_pending or (is_edited and started_with != record.started_with)
    must_start = shall_run and (is_outdated or not state.is_running)
    guard = configured.member if must_start and state.is_running and not changes.force else None
    if is_outdated:
        pending = record._replace(features={**record.features, **release.features}, started_with="")
        changes.steps[first:first] = [*([Lock(guard)] if guard else []), _write_record(role, pending)]
        changes.steps.append(_RELOAD)
    if enable and not state.is_enabled:
        changes.steps.append(Systemctl(f"enable {role.unit}"))
    started = Record(release.version, release.features, started_with, good_release=release.path)
    if must_start:
        changes.steps.append(Restart(role.unit, "restart" if state.is_running else "start"))
        changes.steps.append(_write_record(role, started._replace(is_starting=True, good_release=record.good_release)))
    if shall_run:
        # A first installation may precede that of the machines which the server needs.
        has_served = not enable or (must_start and state.is_running) or bool(record.is_starting and record.good_release)
        must_serve = configured.peers.has_leader if role == MEMBER else role == BACKUP or has_served
        changes.steps.append(AwaitReady(role.unit, must_serve or bool(guard), configured.health_url))
    if guard:
        changes.steps.append(Unlock(awaits_health=True))
    if is_outdated or must_start or record != started:
        changes.steps.append(_write_record(role, started))
    return configured


def _previous_after(machine: Machine, release: Release) -> str:
    """Going back leaves it as it is, so that the same command, if it is repeated, does not go forward again. Nor does a
    release that has failed to start replace it."""
    current, previous = machine.link_target(CURRENT), machine.link_target(PREVIOUS)
    records = [_read_record(machine, role) for role in SERVERS if machine.link_target(role.link) == current]
    has_failed = previous and any(record.good_release == previous for record in records)
    return previous if release.path in (current, previous) or has_failed else current


def _link_commands(changes: Changes, release: Release) -> None:
    machine = changes.machine
    current = machine.link_target(CURRENT)
    changes.link(PREVIOUS, _previous_after(machine, release))
    changes.link(CURRENT, release.path)
    for path in layout.COMMANDS:
        if machine.info(path) and not machine.link_target(path):
            changes.notes.append(f"{path} is not a link, and stays. This release's commands are in {CURRENT}/bin.")
        else:
            changes.link(path, f"{CURRENT}/bin/{PurePath(path).name}")
    if not current and release.path != layout.MANUAL_PREFIX and machine.info(f"{layout.MANUAL_PREFIX}/bin/kvorum"):
        changes.notes.append(f"{layout.MANUAL_PREFIX} stays as it is. Take it out of PATH to get the new kvorumctl.")


def uninstall(changes: Changes, role: Role) -> None:
    machine = changes.machine
    state, config = machine.unit(role.unit), None
    kept, commands = [role.settings_file, role.files_dir, role.state_dir, role.log_dir], []
    try:
        if role == MEMBER:
            config = member_file.parse(changes.read(role.settings_file) or b"").config
            kept += [config.data_dir, config.wal_dir, layout.SECRET, layout.ROOT_CREDENTIALS]
            kept += [] if any(_is_in_use(machine, other) for other in (BACKUP, *COMPANIONS)) else [BACKUP.files_dir]
            if identity := re.search(r'"member-id": "(\w+)"', changes.text(f"{config.data_dir}/member/identity")):
                commands.append(f"If the cluster should forget it, run `kvorumctl member remove {identity[1]}`.")
        elif role == BACKUP:
            if role.files_dir in changes.text(SNAPSHOT.settings_file) and machine.link_target(SNAPSHOT.link):
                kept.remove(role.files_dir)
            kept += [server_file.read(role, changes.text(role.settings_file)).get("to", ""), layout.BACKUP_KEYS]
    except CommandFailed as error:
        if role == MEMBER and state.is_running and not changes.force:
            raise CommandFailed(error.text, hint="Correct that, or add --force to stop the member unchecked.") from None
        changes.notes.append(f"Warning: {error.text}")
    is_serving = state.is_ready or (state.is_running and config and configure.has_data(machine, config))
    guard = config if is_serving and not changes.force else None
    if state.is_in_use:
        stop = Systemctl(f"disable --now {role.unit}")
        changes.steps += [Lock(guard), stop, Unlock(awaits_health=False)] if guard else [stop]
    for each in (role, *(other for other in COMPANIONS if role == MEMBER and not _is_in_use(machine, other))):
        for path in (each.unit_file, *[f"{layout.UNITS}/{layout.TIMER}"] * (each == SNAPSHOT)):
            if is_unedited(changes.text(path)):
                changes.remove(path)
            else:
                kept.append(path)
        changes.remove(each.drop_in)
        if machine.link_target(each.link):  # The link goes last, because it shows that the reload is still due.
            changes.steps += [_RELOAD, Remove(each.link)]
    paths = [path for path in dict.fromkeys(kept) if path.startswith("/") and machine.info(path)]
    if paths := [path for path in paths if not layout.is_within(str(PurePath(path).parent), *paths)]:
        commands.append(f"Its data, settings and keys stay. To delete them for good, run `rm -r {shlex.join(paths)}`.")
    if machine.info(RELEASES) and not any(_is_in_use(machine, other) for other in ROLES if other != role):
        commands.append(f"To delete kvorum itself, run `rm -r {RELEASES} {' '.join(layout.COMMANDS)}`.")
    changes.notes += [*commands, f"Next: to run it again, use `kvorum install {role.name}`."]
