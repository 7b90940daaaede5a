"""A keyspace's part in replication: its catalog entry, and the operator's requests that change it or the keyspace."""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.errors import ApiError, unmarshal_error
from kvorum.node.apply.machine import catalog, staging
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.catalog import require
from kvorum.node.apply.machine.lessor import MAX_TTL_S, UNKNOWN_TTL, Lessor
from kvorum.node.apply.mvcc.replay import plan_replay
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.links.requests import REJECTIONS, Op
from kvorum.pb.operator_pb2 import (
    CatalogEntry,
    ChangeRequest,
    Changes,
    DescribeRequest,
    Description,
    ReplicateRequest,
    Users,
)

IN_ANY_STATE: Final = frozenset(
    {
        *(Op.CATALOG_CHANGE, Op.REPLICATE, Op.RETIRE_ALL, Op.DESCRIBE, Op.LEADER_BARRIER),
        *(Op.AUTHENTICATE, Op.AUTH_STATUS, Op.PASSWORD, Op.TOKEN, Op.IS_ROOT, Op.IS_USER, Op.MAY_READ),
        *(Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE, Op.MEMBER_LIST),
        *(Op.PUBLISH, Op.CLUSTER_VERSION, Op.DOWNGRADE, Op.DOWNGRADE_VALIDATE),
        *(Op.ALARM, Op.HASH, Op.HASH_KV, Op.DEFRAGMENT, Op.STREAM_CREDIT),
    }
)
"""All other operations require an active keyspace."""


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

    def check(self, op: int) -> None:
        """Raises the rejection if the operation requires an active keyspace."""
        if self.rejection is not None and op not in IN_ANY_STATE:
            raise ApiError(self.rejection)

    def change(self, body: bytes) -> bytes:
        """ChangeRequest to Description."""
        request = ChangeRequest.FromString(body)
        lessor, store = self._lessor, self._store
        ttls = lessor.ttls()
        unknown = {lease_id for lease_id, ttl_s in ttls.items() if ttl_s == UNKNOWN_TTL}
        entry = catalog.transition(self.entry, request, store.revision, len(ttls) - len(unknown))
        staging.discard(store.database)
        if request.action == ChangeRequest.ABORT:
            for lease_id in ttls:
                if lessor.keys_of(lease_id):
                    lessor.set_ttl(lease_id, UNKNOWN_TTL)
                else:
                    lessor.revoke(lease_id)
        elif request.action == ChangeRequest.PROMOTE:
            for lease_id in unknown:  # the source lacks them too, so their keys would never have expired
                for key in list(lessor.keys_of(lease_id)):
                    store.keyspace.make_permanent(key)
        elif request.action == ChangeRequest.FORCE:
            self._fail_over(unknown if request.keep_leases else set(ttls), request.bump_revision)
        self._save(entry)
        return self._respond(Description())

    def retire(self, _body: bytes) -> bytes:
        """Retires the keyspace if it has been part of a replication."""
        if self.entry.version:
            self._save(catalog.retired(self.entry))
        return b""

    def replicate(self, body: bytes) -> bytes:
        """ReplicateRequest to Description."""
        request = ReplicateRequest.FromString(body)
        catalog.check_version(self.entry, request.id, request.version)
        require(self.entry.state == catalog.REPLICA, "the keyspace is not a replica")
        if not request.total_bytes:
            self._apply(request.data)
        elif (data := staging.assemble(self._store.database, request)) is not None:
            self._apply(data)
            staging.discard(self._store.database)
        return self._respond(Description())

    def describe(self, body: bytes, quota_bytes: int, max_request_bytes: int) -> bytes:
        """DescribeRequest to Description."""
        request = DescribeRequest.FromString(body)
        lessor, store = self._lessor, self._store
        response = Description(
            users=self._users.export() if request.users else None,
            used_bytes=store.sizes()[1],
            quota_bytes=quota_bytes,
            max_request_bytes=max_request_bytes,
            keys=len(store.keyspace.current.index),
            lease_count=len(lessor),
            leased_keys=lessor.attached,
            alarms=self._alarms.active(),
        )
        if request.leases:
            for lease_id, ttl_s in sorted(lessor.ttls().items()):
                response.leases.add(ID=lease_id, TTL=ttl_s)
        return self._respond(response)

    def _apply(self, data: bytes) -> None:
        store = self._store
        try:
            changes = Changes.FromString(data)
            _check_users(changes.users)
        except (DecodeError, UnicodeDecodeError) as error:
            raise ApiError(unmarshal_error(error)) from None
        revisions = plan_replay(store.keyspace, changes.events)
        if revisions and self._alarms.any_active:
            grows = any(value is not None for writes in revisions for _, value, _ in writes)
            if (status := self._alarms.refusal(grows)) is not None:
                raise ApiError(status)
        if changes.compact_revision > store.revision + len(revisions):
            raise ApiError(errors.FUTURE_REV)
        if changes.leases:
            require(self.entry.attempt.phase in catalog.IN_PROGRESS, "leases are copied only during a cutover")
            require(all(one.ID and 0 < one.TTL <= MAX_TTL_S for one in changes.leases), "a lease is invalid")

        store.replay(revisions)
        if changes.HasField("compact_revision") and changes.compact_revision > store.compacted_revision:
            store.compact_to(changes.compact_revision)
        for lease in changes.leases:
            self._lessor.set_ttl(lease.ID, lease.TTL)
        if changes.HasField("users"):
            store.database.pending.update(self._users.replace(changes.users))
        if changes.HasField("progress"):
            entry = CatalogEntry()  # a new message: an updated one never frees its old fields
            entry.CopyFrom(self.entry)
            entry.progress.CopyFrom(changes.progress)
            self._save(entry)

    def _fail_over(self, lease_ids: set[int], bump: int) -> None:
        """Drops leases with their keys, so that no client holds a lock whose key was lost, and bumps the revision."""
        lessor, store = self._lessor, self._store
        revision = store.revision + bump
        store.delete_keys(sorted(key for lease_id in lease_ids for key in lessor.keys_of(lease_id)))
        for lease_id in filter(lessor.exists, lease_ids):
            lessor.revoke(lease_id)
        store.keyspace.skip_to(max(revision, store.revision + 1))
        store.compact_to(store.revision)

    def _save(self, entry: CatalogEntry) -> None:
        self.entry = entry
        self._store.database.pending[catalog.ROW] = entry.SerializeToString(deterministic=True)
        self.rejection = REJECTIONS.get(entry.state)
        if self.rejection is not None:
            self._lessor.paused = True
        elif self._lessor.paused:
            self._lessor.resume()

    def _respond(self, response: Description) -> bytes:
        response.entry.CopyFrom(self.entry)
        response.compact_revision = self._store.compacted_revision
        response.users.revision, response.users.enabled = self._users.revision, self._users.enabled
        return self._store.header() + response.SerializeToString()


def _check_users(users: Users) -> None:
    """Raises ApiError and UnicodeDecodeError."""
    require(users.revision < catalog.MAX_NUMBER, "the auth revision is too large")
    names = [*(user.name for user in users.users), *(role.name for role in users.roles)]
    require(all(name.decode() for name in names), "a user or role has no name")
