"""Writes a moment of a backup as an ordinary snapshot file."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from heapq import merge
from operator import itemgetter
from pathlib import Path
from typing import Final

from kvorum.backup.interfaces import BackupError
from kvorum.backup.moment import REVISION_MARK, Moment, Row
from kvorum.backup.reader import Backup, Target
from kvorum.etcd_files.checksum import append_checksum
from kvorum.etcd_files.contents import (
    CATALOG_BUCKET,
    CATALOG_CREATED,
    CATALOG_ENTRY,
    CATALOG_IDS,
    V2_BUCKET,
    Bucket,
    nest_keyspace,
)
from kvorum.etcd_files.writer import write_database
from kvorum.pb.etcd_log_pb2 import StoredLease

_BUFFER_BYTES: Final = 1 << 20
_PROGRESS_ROWS: Final = 256


@asynccontextmanager
async def replay_cluster(
    backup: Backup, target: Target, directory: Path, warn: Callable[[str], object]
) -> AsyncIterator[list[Moment]]:
    """The default keyspace, then the named ones. A revision is the default's, and stands for the time that it was."""
    if not target.revision:
        async with backup.replay(["", *backup.names_at(target.time_ms, warn)], target, directory) as moments:
            yield moments
        return
    async with backup.replay([""], target, directory) as (default,):
        is_newest = default.revision == default.timeline.head.revision and not default.timeline.ended_ms
        time_ms = 0 if is_newest else max(default.current_ms, default.base_ms + 1)
        async with backup.replay(backup.names_at(time_ms, warn), Target(time_ms=time_ms), directory) as named:
            yield [default, *named]


def _lease_rows(moment: Moment) -> Iterator[Row]:
    """A generator, since the leases are known only after the history."""
    leases = moment.leases().items()
    yield from sorted(
        (lease_id.to_bytes(8, signed=True), StoredLease(ID=lease_id, TTL=ttl_s).SerializeToString())
        for lease_id, ttl_s in leases
    )


def _history_rows(moment: Moment, on_progress: Callable[[], object]) -> Iterator[Row]:
    for number, row in enumerate(moment.history.rows()):
        if not number % _PROGRESS_ROWS:
            on_progress()
        yield row


def _etcd_buckets(moment: Moment, has_term: bool, on_progress: Callable[[], object]) -> Iterator[Bucket]:
    state, users = moment.state, moment.state.users
    auth = [(b"authEnabled", bytes([users.enabled])), (b"authRevision", users.revision.to_bytes(8))]
    yield b"alarm", ()
    yield b"auth", auth if users.revision else ()
    yield b"authRoles", sorted((role.name, role.SerializeToString()) for role in users.roles)
    yield b"authUsers", sorted((user.name, user.SerializeToString()) for user in users.users)
    yield b"cluster", ()
    yield b"key", _history_rows(moment, on_progress)
    yield b"lease", _lease_rows(moment)
    yield b"members", ()
    yield b"members_removed", ()
    meta = []
    if state.compact_revision >= 0:
        mark = REVISION_MARK.pack(state.compact_revision, b"_", 0)
        meta = [(b"finishedCompactRev", mark), (b"scheduledCompactRev", mark)]
    yield b"meta", meta + [(b"term", state.raft_term.to_bytes(8))] * (has_term and state.raft_term > 0)


def _kvorum_buckets(default: Moment, named: Sequence[Moment], on_progress: Callable[[], object]) -> Iterator[Bucket]:
    by_id = {moment.state.entry.id: moment for moment in sorted(named, key=lambda one: one.state.entry.id)}
    if len(by_id) < len(named):
        raise BackupError("two keyspaces of different clusters have the same ID: export them with --keyspace")
    created = max([default.state.keyspaces_created, *(keyspace_id & 0xFFFFFFFF for keyspace_id in by_id)])
    catalog = {
        CATALOG_CREATED: created.to_bytes(4) * (created > 0),
        CATALOG_ENTRY: default.state.entry.SerializeToString(),
        CATALOG_IDS: b"".join(keyspace_id.to_bytes(8) for keyspace_id in by_id),
    }
    if rows := [(key, value) for key, value in catalog.items() if value]:
        yield CATALOG_BUCKET, rows
    for keyspace_id, moment in by_id.items():
        entry = moment.state.entry.SerializeToString()
        yield from nest_keyspace(keyspace_id, entry, _etcd_buckets(moment, False, on_progress))
    if default.has_v2_rows:
        yield V2_BUCKET, default.v2_rows()


def write_snapshot(path: Path, moments: Sequence[Moment], is_cluster: bool, on_progress: Callable[[], object]) -> int:
    """The file appears complete or not at all. Returns its size. Raises OSError, and what `on_progress` raises."""
    buckets: Iterator[Bucket] = _etcd_buckets(moments[0], is_cluster, on_progress)
    if is_cluster:
        buckets = iter(merge(buckets, _kvorum_buckets(moments[0], moments[1:], on_progress), key=itemgetter(0)))
    part = path.with_name(f"{path.name}.{os.getpid()}.part")
    flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | getattr(os, "O_BINARY", 0)
    try:
        with os.fdopen(os.open(part, flags, 0o600), "w+b", _BUFFER_BYTES) as file:
            write_database(file, buckets)
            append_checksum(file)
            size = file.tell()
            file.flush()
            os.fsync(file.fileno())
        on_progress()
        part.replace(path)
    finally:
        part.unlink(missing_ok=True)
    return size
