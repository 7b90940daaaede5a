"""Finds the operator's files in installed releases, and makes them private.

Releases 0.30 and 0.31 installed themselves by copying their whole directory, with public modes. That included any
secret that the operator had created in it. Their archives have no list of files, so their layout is recorded here.
"""

import csv
import fnmatch
import hashlib
import stat
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Iterator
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
    "/python/lib": ("lib*.so*", "python3.??"),
    "/python/libexec": _COMMANDS,
}
_LICENCES: Final = ("AUTHORS*", "COPYING*", "COPYRIGHT*", "LICEN[CS]E*", "MIT", "NOTICE*", "RUNTIME.LIBRARY.EXCEPTION")
_MODULES: Final = ("*.py", "*.pyc", "*.pth", "*.so", "*.so.*")
"""A server may need these, even if the operator has added them."""
_STANDARD_LIBRARY_DATA: Final = (
    "LICENSE.txt",
    "README.ctypes",
    "[Aa]ctivate*",
    "_pydoc.css",
    "_sysconfig*.json",
    "architecture.rst",
    "build-details.json",
    "fetch_macholib*",
    "mypy.ini",
    "pip-*.whl",
)
_PACKAGES: Final = "/site-packages/"
_TEMPLATES: Final = ("kvorum/monitoring/", "kvorum/systemd/")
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
            copies += _OldRelease(machine, release).foreign_entries()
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


class _OldRelease:
    """Tells an archive's entries from the operator's. Each `entry` is a path within the release, with a leading `/`."""

    def __init__(self, machine: Machine, path: str) -> None:
        self._machine, self._path = machine, path
        self._recorded = dict(self._read_records())

    def foreign_entries(self, directory: str = "") -> Iterator[str]:
        """Yields the paths below `directory` that the archive did not have, and its templates that are filled in."""
        for name in self._machine.entries(self._path + directory):
            entry = f"{directory}/{name}"
            path = self._path + entry
            if self._machine.link_target(path):  # A link exposes nothing, and its target may be in use.
                continue
            if self._is_own(entry) and not self._is_edited_template(entry):
                yield from self.foreign_entries(entry)
            else:
                yield path

    def _read_records(self) -> Iterator[tuple[str, str]]:
        """Yields each file that pip has installed, by its name within `site-packages`, with its digest."""
        for library in self._machine.entries(f"{self._path}/python/lib"):
            packages = f"{self._path}/python/lib/{library}{_PACKAGES}"
            for name in fnmatch.filter(self._machine.entries(packages.rstrip("/")), "*.dist-info"):
                record = self._machine.read(f"{packages}{name}/RECORD") or b""
                yield from ((row[0], row[1]) for row in csv.reader(record.decode().splitlines()) if len(row) > 1)

    def _is_own(self, entry: str) -> bool:
        directory, _, name = entry.rpartition("/")
        if directory in _OWN_ENTRIES:
            return _matches(name, _OWN_ENTRIES[directory])
        info = self._machine.info(self._path + entry)
        if info is None or stat.S_ISDIR(info.mode):
            return True
        if entry.startswith("/licenses/"):
            return _matches(name, _LICENCES)
        if _matches(name, _MODULES):
            return True
        if _PACKAGES in entry:
            return entry.partition(_PACKAGES)[2] in self._recorded
        return _matches(name, _STANDARD_LIBRARY_DATA)

    def _is_edited_template(self, entry: str) -> bool:
        """The archive's `monitoring` is a copy of that in kvorum's package, so one record covers both."""
        name = f"kvorum{entry}" if entry.startswith("/monitoring/") else entry.partition(_PACKAGES)[2]
        if not name.startswith(_TEMPLATES) or name not in self._recorded:
            return False
        digest = hashlib.sha256(self._machine.read(self._path + entry) or b"").digest()
        return self._recorded[name] != f"sha256={urlsafe_b64encode(digest).decode().rstrip('=')}"


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns)


def _reader_of(changes: Changes, path: str) -> str:
    """Returns root, or the user of a server whose settings name this copy and which must still be able to start."""
    for role in SERVERS:
        if path in changes.text(role.settings_file):
            return Unit(changes.text(role.unit_file), {}).user
    return "root"
