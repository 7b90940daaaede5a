"""Plans `install`, `upgrade` and `uninstall`. A plan is complete, and so validated, before its first step runs."""

import shlex
from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import agent, leaked_files, releases, removal, renewal, server_file
from kvorum.install.changes import Changes
from kvorum.install.configure import Configured, Request
from kvorum.install.configure_member import END_RECOVERY
from kvorum.install.interfaces import Machine, Release, Values
from kvorum.install.layout import AGENT, BACKUP, CURRENT, GATEWAY, MEMBER, RENEWAL, ROLES, ROOT_CREDENTIALS, Role
from kvorum.install.record import read_record
from kvorum.install.role_plan import plan_role
from kvorum.node.join.waiting import CERTIFICATE_HINT

_STATUS: Final = "`kvorumctl cluster status`"


def install(changes: Changes, release: Release, role: Role, given: Values, environ: Values) -> None:
    """Installs a role, or changes the given flags of an installed one."""
    install_role(changes, Request(role, release, given, environ, enables=True))


def install_role(changes: Changes, request: Request) -> None:
    machine = changes.machine
    role = request.role
    release = request.release
    on_other_releases = [other for other in ROLES if machine.link_target(other.link) not in ("", release.path)]
    for other in on_other_releases:
        _check_is_not_newer(machine, other, release)
    leaked_files.protect(changes)
    configured = plan_role(changes, request)
    for companion in role.companions:
        is_masked = changes.read(companion.unit_file) == b""
        if not is_masked:
            plan_role(changes, Request(companion, release))
    if role == MEMBER:
        renewal.plan_timer(changes, release)
    if any(other != role and other.is_server for other in on_other_releases):
        changes.notes.append("Other roles on this machine run another release, until you run `kvorum upgrade`.")
    _check_file_systems(changes)
    changes.notes.append(f"Next: {_next_step(changes, role, request.given, configured)}.")


def install_agent(changes: Changes, release: Release, file: str) -> None:
    """Installs the agent from a file. Without one, it applies the installed file again."""
    for other in ROLES:
        if changes.machine.link_target(other.link) not in ("", release.path):
            _check_is_not_newer(changes.machine, other, release)
    agent.plan_agent(changes, Request(AGENT, release, {"file": file} if file else {}, enables=True))
    _check_file_systems(changes)
    changes.notes.append(f"Next: see `systemctl status '{AGENT.unit}-*'`.")


def _check_is_not_newer(machine: Machine, role: Role, release: Release) -> None:
    version = read_record(machine, role).version
    if releases.is_newer(version, release.version):
        raise CommandFailed(
            f"this machine has release {version}, which is newer than this one",
            hint=f"Use {role.link}/bin/kvorum, or go back with this release's `kvorum upgrade`.",
        )


def _check_file_systems(changes: Changes) -> None:
    """Raises CommandFailed if the plan would stop halfway, at a path that cannot change."""
    for step in changes.steps:
        path = getattr(step, "path", "")
        if path and changes.machine.is_read_only(path):
            raise CommandFailed(f"{path} is on a read-only file system")


def _next_step(changes: Changes, role: Role, given: Values, configured: Configured) -> str:
    env = f"{ROOT_CREDENTIALS}/env"
    login = f"`. {env}` and " if changes.read(env) else ""
    if given.get("force-new-cluster") == "true":
        return f"before any other member starts, run `{END_RECOVERY}`"
    rejections = [error for error in configured.peers.errors if CERTIFICATE_HINT in error]
    if configured.awaits_init and rejections:
        return f"correct the peer certificates, and repeat this command: {rejections[0]}"
    if configured.awaits_init:
        return f"install the other members. For a new cluster, then run {login}`kvorumctl cluster init`"
    if role == BACKUP:
        return _next_step_for_backup(server_file.read(role, changes.text(role.settings_file)))
    if role == GATEWAY:
        values = server_file.read(role, changes.text(role.settings_file))
        return f"connect this machine's clients to {values.get('listen-addr', '127.0.0.1:23790')}"
    return f"on a member's machine, run {login}{_STATUS}"


