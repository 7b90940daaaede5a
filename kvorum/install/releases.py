"""Plans the copies of releases on a machine, and the links to the current and the previous one."""

import re
from collections.abc import Iterable
from pathlib import PurePath

from kvorum.install.changes import Changes
from kvorum.install.interfaces import Machine, Release
from kvorum.install.layout import COMMANDS, CURRENT, MANUAL_PREFIX, PREVIOUS, RELEASE_NAME, RELEASES, SERVERS
from kvorum.install.record import Record, read_record
from kvorum.install.steps import CopyRelease, DeleteRelease


def is_newer(version: str, other: str) -> bool:
    return _numbers(version) > _numbers(other)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def copy(changes: Changes, release: Release) -> None:
    if changes.machine.info(release.path) is None:
        changes.add(CopyRelease(release.source, release.path))


def previous_after(machine: Machine, release: Release) -> str:
    """Returns the target of the link `previous` once this release is the current one.

    Going back leaves the link as it is, so that the same command, if it is repeated, does not go forward again. A
    release that has failed to start never becomes the previous one.
    """
    current = machine.link_target(CURRENT)
    previous = machine.link_target(PREVIOUS)
    records = [read_record(machine, role) for role in SERVERS if machine.link_target(role.link) == current]
    current_has_failed = previous and any(record.good_release == previous for record in records)
    if release.path in (current, previous) or current_has_failed:
        return previous
    return current


def way_back(machine: Machine, release: Release, record: Record) -> str:
    """Returns the path of a role's last good release, unless it keeps that release or is going back already.

    Advice must name this path, and not the link `previous`. After an upgrade has halted, that link leads to an older
    release on the machines that it has not reached.
    """
    is_going_back = release.path == machine.link_target(PREVIOUS) or is_newer(record.version, release.version)
    if record.good_release == release.path or is_going_back:
        return ""
    return record.good_release


def make_current(changes: Changes, release: Release) -> None:
    """Links `current`, `previous` and the commands."""
    machine = changes.machine
    changes.link(PREVIOUS, previous_after(machine, release))
    changes.link(CURRENT, release.path)
    _link_commands(changes)
    is_first = not machine.link_target(CURRENT)
    if is_first and release.path != MANUAL_PREFIX and machine.info(f"{MANUAL_PREFIX}/bin/kvorum"):
        changes.notes.append(f"{MANUAL_PREFIX} stays as it is. Take it out of PATH to get the new kvorumctl.")


def _link_commands(changes: Changes) -> None:
    machine = changes.machine
    advice = f"This release's commands are in {CURRENT}/bin."
    for path in COMMANDS:
        target = f"{CURRENT}/bin/{PurePath(path).name}"
        if machine.link_target(path) == target:
            continue
        if machine.is_read_only(path):
            changes.notes.append(f"{PurePath(path).parent} is read-only, so it gets no links. {advice}")
        elif machine.info(path) and not machine.link_target(path):
            changes.notes.append(f"{path} is not a link, and stays. {advice}")
        else:
            changes.link(path, target)


def delete_all_but(changes: Changes, kept: Iterable[str]) -> None:
    kept = set(kept)
    for name in filter(RELEASE_NAME.fullmatch, changes.machine.entries(RELEASES)):
        path = f"{RELEASES}/{name}"
        if path.removesuffix(".part") not in kept:
            changes.steps.append(DeleteRelease(path))
