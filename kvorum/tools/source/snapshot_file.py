"""Reads an etcd snapshot file (bbolt) for an import into a running cluster.

A snapshot from etcd holds one *keyspace*: keys with their history, leases, users and roles. A snapshot of a kvorum
cluster may also hold *named keyspaces* beside that default one, and v2 keys. `SnapshotFile` presents one of the
keyspaces, and never changes the file. It rejects a file that is damaged, is not a snapshot, or lacks the requested
keyspace.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.etcd_files.contents import (
    CATALOG_ENTRY,
    SETTINGS_BUCKET,
    V2_BUCKET,
    Buckets,
    KeyspaceBuckets,
    named_keyspaces,
)
from kvorum.base.etcd_files.hashing import compacted_revision
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.etcd_files.reader import BackupDatabase
from kvorum.base.protocol.identities import IDENTITIES_KEY
from kvorum.pb.auth_pb2 import Role, User
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.operator_pb2 import CatalogEntry, Identities, Users
from kvorum.pb.rpc_pb2 import LeaseGrantRequest
from kvorum.tools.source.interfaces import ReplicationError

LISTED_KEYSPACES: Final = 10


@contextmanager
def snapshot_errors(name: str) -> Iterator[None]:
    """Turns the errors from reading the snapshot `name` into a ReplicationError for the operator."""
    if not hasattr(os, "pread"):
        raise ReplicationError("reading a snapshot requires Linux or macOS")
    try:
        yield
    except OSError as error:
        raise ReplicationError(f"cannot use {name}: {error.strerror or error}") from None
    except (CorruptFile, DecodeError) as error:
        raise ReplicationError(f"{name} is damaged, or not an etcd snapshot: {error}") from None


def read_users(file: Buckets) -> Users:
    state = dict(file.rows(b"auth"))
    return Users(
        revision=int.from_bytes(state.get(b"authRevision", b"")[:8]),
        enabled=state.get(b"authEnabled") == b"\1",
        users=[User.FromString(row) for _, row in file.rows(b"authUsers")],
        roles=[Role.FromString(row) for _, row in file.rows(b"authRoles")],
        identities=Identities.FromString(state[IDENTITIES_KEY]) if IDENTITIES_KEY in state else None,
    )


def read_leases(file: Buckets) -> list[LeaseGrantRequest]:
    leases = (StoredLease.FromString(row) for _, row in file.rows(b"lease"))
    return [LeaseGrantRequest(ID=lease.ID, TTL=lease.TTL) for lease in leases]


class SnapshotFile:
    """One keyspace of a snapshot file. Use it within `snapshot_errors`.

    The constructor reads everything but the history. `keyspace` selects a named keyspace instead of the default one;
    `entry` is then its catalog entry, and otherwise None.
    """

    def __init__(self, descriptor: int, keyspace: str | None = None) -> None:
        database = self.database = BackupDatabase(descriptor)
        if b"key" not in database.buckets:
            raise CorruptFile("it has no bucket of keys")
        entries = named_keyspaces(database)
        self.keyspaces = sorted({entry.name for entry in entries})
        self.has_named_keyspaces = bool(entries)
        self.has_v2_tree = V2_BUCKET in database.buckets
        self.size_bytes = database.size_bytes
        self.entry: CatalogEntry | None = None
        file: Buckets = database
        if keyspace is not None:
            if (entry := next((candidate for candidate in entries if candidate.name == keyspace), None)) is None:
                raise ReplicationError(f'the snapshot has no keyspace "{keyspace}"; it has {self.listed_keyspaces}')
            file, self.entry = KeyspaceBuckets(database, entry.id), entry
            self.size_bytes = sum(len(row) + len(kv) for row, kv in file.rows(b"key"))
        self.original = self.entry
        """The entry, with name and settings, of the named keyspace that the keys are from, if the file records it."""
        if keyspace is None and SETTINGS_BUCKET in database.buckets:
            self.original = CatalogEntry.FromString(dict(database.rows(SETTINGS_BUCKET)).get(CATALOG_ENTRY, b""))
        self._buckets = file
        self.users, self.leases = read_users(file), read_leases(file)
        self.compact_revision = compacted_revision(file)

    @property
    def listed_keyspaces(self) -> str:
        more = len(self.keyspaces) - LISTED_KEYSPACES
        listed = ", ".join(self.keyspaces[:LISTED_KEYSPACES]) or "none"
        return f"{listed} and {more} more" if more > 0 else listed

    def history(self, on_read: Callable[[int], object]) -> Iterator[tuple[bytes, bytes]]:
        """Returns the rows of the bucket "key" in order of revision. `on_read` is called with the size of each read."""
        self.database.rewind(on_read)
        return iter(self._buckets.rows(b"key"))
