"""The layout of a member's `snap` directory, and the crash-safe steps that install a received snapshot.

| name | what it is | made by | removed by |
|---|---|---|---|
| `outgoing-<number>` | a checkpoint for followers | apply | raft, after use; apply, at its start |
| `backup-<…>` | a file for a client | apply | the front, when it opens it; apply, at its start |
| `<index>.receiving` | an incomplete or rejected snapshot | raft | raft, at its start at the latest |
| `<index>.received` | complete and durable, but perhaps not recorded in the WAL | raft | raft: see `settle` |
| `<index>.db` | recorded in the WAL: the member's new database | raft | apply moves it to `db` |
| `replaced` | the previous database | apply | apply |
| `figures` | snapshot metrics, carried over the restart that installs a snapshot | raft | raft, at its start |

The snapshot's WAL record is the commit point: raft renames `.received` to `.db` only once it is durable, and apply
considers only `.db`. So both can start concurrently, and no interleaving or crash installs an unrecorded snapshot or
loses a recorded one (docs/architecture.md, "Snapshots").
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Final

RECEIVING: Final = ".receiving"
RECEIVED: Final = ".received"
DECIDED: Final = ".db"
REPLACED: Final = "replaced"
OUTGOING: Final = "outgoing-"
BACKUP: Final = "backup-"
FIGURES: Final = "figures"

_INDEXED: Final = re.compile(r"([0-9a-f]{16})(\.[a-z]+)")


class Files:
    """The file system operations on snapshots. Every method may raise OSError."""

    def names(self, directory: str) -> list[str]:
        """Lists a directory; empty if it does not exist."""
        try:
            return [path.name for path in Path(directory).iterdir()]
        except FileNotFoundError:
            return []

    def rename(self, old: str, new: str) -> None:
        """Renames a directory atomically."""
        Path(old).rename(new)

    def sync(self, directory: str) -> None:
        """Returns when all names in the directory are on disk."""
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def write(self, path: str, data: bytes) -> None:
        """Writes a file without syncing it."""
        Path(path).write_bytes(data)

    def take(self, path: str) -> bytes | None:
        """Reads and removes a file; None if it does not exist."""
        try:
            data = Path(path).read_bytes()
            Path(path).unlink()
        except FileNotFoundError:
            return None
        return data

    def link(self, path: str, other: str) -> None:
        """Creates a hard link."""
        os.link(path, other)

    def remove_file(self, path: str) -> None:
        """Removes a file."""
        Path(path).unlink()

    def remove(self, path: str) -> None:
        """Removes a directory and what is in it, file by file, if it exists."""
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            return


def place(snap_path: str, index: int, suffix: str) -> str:
    """The path of the snapshot at `index`."""
    return f"{snap_path}/{index:016x}{suffix}"


def indexes(names: list[str], suffix: str) -> list[int]:
    """The sorted indexes of the snapshots with this suffix."""
    matches = [_INDEXED.fullmatch(name) for name in names]
    return sorted(int(match[1], 16) for match in matches if match is not None and match[2] == suffix)


def settle(snap_path: str, recorded_index: int, files: Files) -> None:
    """Recovers the directory at raft's startup. `recorded_index` is that of the WAL's newest snapshot record.

    A complete snapshot with that record is marked for installation; all other unmarked ones are removed.
    """
    names = files.names(snap_path)
    for index in indexes(names, RECEIVED):
        if index == recorded_index and index not in indexes(names, DECIDED):
            decide(snap_path, index, files)
        else:
            refuse(snap_path, index, files)
    for index in indexes(names, RECEIVING):
        files.remove(place(snap_path, index, RECEIVING))


def accept(snap_path: str, index: int, files: Files) -> None:
    """Durably marks a snapshot as complete, once all its files are synced."""
    directory = place(snap_path, index, RECEIVING)
    files.sync(directory)
    files.rename(directory, place(snap_path, index, RECEIVED))
    files.sync(snap_path)


def decide(snap_path: str, index: int, files: Files) -> None:
    """Marks a snapshot for installation by the next generation, once its WAL record is durable."""
    files.rename(place(snap_path, index, RECEIVED), place(snap_path, index, DECIDED))
    files.sync(snap_path)


def refuse(snap_path: str, index: int, files: Files) -> None:
    """Removes a snapshot that will not be recorded in the WAL."""
    # Rename first, so that `settle` cannot mistake a partly removed snapshot for a complete one.
    files.rename(place(snap_path, index, RECEIVED), place(snap_path, index, RECEIVING))
    files.sync(snap_path)
    files.remove(place(snap_path, index, RECEIVING))


def decided(snap_path: str, files: Files) -> int | None:
    """The index of the newest snapshot that apply has not installed yet."""
    return max(indexes(files.names(snap_path), DECIDED), default=None)
