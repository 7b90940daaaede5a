"""Exports the store as an etcd snapshot file (bbolt), which etcd's tools and servers of all versions accept.

It contains keys with their history, leases, users, roles, alarms and the compacted revision. A cluster's file also has
the named keyspaces, except unfinished imports, and the v2 tree. This module converts the store's rows, and
`kvorum.base.etcd_files.layout` arranges them into buckets.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from io import BufferedRandom, FileIO
from typing import BinaryIO, Final

from kvorum.base.etcd_files.checksum import append_checksum
from kvorum.base.etcd_files.contents import (
    Bucket,
)
from kvorum.base.etcd_files.layout import CatalogRows, KeyspaceRows, cluster_file, keyspace_file
from kvorum.base.etcd_files.writer import Row, write_database
from kvorum.node.apply.machine import backup_expectation, catalog, origin, released, settings
from kvorum.node.apply.machine.alarms import TABLE as ALARM_TABLE
from kvorum.node.apply.machine.auth import rows as auth_rows
from kvorum.node.apply.machine.auth.users import with_deletion_completed
from kvorum.node.apply.machine.lessor import CHECKPOINT_TABLE, LEASE_TABLE
from kvorum.node.apply.machine.named import CREATED, LIVE, keyspace_row, stored_ids
from kvorum.node.apply.mvcc.compaction import Compaction
from kvorum.node.apply.mvcc.database import Database
from kvorum.node.apply.mvcc.prefixed import PrefixedDatabase
from kvorum.node.apply.mvcc.rows import HISTORY, V2, V2_END, history_lower_bound
from kvorum.node.datadir import FILE_MODE
from kvorum.pb.operator_pb2 import CatalogEntry, SourceRecord
from kvorum.pb.varint import varint

_REPLICA_TTL: Final = (60).to_bytes(8)
"""For a replica's leases, whose TTL is unknown: the file format requires one."""

_LEASE_TAGS: Final = (b"\x08", b"\x10", b"\x18")
"""Fields 1 to 3 of the message StoredLease."""


def write_backup(
    checkpoint: str, path: str, keyspace_id: str = "", *, member_settings: Mapping[str, str] = {}
) -> bytes:
    """Exports the store at `checkpoint` to a new file at `path` and appends its SHA-256. The result is empty.

    With a decimal `keyspace_id`, the file holds only that keyspace. Raises OSError and database errors.
    """
    database = Database(checkpoint, read_only=True)
    with BufferedRandom(create_file(path)) as file:
        write_store(file, database, int(keyspace_id or 0), member_settings)
    database.close()
    return b""


def create_file(path: str) -> FileIO:
    return FileIO(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, FILE_MODE), "r+")


def write_store(
    file: BinaryIO, database: Database, keyspace_id: int = 0, member_settings: Mapping[str, str] = {}
) -> None:
    if not keyspace_id:
        write_database(file, cluster_buckets(database, database.position.cursor.term, member_settings))
    elif database.get(keyspace_row(keyspace_id)) == LIVE:
        view = PrefixedDatabase(database, keyspace_id)
        entry = CatalogEntry.FromString(view.get(catalog.ROW) or b"")
        write_database(file, keyspace_file(_keyspace_rows(view), entry))
    else:
        raise FileNotFoundError("the keyspace was deleted")
    append_checksum(file)


def cluster_buckets(database: Database, term: int = 0, member_settings: Mapping[str, str] = {}) -> Iterator[Bucket]:
    expects_backup = database.get(backup_expectation.ROW) == backup_expectation.EXPECTED
    source = SourceRecord(expects_backup=expects_backup, member_settings=member_settings)
    views = {keyspace_id: PrefixedDatabase(database, keyspace_id) for keyspace_id in stored_ids(database)}
    entries = {keyspace_id: view.get(catalog.ROW) or b"" for keyspace_id, view in views.items()}
    complete = {
        keyspace_id: entry
        for keyspace_id, entry in entries.items()
        if CatalogEntry.FromString(entry).state != catalog.IMPORTING
    }
    yield from cluster_file(
        _keyspace_rows(database),
        term,
        CatalogRows(
            database.get(CREATED) or b"",
            database.get(catalog.ROW) or b"",
            complete,
            database.get(origin.ROW) or b"",
            database.get(settings.ROW) or b"",
            released.read_stored(database).SerializeToString(),
            source.SerializeToString(deterministic=True),
        ),
        lambda keyspace_id: _keyspace_rows(views[keyspace_id]),
        _v2_rows(database) if database.has_v2_rows else None,
    )


def _keyspace_rows(database: Database) -> KeyspaceRows:
    auth = auth_rows.to_backend(with_deletion_completed(database.scan_table(auth_rows.TABLE)))
    compaction = Compaction(database)
    end = history_lower_bound(database.position.revision + 1)  # a parked request may have written part of the next
    return KeyspaceRows(
        history=((row[1:], kv) for row, kv in database.scan_committed(HISTORY, end)),
        leases=_lease_rows(database),
        auth_state=auth[b"auth"],
        users=auth[b"authUsers"],
        roles=auth[b"authRoles"],
        alarms=sorted((alarm, b"") for _, alarm in database.scan_table(ALARM_TABLE)),
        finished_compaction=compaction.finished_revision,
        scheduled_compaction=compaction.compacted_revision,
    )


def _v2_rows(database: Database) -> Iterator[Row]:
    for row, value in database.scan_committed(V2, V2_END):
        yield row[len(V2) :], value


def _lease_rows(database: Database) -> Iterator[Row]:
    remaining_ttls = {row[1:]: remaining for row, remaining in database.scan_table(CHECKPOINT_TABLE)}
    for row, ttl_s in database.scan_table(LEASE_TABLE):
        lease_id = row[1:]
        fields = (lease_id, ttl_s if any(ttl_s) else _REPLICA_TTL, remaining_ttls.get(lease_id, b""))
        numbers = (varint(int.from_bytes(value, "big")) for value in fields)
        yield lease_id, b"".join(tag + number for tag, number in zip(_LEASE_TAGS, numbers, strict=True) if any(number))
