"""The directories of a member's databases (`db` and its snapshots), and snapshot files for clients.

A rename is durable once its directory is synced. Until then a power loss may keep or undo it, and an unfinished removal
may leave half a database.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import NamedTuple

from kvorum.node.snapshot_files import Files
from tests.sim.database import DatabaseFiles


class _Change(NamedTuple):
    old: str | None
    new: str | None
    files: DatabaseFiles


class Directories(Files):
    """By path. `before` is called before each change, and may raise."""

    def __init__(self, before: Callable[[], None]) -> None:
        self._entries: dict[str, DatabaseFiles] = {}
        self._synced: dict[str, DatabaseFiles] = {}
        self._unsynced: list[_Change] = []
        self._files: dict[str, bytes] = {}
        self._before = before

    # Files

    def list_names(self, directory: str) -> list[str]:
        return [Path(path).name for path in (*self._entries, *self._files) if str(Path(path).parent) == directory]

    def rename(self, old: str, new: str) -> None:
        self._before()
        assert new not in self._entries, f"{new} exists already"
        self._record_change(_Change(old, new, self._entries[old]))

    def sync(self, directory: str) -> None:
        self._before()
        remaining: list[_Change] = []
        for change in self._unsynced:
            if directory in (_parent(change.old), _parent(change.new)):
                _apply(self._synced, change)
            else:
                remaining.append(change)
        self._unsynced = remaining

    def remove_tree(self, path: str) -> None:
        if path in self._entries:
            self._before()
            self._record_change(_Change(path, None, self._entries[path]))

    def write(self, path: str, data: bytes) -> None:
        self._before()
        self._files[path] = data

    def link(self, path: str, other: str) -> None:
        self._before()
        assert other not in self._files, f"{other} exists already"
        self._files[other] = self._files[path]

    def read_and_remove(self, path: str) -> bytes | None:
        return self._files.pop(path, None)

    def remove_file(self, path: str) -> None:
        if self._files.pop(path, None) is None:
            raise FileNotFoundError(path)

    # databases

    def put(self, path: str, files: DatabaseFiles) -> None:
        """Creates a database with durable contents; its name is not durable yet."""
        self._before()
        assert path not in self._entries, f"{path} exists already"
        self._record_change(_Change(None, path, files))

    def open(self, path: str) -> DatabaseFiles:
        """Creates the database if it does not exist."""
        if path not in self._entries:
            self.put(path, DatabaseFiles())
        files = self._entries[path]
        assert not files.is_partly_removed, f"{path} is half removed"
        return files

    def crash(self, random: Random, *, power_lost: bool) -> None:
        if power_lost:
            names = dict(self._synced)
            survival_probability = random.choice((0.1, 0.5, 0.9))
            for change in self._unsynced:
                if random.random() < survival_probability:
                    _apply(names, change)
                elif change.new is None and change.old in names and random.random() < 0.5:
                    names[change.old] = DatabaseFiles(is_partly_removed=True)
            self._entries = names
            self._synced = dict(names)
            self._unsynced = []
        for path, files in self._entries.items():
            after = files.crash(random)
            self._entries[path] = after
            self._synced = {name: after if other is files else other for name, other in self._synced.items()}
            self._unsynced = [
                change._replace(files=after) if change.files is files else change for change in self._unsynced
            ]

    def _record_change(self, change: _Change) -> None:
        _apply(self._entries, change)
        self._unsynced.append(change)


def _apply(names: dict[str, DatabaseFiles], change: _Change) -> None:
    if change.old is not None:
        names.pop(change.old, None)
    if change.new is not None:
        names[change.new] = change.files


def _parent(path: str | None) -> str | None:
    return None if path is None else str(Path(path).parent)
