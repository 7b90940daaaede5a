"""Replaces the database with a snapshot from the leader when the apply process starts."""

from __future__ import annotations

from pathlib import Path

from kvorum.node.snapshot_files import BACKUP, COMMITTED, OUTGOING, REPLACED, Files, snapshot_indexes, snapshot_path


def install_snapshot(db_path: str, snap_path: str, files: Files) -> int | None:
    """Moves the newest decided snapshot to the database path; returns its index, or None if there is none.

    The old database is deleted only once the new one is in place. Safe to repeat after a crash at any step. Raises
    OSError.
    """
    directory, name = str(Path(db_path).parent), Path(db_path).name
    replaced = f"{snap_path}/{REPLACED}"
    decided = snapshot_indexes(files.list_names(snap_path), COMMITTED)
    if decided:
        for older in decided[:-1]:  # before the move: a partly removed snapshot must never be the newest
            files.remove_tree(snapshot_path(snap_path, older, COMMITTED))
        if name in files.list_names(directory):
            files.remove_tree(replaced)
            files.rename(db_path, replaced)
            files.sync(snap_path)
            files.sync(directory)
        files.rename(snapshot_path(snap_path, decided[-1], COMMITTED), db_path)
        files.sync(directory)
        files.sync(snap_path)
    if name in files.list_names(directory):
        files.remove_tree(replaced)
    return decided[-1] if decided else None


def remove_outgoing(snap_path: str, files: Files) -> None:
    """Removes outgoing checkpoints and backup files left by the previous generation. Raises OSError."""
    for name in files.list_names(snap_path):
        if name.startswith(OUTGOING):
            files.remove_tree(f"{snap_path}/{name}")
        elif name.startswith(BACKUP):
            files.remove_file(f"{snap_path}/{name}")
