"""Builds a store from an etcd snapshot file (bbolt); the inverse of `etcd_export`."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import cached_property, partial
from hashlib import sha256
from typing import Final

from google.protobuf.message import DecodeError

from kvorum.base.etcd_files.contents import (
    CATALOG_BUCKET,
    CATALOG_CREATED,
    CATALOG_ENTRY,
    CATALOG_ORIGIN,
    CATALOG_RELEASED,
    CATALOG_SETTINGS,
    V2_BUCKET,
    Buckets,
    KeyspaceBuckets,
    listed_ids,
    read_source,
)
from kvorum.base.etcd_files.layout import FINISHED, SCHEDULED
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.base.protocol.bumps import DEFAULT_BUMP, provisional_revision, recovery_revision
from kvorum.base.protocol.restored import awaiting_promotion
from kvorum.node.apply.machine import backup_expectation, catalog, origin, released, settings
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth import rows as auth_rows
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.lessor import ATTACHED_TABLE, CHECKPOINT_TABLE, LEASE_TABLE, UNKNOWN_TTL
from kvorum.node.apply.machine.named import CREATED, LIVE, keyspace_row
from kvorum.node.apply.mvcc.database import (
    CATALOG_FORMAT,
    IDENTITIES_FORMAT,
    KEYSPACES_FORMAT,
    POINTERS_FORMAT,
    RELEASED_NAMES_FORMAT,
    REVOKED_NAMES_FORMAT,
    SETTINGS_FORMAT,
    Cursor,
    Database,
    Position,
)
from kvorum.node.apply.mvcc.imports import REVISION_END
from kvorum.node.apply.mvcc.prefixed import PrefixedDatabase
from kvorum.node.apply.mvcc.rows import (
    COMPACTION_FINISHED,
    COMPACTION_SCHEDULED,
    MARK_BYTES,
    encode_revision_mark,
)
from kvorum.node.apply.snapshots.history_import import HistoryImport
from kvorum.node.apply.v2.restore import restore_tree
from kvorum.pb.etcd_log_pb2 import StoredLease
from kvorum.pb.operator_pb2 import (
    CatalogEntry,
    ClusterSettings,
    DueRaise,
    Identities,
    Origin,
    ReleasedNames,
    RestoreRecord,
)
from kvorum.pb.rpc_pb2 import AlarmMember, AlarmRequest

Row = tuple[bytes, bytes | None]

_SCHEDULED: Final = struct.Struct(">q")
_FINISHED: Final = struct.Struct(">qQ")  # the revision, and the bytes freed by compaction (0 here)


class EtcdImport:
    """An import of `file` into the empty `database`.

    `replica_cluster`, a cluster's ID, makes the store a replica in that cluster, without the file's leases, alarms,
    named keyspaces and v2 tree. `clock` is the `clock_revision` that all members of the new cluster get, if any.
    """

    def __init__(self, file: Buckets, database: Database, replica_cluster: int = 0, clock: int = 0) -> None:
        self._clock = clock
        self._replica_cluster = replica_cluster
        self._file = file
        self._database = database
        self._saved_revision = 1
        self._revision = 1

    def run(
        self, bump_revision: int | None, extra_rows: Iterable[Row], cursor: Cursor, record: RestoreRecord | None = None
    ) -> int:
        """Imports the whole file and adds `extra_rows`; returns the revision.

        The revision rises by `bump_revision`. With None it rises to the clock's value or, without a clock, the store
        records that its cluster must do that at its first start. All earlier revisions are then compacted.

        Raises CorruptFile for invalid contents, and database errors. Only a complete import has a cursor.
        """
        database = self._database
        database.require_format(POINTERS_FORMAT)
        if CATALOG_CREATED in self._catalog and not self._replica_cluster:
            self._import_named(bump_revision)
        saved_v2_index = 0
        if not self._replica_cluster:
            saved_v2_index = restore_tree(self._file.rows(V2_BUCKET), database, partial(self._raised, bump_revision))
        self._import_settings()
        self._import_released_names()
        if read_source(self._catalog).expects_backup and not self._replica_cluster:
            database.pending[backup_expectation.ROW] = backup_expectation.EXPECTED
        if record is not None:
            database.require_format(SETTINGS_FORMAT)
        history_bytes = self._import(bump_revision)
        due = self._due_raise(saved_v2_index) if bump_revision is None and not self._clock else None
        database.pending.update([*extra_rows, *self._origin_rows(record, due)])
        database.commit(Position(cursor, self._revision, history_bytes))
        database.flush()
        return self._revision

    def _due_raise(self, saved_v2_index: int) -> DueRaise:
        """Earlier releases ignore this record, so they must not open a store that is unsafe without the raise."""
        if self._revision < self._saved_revision + DEFAULT_BUMP:
            self._database.require_format(RELEASED_NAMES_FORMAT)
        return DueRaise(revision=self._revision, source_revision=self._saved_revision, source_v2_index=saved_v2_index)

    def _raised(self, bump_revision: int | None, saved: int) -> int:
        """Returns the new value of a saved revision or v2 index."""
        if bump_revision is None and not self._clock:
            return provisional_revision(saved)
        return recovery_revision(saved, self._clock, bump_revision)

    def _import_settings(self) -> None:
        row = self._catalog.get(CATALOG_SETTINGS, b"")
        try:
            ClusterSettings.FromString(row)
        except DecodeError as error:
            raise CorruptFile(f"the cluster's settings cannot be read: {error}") from None
        if row:
            self._database.require_format(SETTINGS_FORMAT)
            self._database.pending[settings.ROW] = row

    def _import_released_names(self) -> None:
        try:
            stored = ReleasedNames.FromString(self._catalog.get(CATALOG_RELEASED, b""))
        except DecodeError as error:
            raise CorruptFile(f"the released names cannot be read: {error}") from None
        if self._replica_cluster:
            for item in stored.names:
                item.is_copied = True
        if stored.names:
            self._database.require_format(RELEASED_NAMES_FORMAT)
            self._database.pending.update(released.rows_of(stored))

    def _origin_rows(self, record: RestoreRecord | None, due: DueRaise | None) -> list[Row]:
        try:
            row = origin.restored(Origin.FromString(self._catalog.get(CATALOG_ORIGIN, b"")), record, due)
        except DecodeError as error:
            raise CorruptFile(f"the origin cannot be read: {error}") from None
        return [(origin.ROW, row)] if row else []

    def _import_named(self, bump_revision: int | None) -> None:
        """Imports the named keyspaces, which stay retired until a promotion raises their revisions.

        That adds at least the default bump to a revision above the clock, so they get only the rest of a larger one.
        With a clock they rise here too. Releases before 0.37.0 do that: their members must get the same store, and
        their `cluster init --from` adds only 1 in its promotion.
        """
        bump = bump_revision if self._clock else max(0, (bump_revision or 0) - DEFAULT_BUMP)
        database = self._database
        database.require_format(KEYSPACES_FORMAT)
        database.pending[CREATED] = self._catalog[CATALOG_CREATED]
        for keyspace_id in listed_ids(self._catalog):
            buckets = KeyspaceBuckets(self._file, keyspace_id)
            part = EtcdImport(buckets, PrefixedDatabase(database, keyspace_id), clock=self._clock)
            entry = part._catalog_entry()
            if entry.id != keyspace_id:
                raise CorruptFile(f"keyspace {keyspace_id:x} has no catalog entry")
            history_bytes = part._import(bump if awaiting_promotion([entry]) else 0)
            part._database.commit(Position(Cursor(), part._revision, history_bytes))
            database.require_format(part._database.format)
            database.pending[keyspace_row(keyspace_id)] = LIVE

    @cached_property
    def _catalog(self) -> dict[bytes, bytes]:
        return dict(self._file.rows(CATALOG_BUCKET))

    def _import(self, bump_revision: int | None) -> int:
        """Imports one keyspace, except for the commit of its last rows. Returns the size of its history."""
        database = self._database
        leases = {} if self._replica_cluster else self._read_leases()
        history = HistoryImport(database, None if self._replica_cluster else leases)
        history.run(self._file.batches(b"key"))
        scheduled, finished = self._read_compaction()
        self._saved_revision = max(history.revision, scheduled)
        self._revision = self._raised(bump_revision, self._saved_revision)
        if self._revision > self._saved_revision:
            if self._revision >= REVISION_END:
                raise ValueError(f"invalid revision {self._revision}")
            scheduled = self._revision
            history.add_skipped_revision(encode_revision_mark(scheduled, 0))
        pending = database.pending
        if scheduled >= 0:
            pending[COMPACTION_SCHEDULED] = _SCHEDULED.pack(scheduled)
        if finished >= 0:
            pending[COMPACTION_FINISHED] = _FINISHED.pack(finished, 0)
        if self._replica_cluster:
            leases = dict.fromkeys(history.attached.values(), StoredLease(TTL=UNKNOWN_TTL))
        else:
            pending.update(self._read_alarms())
        if (entry := self._catalog_entry()).version:
            database.require_format(CATALOG_FORMAT)
            pending[catalog.ROW] = entry.SerializeToString(deterministic=True)
        for lease_id, lease in leases.items():
            row = lease_id.to_bytes(8, "big", signed=True)
            pending[LEASE_TABLE + row] = lease.TTL.to_bytes(8, "big")
            if 0 < lease.RemainingTTL < lease.TTL:
                pending[CHECKPOINT_TABLE + row] = lease.RemainingTTL.to_bytes(8, "big")
        for key, lease_id in history.attached.items():
            pending[ATTACHED_TABLE + lease_id.to_bytes(8, "big", signed=True) + key] = b""
        pending.update(self._read_users())
        if auth_rows.IDENTITIES in pending:
            database.require_format(IDENTITIES_FORMAT)
        identities = Identities.FromString(pending.get(auth_rows.IDENTITIES) or b"")
        if identities.revoked_names or entry.settings.revoked_names:
            database.require_format(REVOKED_NAMES_FORMAT)
        return history.row_bytes

    def _catalog_entry(self) -> CatalogEntry:
        try:
            saved = CatalogEntry.FromString(self._catalog.get(CATALOG_ENTRY, b""))
        except DecodeError as error:
            raise CorruptFile(f"the catalog entry cannot be read: {error}") from None
        if not self._replica_cluster:
            return catalog.retired_entry(saved) if saved.version else saved
        # Each member restores separately, so the ID cannot be random.
        digest = sha256(repr((self._replica_cluster, self._revision, saved.id, saved.version)).encode()).digest()
        copy_id = int.from_bytes(digest[:8]) >> 1
        return CatalogEntry(id=copy_id, lineage=saved.lineage, state=catalog.REPLICA, epoch=saved.epoch, version=1)

    def _read_leases(self) -> dict[int, StoredLease]:
        """Leases by ID. Each restarts with its full TTL unless it has a checkpoint."""
        leases = {}
        for row, value in self._file.rows(b"lease"):
            try:
                lease = StoredLease.FromString(value)
            except DecodeError as error:
                raise CorruptFile(f"lease {row.hex()} cannot be read: {error}") from None
            if not lease.ID or lease.TTL <= 0 or row != lease.ID.to_bytes(8, "big", signed=True):
                raise CorruptFile(f"lease {row.hex()} is invalid: ID {lease.ID:x}, TTL {lease.TTL} s")
            leases[lease.ID] = lease
        return leases

    def _read_users(self) -> dict[bytes, bytes]:
        """No rows if there never were any users or roles."""
        state, users, roles = (list(self._file.rows(name)) for name in (b"auth", b"authUsers", b"authRoles"))
        revision = int.from_bytes(dict(state).get(auth_rows.REVISION, b""), "big")
        if revision <= 1 and not users and not roles:
            return {}
        rows = dict(auth_rows.from_backend(state, users, roles))
        try:
            AuthStore(rows.items())
        except (DecodeError, struct.error, ValueError) as error:
            raise CorruptFile(f"the users and roles cannot be read: {error}") from None
        return rows

    def _read_alarms(self) -> list[Row]:
        """Alarms stay active, under their original member IDs, until they are disarmed."""
        alarms = Alarms([])
        rows: list[Row] = []
        for row, _ in self._file.rows(b"alarm"):
            try:
                alarm = AlarmMember.FromString(row)
            except DecodeError as error:
                raise CorruptFile(f"alarm {row.hex()} cannot be read: {error}") from None
            request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=alarm.memberID, alarm=alarm.alarm)
            rows += alarms.execute(request)[1]
        return rows

    def _read_compaction(self) -> tuple[int, int]:
        """The revisions scheduled and finished last, -1 for none."""
        marks = dict(self._file.rows(b"meta"))
        revisions = []
        for name in (SCHEDULED, FINISHED):
            value = marks.get(name)
            if value is not None and len(value) != MARK_BYTES:
                raise CorruptFile(f"{name.decode()} has {len(value)} bytes")
            revisions.append(-1 if value is None else int.from_bytes(value[:8], "big", signed=True))
        scheduled, finished = revisions
        return max(scheduled, finished), finished
