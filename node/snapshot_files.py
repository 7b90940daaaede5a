"""The layout of a member's `snap` directory, and the crash-safe steps that install a received snapshot.

| name | what it is | made by | removed by |
|---|---|---|---|
| `outgoing-<number>` | a checkpoint for followers | apply | raft, after use; apply, at its start |
| `backup-<…>` | a file for a client | apply | the front, when it opens it; apply, at its start |
| `<index>.receiving` | an incomplete or rejected snapshot | raft | raft, at its start at the latest |
| `<index>.received` | complete and durable, but perhaps not in the WAL yet | raft | raft: see `recover_snapshots` |
| `<index>.db` | recorded in the WAL: the member's new database | raft | apply moves it to `db` |
| `replaced` | the previous database | apply | apply |
| `figures` | snapshot metrics, carried over the restart that installs a snapshot | raft | raft, at its start |

The snapshot's WAL record is the commit point: raft renames `.received` to `.db` only once it is durable, and apply
considers only `.db`. So both can start concurrently, and no interleaving or crash installs an unrecorded snapshot or
loses a recorded one (docs/internals/storage.md, "Snapshots").
"""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path
from typing import Final

from kvorum.base.runtime.platforms import if_supported

RECEIVING: Final = ".receiving"
RECEIVED: Final = ".received"
COMMITTED: Final = ".db"
REPLACED: Final = "replaced"
OUTGOING: Final = "outgoing-"
BACKUP: Final = "backup-"
METRICS: Final = "figures"

_INDEXED: Final = re.compile(r"([0-9a-f]{16})(\.[a-z]+)")


class Files:
    """The file system operations on snapshots. Every method may raise OSError."""

    def list_names(self, directory: str) -> list[str]:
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
        Path(path).write_bytes(data)

    def read_and_remove(self, path: str) -> bytes | None:
        """Reads and removes a file; None if it does not exist."""
        try:
            data = Path(path).read_bytes()
            Path(path).unlink()
        except FileNotFoundError:
            return None
        return data

    def link(self, path: str, other: str) -> None:
        """Copies the file on a file system without hard links."""
        with if_supported():
            os.link(path, other)
            return
        shutil.copy(path, other)

    def remove_file(self, path: str) -> None:
        Path(path).unlink()

    def remove_tree(self, path: str) -> None:
        try:
            shutil.rmtree(path)
        except FileNotFoundError:
            return


def snapshot_path(snap_path: str, index: int, suffix: str) -> str:
    return f"{snap_path}/{index:016x}{suffix}"


def snapshot_indexes(names: list[str], suffix: str) -> list[int]:
    matches = [_INDEXED.fullmatch(name) for name in names]
    return sorted(int(match[1], 16) for match in matches if match is not None and match[2] == suffix)


def recover_snapshots(snap_path: str, recorded_index: int, files: Files) -> None:
    """Recovers the directory at raft's startup. `recorded_index` is that of the WAL's newest snapshot record.

    A complete snapshot with that record is marked for installation; all other unmarked ones are removed.
    """
    names = files.list_names(snap_path)
    for index in snapshot_indexes(names, RECEIVED):
        if index == recorded_index and index not in snapshot_indexes(names, COMMITTED):
            mark_committed(snap_path, index, files)
        else:
            discard_received(snap_path, index, files)
    for index in snapshot_indexes(names, RECEIVING):
        files.remove_tree(snapshot_path(snap_path, index, RECEIVING))


def mark_received(snap_path: str, index: int, files: Files) -> None:
    """Durably marks a snapshot as complete, once all its files are synced."""
    directory = snapshot_path(snap_path, index, RECEIVING)
    files.sync(directory)
    files.rename(directory, snapshot_path(snap_path, index, RECEIVED))
    files.sync(snap_path)


def mark_committed(snap_path: str, index: int, files: Files) -> None:
    """Marks a snapshot for installation by the next generation, once its WAL record is durable."""
    files.rename(snapshot_path(snap_path, index, RECEIVED), snapshot_path(snap_path, index, COMMITTED))
    files.sync(snap_path)


def discard_received(snap_path: str, index: int, files: Files) -> None:
    """Removes a snapshot that will not be recorded in the WAL."""
    # Rename first, so that `recover_snapshots` cannot mistake a partly removed snapshot for a complete one.
    files.rename(snapshot_path(snap_path, index, RECEIVED), snapshot_path(snap_path, index, RECEIVING))
    files.sync(snap_path)
    files.remove_tree(snapshot_path(snap_path, index, RECEIVING))


def pending_snapshot_index(snap_path: str, files: Files) -> int | None:
    """The index of the newest snapshot that apply has not installed yet."""
    return max(snapshot_indexes(files.list_names(snap_path), COMMITTED), default=None)
