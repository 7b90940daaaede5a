"""Replaces the database with a snapshot from the leader when the apply process starts."""

from __future__ import annotations

from pathlib import Path

from kvorum.node.snapshot_files import BACKUP, DECIDED, OUTGOING, REPLACED, Files, indexes, place


def install_snapshot(db_path: str, snap_path: str, files: Files) -> int | None:
    """Moves the newest decided snapshot to the database path; returns its index, or None if there is none.

    The old database is deleted only once the new one is in place. Safe to repeat after a crash at any step. Raises
    OSError.
    """
    directory, name = str(Path(db_path).parent), Path(db_path).name
    replaced = f"{snap_path}/{REPLACED}"
    decided = indexes(files.names(snap_path), DECIDED)
    if decided:
        for older in decided[:-1]:  # before the move: a partly removed snapshot must never be the newest
            files.remove(place(snap_path, older, DECIDED))
        if name in files.names(directory):
            files.remove(replaced)
            files.rename(db_path, replaced)
            files.sync(snap_path)
            files.sync(directory)
        files.rename(place(snap_path, decided[-1], DECIDED), db_path)
        files.sync(directory)
        files.sync(snap_path)
    if name in files.names(directory):
        files.remove(replaced)
    return decided[-1] if decided else None


def remove_outgoing(snap_path: str, files: Files) -> None:
    """Removes outgoing checkpoints and backup files left by the previous generation. Raises OSError."""
    for name in files.names(snap_path):
        if name.startswith(OUTGOING):
            files.remove(f"{snap_path}/{name}")
        elif name.startswith(BACKUP):
            files.remove_file(f"{snap_path}/{name}")
