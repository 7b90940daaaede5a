"""Checks that a WAL belongs to its member and continues its store."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from kvorum.node import snapshot_files as snapshot_files
from kvorum.node.processes.child import ChildContext
from kvorum.node.processes.start_gate import await_store
from kvorum.node.raft.wal.entries import EntryIndex
from kvorum.node.raft.wal.replay import Replay

METADATA: Final = struct.Struct("<QQ")
"""The WAL's metadata: member id and cluster id."""


class LogMismatch(Exception):
    """The WAL belongs to another member or another store; the member must not start."""


class DataMissing(LogMismatch):
    """The store and the WAL leave a gap, so files of one of them are missing."""


class StoreBehind(DataMissing):
    """The store is missing or ends before the WAL begins. The WAL has lost none of its votes or latest entries."""


def check_owner(metadata: bytes, member_id: int, cluster_id: int, *, data_dir: str, wal_path: str) -> None:
    """Raises LogMismatch unless the WAL with this metadata is that member's."""
    if metadata != METADATA.pack(member_id, cluster_id):
        owner = "{:x} of cluster {:x}".format(*METADATA.unpack(metadata))
        raise LogMismatch(
            f"the WAL {wal_path} belongs to member {owner}, but the data directory {data_dir} "
            f"belongs to member {member_id:x} of cluster {cluster_id:x}"
        )


def check_position(
    first_index: int,
    last_index: int,
    term_of: Callable[[int], int | None],
    index: int,
    term: int,
    *,
    db_path: str,
    wal_path: str,
) -> None:
    """Raises LogMismatch unless the WAL continues a store whose cursor is at (`index`, `term`)."""
    error: type[LogMismatch] = DataMissing
    if index > last_index:
        problem = f"ends at entry {last_index}"
    elif index < first_index - 1:
        error, problem = StoreBehind, f"begins with entry {first_index}"
    elif index and term_of(index) != term:
        error, problem = LogMismatch, f"has that entry with term {term_of(index)}"
    else:
        return
    raise error(
        f"the store {db_path} is at entry {index} of term {term}, but the WAL {wal_path} {problem}: "
        "they do not belong together, one of them was replaced or is missing"
    )


def check_replay(replay: Replay | None, index: int, term: int, *, db_path: str, wal_path: str) -> None:
    """`check_position` for a WAL that was only read; None stands for no WAL."""
    entries = EntryIndex(0, 0) if replay is None else replay.entries
    first_index = entries.boundary_index + 1
    check_position(first_index, entries.last_index, entries.term_of, index, term, db_path=db_path, wal_path=wal_path)


def pending_snapshot(snap_path: str, replay: Replay | None) -> str | None:
    """The directory of a received snapshot that the WAL has recorded and apply has not installed yet."""
    if replay is not None:
        names = snapshot_files.Files().list_names(snap_path)
        for suffix in (snapshot_files.COMMITTED, snapshot_files.RECEIVED):
            if replay.snapshot.index in snapshot_files.snapshot_indexes(names, suffix):
                return snapshot_files.snapshot_path(snap_path, replay.snapshot.index, suffix)
    return None


def confirm_wal(child: ChildContext, replay: Replay | None) -> bool:
    """Passes the start gate, or returns False to stop; `replay` is None before a WAL is created. Raises LogMismatch."""
    config = child.config
    if replay is not None:
        check_owner(
            replay.metadata, child.member_id, child.cluster_id, data_dir=config.data_dir, wal_path=config.wal_path
        )

    def check(index: int, term: int) -> None:
        if not is_replaced:
            check_replay(replay, index, term, db_path=config.db_path, wal_path=config.wal_path)

    is_replaced = pending_snapshot(config.snap_path, replay) is not None
    return await_store(child, check)