def _next_step_for_backup(values: Values) -> str:
    command = ["kvorumctl", "backup", "verify", f"--from={values['to']}"]
    if "encryption-key-file" not in values:
        return f"run `{shlex.join(command)}`"
    command.append(f"--encryption-key-file={values['encryption-key-file']}")
    return f"keep a copy of the key elsewhere, and run `{shlex.join(command)}`"


def upgrade(changes: Changes, release: Release) -> None:
    """Switches all roles that are in use to this release, which may also be an earlier one."""
    machine = changes.machine
    # A manual installation copies all units to every machine, so a unit file does not show that a role is installed.
    with_unit = [role for role in ROLES if role != RENEWAL and changes.read(role.unit_file)]
    if not any(machine.unit(role.enabled_unit).is_in_use or machine.link_target(role.link) for role in with_unit):
        raise CommandFailed("this machine has no kvorum unit in use", hint="See `kvorum install --help`.")
    leaked_files.protect(changes)
    releases.copy(changes, release)
    upgraded = []
    for role in with_unit:
        if not role.is_server or machine.unit(role.unit).is_in_use:
            _plan_upgrade(changes, role, release)
            upgraded.append(role)
        elif changes.text(role.settings_file) not in ("", release.templates["member.yaml"]):
            changes.notes.append(f"{role.unit} is disabled, and keeps its release until `kvorum install {role.name}`.")
    if MEMBER in upgraded and renewal.plan_timer(changes, release):
        upgraded.append(RENEWAL)
    releases.make_current(changes, release)
    _keep_two_releases(changes, release, upgraded)
    _check_file_systems(changes)
    changes.notes.append(f"Next: upgrade the other machines, the proxies one after another, and run {_STATUS}.")


def _plan_upgrade(changes: Changes, role: Role, release: Release) -> None:
    """An error names the role, because the operator has given no flags that it could refer to."""
    try:
        (agent.plan_agent if role == AGENT else plan_role)(changes, Request(role, release))
    except CommandFailed as error:
        hint = error.hint or f"Its settings are in {role.settings_file}. Correct that, and run this command again."
        raise CommandFailed(f"cannot upgrade {role.unit}: {error.text}", hint=f"Nothing was changed. {hint}") from None


def _keep_two_releases(changes: Changes, release: Release, upgraded: list[Role]) -> None:
    """Deletes all releases but this one, the previous one, and those of the roles that were not upgraded."""
    previous = releases.previous_after(changes.machine, release)
    if previous == release.path:  # After going back, the newer release stays too.
        return
    in_use = [changes.machine.link_target(role.link) for role in ROLES if role not in upgraded]
    releases.delete_all_but(changes, [release.path, previous, *in_use])
    if previous and changes.machine.link_target(CURRENT) != release.path:
        changes.notes.append(f"To go back, run `{previous}/bin/kvorum upgrade` on every machine.")


def uninstall(changes: Changes, role: Role) -> None:
    """Stops a role and removes its units. Its data, settings and keys stay, and the notes list them."""
    remains = removal.find_remains(changes, role)
    removal.stop(changes, role, remains.member)
    if role == AGENT:
        agent.remove_entries(changes)
        remains = remains._replace(paths=[*remains.paths, agent.VARIABLES_FILE, agent.CACHES])
    edited_units = removal.remove_units(changes, role)
    if role == MEMBER:
        edited_units += renewal.remove_timer(changes)
    _check_file_systems(changes)
    changes.notes += remains.advice
    changes.notes += removal.deletion_advice(changes.machine, role, [*remains.paths, *edited_units])
    changes.notes.append(f"Next: to run it again, use `kvorum install {role.name}`.")
