"""Plans `kvorum renew`, and the units that run it.

It renews the certificates of root and the backup from a cluster secret, or else copies the operator's renewed files.
"""

from typing import Final

from kvorum.base.cli.commands import CommandFailed
from kvorum.install import credentials, member_file, own_files, removal
from kvorum.install.changes import Changes
from kvorum.install.configure import Request
from kvorum.install.interfaces import Release
from kvorum.install.layout import BACKUP, MEMBER, RENEWAL, UNITS
from kvorum.install.role_plan import plan_role
from kvorum.install.steps import RELOAD, Systemctl
from kvorum.install.units import installed_unit

WATCHER: Final = f"{RENEWAL.unit}.path"


def renew(changes: Changes) -> None:
    """Changes nothing but the certificates that are due, so it is safe on any day and restarts nothing."""
    if _follows_files(changes):
        own_files.refresh(changes, installed_unit(changes, MEMBER).user)
        changes.notes.append("Next: nothing. The member reloads its files.")
        return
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
    """Installs and enables the timer beside a member with a secret or copied files, and returns whether it does.

    An operator opts out by masking it.
    """
    if not (_has_secret(changes) or _follows_files(changes)):
        remove_timer(changes)
        return False
    if any(changes.read(path) == b"" for path in RENEWAL.unit_files):
        changes.notes.append(f"{RENEWAL.unit} is masked, so run `kvorum renew` at least every five months.")
        return False
    plan_role(changes, Request(RENEWAL, release))
    if not changes.machine.unit(RENEWAL.timer).is_enabled:
        changes.add(Systemctl(f"enable --now {RENEWAL.timer}"))
    if _follows_files(changes):
        _plan_watcher(changes)
    return True


def _plan_watcher(changes: Changes) -> None:
    """Runs the renewal as soon as an original changes. The timer repeats one that has come too early."""
    paths = sorted(set(own_files.read_sources(changes).values()))
    lines = "".join(f"PathChanged={path.replace('%', '%%')}\n" for path in paths)
    text = f"[Unit]\nDescription=Watch the kvorum member's certificates\n\n[Path]\n{lines}"
    count = len(changes.steps)
    changes.generate(f"{UNITS}/{WATCHER}", f"{text}\n[Install]\nWantedBy=paths.target\n")
    if len(changes.steps) > count or not changes.machine.unit(WATCHER).is_enabled:
        changes.steps += [RELOAD, Systemctl(f"enable {WATCHER}"), Systemctl(f"restart {WATCHER}")]


def remove_timer(changes: Changes) -> list[str]:
    """Returns the units that stay because they are edited."""
    if changes.machine.unit(RENEWAL.timer).is_in_use:
        changes.add(Systemctl(f"disable --now {RENEWAL.timer}"))
    if changes.machine.unit(WATCHER).is_in_use:
        changes.add(Systemctl(f"disable --now {WATCHER}"))
    changes.remove(f"{UNITS}/{WATCHER}")
    return removal.remove_units(changes, RENEWAL)


def _follows_files(changes: Changes) -> bool:
    return not _has_secret(changes) and bool(own_files.read_sources(changes))


def _has_secret(changes: Changes) -> bool:
    return bool(member_file.read(changes.read(MEMBER.settings_file) or b"").get("cluster-secret"))
