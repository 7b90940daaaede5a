"""Finds the operator's files in installed releases, and makes them private.

Releases 0.30 and 0.31 installed themselves by copying their whole directory, with public modes. That included any
secret that the operator had created in it. Their archives have no list of files, so their layout is recorded here.
"""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from typing import Final

from kvorum.install.changes import Changes
from kvorum.install.interfaces import Machine
from kvorum.install.layout import FILE_LIST, RELEASE_NAME, RELEASES, SERVERS
from kvorum.install.steps import MakePrivate
from kvorum.install.units import Unit

_COMMANDS: Final = ("kvorum", "kvorumctl", "kvorumutl", "kvorum-snapshot")
_OWN_ENTRIES: Final = {
    "": ("COMPONENTS.txt", "LICENSE", "bin", "kvorum-*.whl", "licenses", "monitoring", "python"),
    "/bin": _COMMANDS,
    "/monitoring": ("alerts.yml", "dashboard.json", "prometheus.yml"),
    "/python": ("bin", "lib", "libexec"),
    "/python/bin": ("python", "python3", "python3.??"),
    "/python/libexec": _COMMANDS,
}
_SECRET_SUFFIXES: Final = (".pem", ".key", ".keys", ".env", ".db")
"""For the directories of libraries and licences, where those archives have no such file."""
_OTHERS_MAY_READ: Final = 0o044

_ADVICE: Final = (
    "Replace every secret, key and password in them, and then delete them. For a cluster secret, run the three stages "
    "of `kvorumctl secret rotate`; for a client's or proxy's key, issue another and revoke its certificate."
)


def protect(changes: Changes) -> None:
    """Plans to make the copies private, and reports them.

    The report is repeated until they are deleted, because an interrupted run prints no notes.
    """
    machine = changes.machine
    copies: list[str] = []
    for name in filter(RELEASE_NAME.fullmatch, machine.entries(RELEASES)):
        release = f"{RELEASES}/{name}"
        if machine.info(f"{release}/{FILE_LIST}") is None:
            copies += _foreign_entries(machine, release, "")
    for path in copies:
        info = machine.info(path)
        if info and info.mode & _OTHERS_MAY_READ:
            changes.add(MakePrivate(path, _reader_of(changes, path)))
    if copies:
        listing = "".join(f"  {path}\n" for path in copies)
        changes.notes.append(
            "Warning: an earlier installer copied these from the directory of its archive, and every user of this "
            f"machine could read them:\n{listing}{_ADVICE}"
        )


def _foreign_entries(machine: Machine, release: str, directory: str) -> Iterator[str]:
    """Yields the files and directories below `directory` that the release's archive did not have."""
    for name in machine.entries(release + directory):
        path = f"{release}{directory}/{name}"
        if machine.link_target(path):  # A link exposes nothing, and its target may be in use.
            continue
        if _is_own(directory, name):
            yield from _foreign_entries(machine, release, f"{directory}/{name}")
        else:
            yield path


def _is_own(directory: str, name: str) -> bool:
    if directory in _OWN_ENTRIES:
        return any(fnmatchcase(name, pattern) for pattern in _OWN_ENTRIES[directory])
    return not name.endswith(_SECRET_SUFFIXES)


def _reader_of(changes: Changes, path: str) -> str:
    """Returns root, or the user of a server whose settings name this copy and which must still be able to start."""
    for role in SERVERS:
        if path in changes.text(role.settings_file):
            return Unit(changes.text(role.unit_file), {}).user
    return "root"
