"""Plans `kvorum renew`, which renews the certificates of root and the backup, and the timer that runs it."""

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import credentials, member_file, removal
from kvorum.install.changes import Changes
from kvorum.install.configure import Request
from kvorum.install.interfaces import Release
from kvorum.install.layout import BACKUP, MEMBER, RENEWAL
from kvorum.install.role_plan import plan_role
from kvorum.install.steps import Systemctl
from kvorum.install.units import installed_unit


def renew(changes: Changes) -> None:
    """Changes nothing but the certificates that are due, so it is safe on any day and restarts nothing."""
    if not _has_secret(changes):
        raise CommandFailed(f"this machine has no member with a cluster secret in {MEMBER.settings_file}")
    config = member_file.parse(changes.read(MEMBER.settings_file) or b"").config
    assert config.join is not None
    if not changes.read(config.join.secret_file):
        raise CommandFailed(f"the cluster secret {config.join.secret_file} is missing or empty")
    holder = BACKUP if changes.machine.unit(BACKUP.unit).is_in_use else MEMBER
    credentials.provide(changes, config, installed_unit(changes, holder).user)
    changes.notes.append("Next: nothing. The backup reloads its certificate, and each command reads root's.")


def plan_timer(changes: Changes, release: Release) -> bool:
    """Installs and enables the timer beside a member with a cluster secret, and returns whether it does.

    An operator opts out by masking it.
    """
    if not _has_secret(changes):
        remove_timer(changes)
        return False
    if any(changes.read(path) == b"" for path in RENEWAL.unit_files):
        changes.notes.append(f"{RENEWAL.unit} is masked, so run `kvorum renew` at least every five months.")
        return False
    plan_role(changes, Request(RENEWAL, release))
    if not changes.machine.unit(RENEWAL.timer).is_enabled:
        changes.add(Systemctl(f"enable --now {RENEWAL.timer}"))
    return True


def remove_timer(changes: Changes) -> list[str]:
    """Returns the units that stay because they are edited."""
    if changes.machine.unit(RENEWAL.timer).is_in_use:
        changes.add(Systemctl(f"disable --now {RENEWAL.timer}"))
    return removal.remove_units(changes, RENEWAL)


def _has_secret(changes: Changes) -> bool:
    return bool(member_file.read(changes.read(MEMBER.settings_file) or b"").get("cluster-secret"))
