"""A keyspace's part in replication: its catalog entry, and the operator's requests that change it or the keyspace."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.etcd_files.page import CorruptFile
from kvorum.errors import ApiError, Code, Status, unmarshal_error
from kvorum.node.apply.machine import catalog, staging
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.catalog import require
from kvorum.node.apply.machine.lessor import MAX_TTL_S, UNKNOWN_TTL, Lessor
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.imports import add_row, parse_untrusted_row
from kvorum.node.apply.mvcc.replay import Revision, plan_replay, write_of
from kvorum.node.apply.mvcc.rows import MARK_BYTES
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.links import ops
from kvorum.node.links.requests import REJECTIONS
from kvorum.pb.identity_pb2 import StoredRole, StoredUser
from kvorum.pb.mvcc_pb2 import Event, KeyValue
from kvorum.pb.operator_pb2 import (
    CatalogEntry,
    ChangeRequest,
    Changes,
    DescribeRequest,
    Description,
    ReplicateRequest,
    Users,
)

ALLOWED_IN_ANY_STATE: Final = ops.having(ops.ANY_STATE)


class Replica:
    """The replication state of one keyspace, whether it is a source or a target.

    Like every request, these raise ApiError only before their first write.
    """

    def __init__(self, store: Store, lessor: Lessor, users: AuthStore, alarms: Alarms) -> None:
        self._store = store
        self._lessor = lessor
        self._users = users
        self._alarms = alarms
        self.entry = CatalogEntry.FromString(store.database.get(catalog.ROW) or b"")
        self.rejection = REJECTIONS.get(self.entry.state)
        """The error for clients, unless the keyspace is active."""
        lessor.paused = self.rejection is not None

    def require_active(self, op: int) -> None:
        if self.rejection is not None and op not in ALLOWED_IN_ANY_STATE:
            raise ApiError(self.rejection)

    def change_entry(self, body: bytes) -> bytes:
        """ChangeRequest to Description."""
        request = ChangeRequest.FromString(body)
        lessor, store = self._lessor, self._store
        ttls = lessor.ttls()
        unknown_ttl_leases = {lease_id for lease_id, ttl_s in ttls.items() if ttl_s == UNKNOWN_TTL}
        entry = catalog.transition(self.entry, request, store.revision, len(ttls) - len(unknown_ttl_leases))
        staging.discard(store.database)
        if request.action == ChangeRequest.ABORT:
            for lease_id in ttls:
                if lessor.keys_of(lease_id):
                    lessor.set_ttl(lease_id, UNKNOWN_TTL)
                else:
                    lessor.revoke(lease_id)
        elif request.action in (ChangeRequest.PROMOTE, ChangeRequest.FINISH_IMPORT):
            for lease_id in unknown_ttl_leases:  # the source lacks them too, so their keys would never have expired
                for key in list(lessor.keys_of(lease_id)):
                    store.mvcc.detach_missing_lease(key)
        elif request.action == ChangeRequest.FORCE:
            self._fail_over(unknown_ttl_leases if request.keep_leases else set(ttls), request.bump_revision)
        if self.entry.state == catalog.IMPORTING != entry.state and request.action != ChangeRequest.DELETE:
            store.mvcc.revision = request.revision
            if request.compact_revision >= 0:  # the file's compaction may be unfinished
                store.compact_to(request.compact_revision, may_hash=False)
        self._save_entry(entry)
        return self._encode_description(Description())

    def replace(self, request: ChangeRequest, old: Replica) -> bytes:
        """Finishes an import as the successor of `old`, which the caller then deletes. Returns a Description."""
        # A watcher that has seen everything resumes at the old revision + 1, and fails only below the compact revision.
        revision = max(old._store.revision, request.revision) + 2
        require(max(revision, old.entry.epoch + 1) < catalog.MAX_NUMBER, "the revision or epoch is too large")
        request.action = ChangeRequest.FINISH_IMPORT
        self.change_entry(request.SerializeToString())
        self._store.mvcc.bump_revision_to(revision)
        self._store.compact_to(revision, may_hash=False)
        self._save_entry(catalog.successor_entry(self.entry, old.entry))
        return self._encode_description(Description())

    def retire(self, _body: bytes) -> bytes:
        """Retires the keyspace if it has been part of a replication."""
        if self.entry.version and self.entry.state != catalog.IMPORTING:
            self._save_entry(catalog.retired_entry(self.entry))
        return b""

    def replicate(self, body: bytes, progress: bytes = b"") -> steps.Reply:
        """ReplicateRequest to Description. `progress` is that of `WriteTxn`."""
        request = ReplicateRequest.FromString(body)
        catalog.check_version(self.entry, request.id, request.version)
        require(self.entry.state in (catalog.REPLICA, catalog.IMPORTING), "the keyspace is not a replica")
        is_staged = request.total_bytes > 0
        data = staging.assemble(self._store.database, request) if is_staged else request.data
        if data is None:
            return self._encode_description(Description())
        changes = _parse_changes(data)
        if progress or (self.entry.state == catalog.REPLICA and _is_one_large_revision(changes)):
            return self._replay_in_steps(changes.events, is_staged, progress)
        self._apply_changes(changes)
        return self._finish_changes(is_staged)

    def _replay_in_steps(self, events: Sequence[Event], is_staged: bool, progress: bytes) -> steps.Steps[list[bytes]]:
        if not progress:
            revisions = yield from plan_replay(self._store.mvcc, events)
            self._reject_if_alarmed(revisions)
        reply = self._store.begin_replay(map(write_of, events) if progress else revisions[0], progress)
        if not isinstance(reply, bytes):
            yield from reply
        return [self._finish_changes(is_staged)]

    def _finish_changes(self, is_staged: bool) -> bytes:
        """The chunks go last, because a restart needs them to continue."""
        if is_staged:
            staging.discard(self._store.database)
        return self._encode_description(Description())

    def _reject_if_alarmed(self, revisions: list[Revision], has_rows: bool = False) -> None:
        if (revisions or has_rows) and self._alarms.any_active:
            grows = has_rows or any(value is not None for writes in revisions for _, value, _ in writes)
            if (status := self._alarms.rejection(grows)) is not None:
                raise ApiError(status)

    def describe(self, body: bytes, response: Description) -> bytes:
        request = DescribeRequest.FromString(body)
        lessor, store = self._lessor, self._store
        response.keys = len(store.mvcc.current.index)
        response.lease_count, response.leased_keys = len(lessor), lessor.attached_keys
        response.alarms.extend([*self._alarms.active(), *self._alarms.inherited()])
        if request.users:
            response.users.CopyFrom(self._users.export())
        if request.leases:
            for lease_id, ttl_s in sorted(lessor.ttls(request.lease_ids or None).items()):
                response.leases.add(ID=lease_id, TTL=ttl_s)
        return self._encode_description(response)

    def _apply_changes(self, changes: Changes) -> None:
        store = self._store
        is_import = self.entry.state == catalog.IMPORTING
        rows = self._plan_import(changes) if is_import else []
        require(is_import or not (self.entry.name and changes.rows), "the keyspace is not importing")
        revisions = steps.run_to_end(plan_replay(store.mvcc, changes.events))
        self._reject_if_alarmed(revisions, bool(rows))
        if changes.compact_revision > store.revision + len(revisions):
            raise ApiError(errors.FUTURE_REV)
        if changes.leases:
            require(
                is_import or self.entry.attempt.phase in catalog.IN_PROGRESS, "leases are copied only during a cutover"
            )
            require(all(lease.ID and 0 < lease.TTL <= MAX_TTL_S for lease in changes.leases), "a lease is invalid")

        for writes in revisions:
            steps.finish(store.begin_replay(writes))
        for row in rows:
            add_row(store.mvcc, *row)
        if changes.HasField("compact_revision") and changes.compact_revision > store.compacted_revision:
            store.compact_to(changes.compact_revision)
        for lease in changes.leases:
            self._lessor.set_ttl(lease.ID, lease.TTL)
        if changes.HasField("users"):
            store.database.pending.update(self._users.replace(changes.users))
        if rows or changes.HasField("progress"):
            entry = CatalogEntry()  # a new message: an updated one never frees its old fields
            entry.CopyFrom(self.entry)
            if rows:
                entry.imported_row = rows[-1][0]
            if changes.HasField("progress"):
                entry.progress.CopyFrom(changes.progress)
            self._save_entry(entry)

    def _plan_import(self, changes: Changes) -> list[tuple[bytes, bytes, int, KeyValue]]:
        require(not changes.events and not changes.HasField("compact_revision"), "an import takes only rows")
        last = self.entry.imported_row
        if changes.rows and changes.after_row != last:
            raise ApiError(errors.OUT_OF_SEQUENCE)
        rows = []
        size_bytes = self._store.mvcc.history_bytes
        for message in changes.rows:
            row, kv = message.key, message.value
            require(row[:MARK_BYTES] > last, "the rows of the file are not in order")
            try:
                rows.append((row, kv, *parse_untrusted_row(row, kv)))
            except CorruptFile as error:
                raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: the file is damaged: {error}")) from None
            last = row
            size_bytes += len(kv)
        if 0 < self.entry.settings.quota_bytes < size_bytes:
            raise ApiError(errors.NO_SPACE)
        return rows

    def _fail_over(self, lease_ids: set[int], bump: int) -> None:
        """Drops leases with their keys, so that no client holds a lock whose key was lost, and bumps the revision."""
        lessor, store = self._lessor, self._store
        revision = store.revision + bump
        store.delete_keys(sorted(key for lease_id in lease_ids for key in lessor.keys_of(lease_id)))
        for lease_id in filter(lessor.exists, lease_ids):
            lessor.revoke(lease_id)
        store.mvcc.bump_revision_to(max(revision, store.revision + 1))
        store.compact_to(store.revision)

    def _save_entry(self, entry: CatalogEntry) -> None:
        self.entry = entry
        self._store.database.pending[catalog.ROW] = entry.SerializeToString(deterministic=True)
        self.rejection = REJECTIONS.get(entry.state)
        if self.rejection is not None:
            self._lessor.paused = True
        elif self._lessor.paused:
            self._lessor.resume()

    def _encode_description(self, response: Description) -> bytes:
        response.entry.CopyFrom(self.entry)
        response.compact_revision = self._store.compacted_revision
        response.users.revision, response.users.enabled = self._users.revision, self._users.enabled
        return self._store.header() + response.SerializeToString()


def _parse_changes(data: bytes) -> Changes:
    try:
        changes = Changes.FromString(data)
        _check_users(changes.users)
    except (DecodeError, UnicodeDecodeError) as error:
        raise ApiError(unmarshal_error(error)) from None
    return changes


def _is_one_large_revision(changes: Changes) -> bool:
    """A replicator keeps all other changes small, and sends such a revision alone."""
    events = changes.events
    is_large = len(events) > steps.STEP_ROWS and len(changes.ListFields()) == 1
    return is_large and events[0].kv.mod_revision == events[-1].kv.mod_revision


def _check_users(users: Users) -> None:
    """Raises ApiError, DecodeError and UnicodeDecodeError."""
    require(users.revision < catalog.MAX_NUMBER, "the auth revision is too large")
    for kind, messages in ((StoredUser, users.users), (StoredRole, users.roles)):
        for message in messages:
            kind.FromString(message.SerializeToString())  # it has further fields, which may be malformed
    names = [*(user.name for user in users.users), *(role.name for role in users.roles)]
    require(all(name.decode() for name in names), "a user or role has no name")
