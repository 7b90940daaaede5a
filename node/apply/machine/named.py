"""The state machine's keyspaces: the catalog of the named ones, routing by address, and their joint commit."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from itertools import filterfalse, islice
from math import inf
from typing import Final

from google.protobuf.message import Message
from sortedcontainers import SortedList

from kvorum import errors
from kvorum.base.protocol import keyspaces
from kvorum.base.protocol.limits import MAX_KEYSPACES, MAX_USERS_BYTES
from kvorum.base.protocol.tombstones import is_tombstone
from kvorum.base.runtime.memory import shares
from kvorum.base.tenancy.tenant_settings import MAX_WEIGHT
from kvorum.errors import ApiError, Code, Status
from kvorum.node.apply.machine import alarms, catalog, lessor
from kvorum.node.apply.machine.catalog import require
from kvorum.node.apply.machine.context import ExecutionContext, Handlers
from kvorum.node.apply.machine.identities import IdentityIndex
from kvorum.node.apply.machine.keyspace_machine import USER_CHANGES, KeyspaceMachine
from kvorum.node.apply.machine.parking import LoggedRequest
from kvorum.node.apply.machine.released import ReleasedStore
from kvorum.node.apply.mvcc.current import CachePool
from kvorum.node.apply.mvcc.database import KEYSPACES_FORMAT, Cursor, Database
from kvorum.node.apply.mvcc.steps import Reply
from kvorum.node.apply.mvcc.store import EMPTY_BYTES, NamedStore
from kvorum.node.links import ops
from kvorum.node.links.ops import ALARMS
from kvorum.node.links.requests import (
    ACCESS,
    ADDRESS,
    AUTHENTICATED,
    DEFAULT_KEYSPACE_ID,
    DELETED,
    IN_KEYSPACE,
    INTERNAL_USER,
    MAX_NAME_BYTES,
    Op,
)
from kvorum.pb.operator_pb2 import (
    Catalog,
    CatalogEntry,
    ChangeRequest,
    CreateRequest,
    Description,
    ListRequest,
    Settings,
)
from kvorum.pb.rpc_pb2 import AlarmRequest, AlarmType, AuthRoleAddRequest

TABLE: Final = b"G"
"""Rows: TABLE + 8 bytes of ID -> LIVE, or PURGING until a deleted keyspace's rows are gone."""
LIVE: Final = b"l"
PURGING: Final = b"p"
CREATED: Final = b"N"
"""The row of the number of keyspaces ever created. It is the lower half of an ID, so no ID is used twice."""

MAX_ALARMS: Final = 64
"""Per keyspace, also under NOSPACE. It decides the outcome of logged requests, so a change needs a capability."""

LEASE_BYTES: Final = 256
"""Each lease counts this much toward the quota: about its size in memory."""

PAGE_ENTRIES: Final = 250
PAGE_BYTES: Final = 256 << 10
"""A few milliseconds of work."""
RECENT_CHANGES: Final = 250
"""A proxy that has missed more changes reads the whole catalog."""

_ADDRESS_BYTES: Final = ADDRESS.size
_KEEP_ALIVE: Final = int(Op.LEASE_KEEP_ALIVE)
_ACTIVATING: Final = (ChangeRequest.PROMOTE, ChangeRequest.FORCE, ChangeRequest.FINISH_IMPORT)
_MAY_SERVE: Final = (catalog.ACTIVE, catalog.FROZEN, catalog.REPLICA)
_GROWS_USERS: Final = frozenset(USER_CHANGES[op] for op in ops.having(ops.GROWS_USERS))


def keyspace_row(keyspace_id: int) -> bytes:
    return TABLE + keyspace_id.to_bytes(8)


def stored_ids(database: Database, state: bytes = LIVE) -> list[int]:
    return [int.from_bytes(row[1:]) for row, value in database.scan_table(TABLE) if value == state]


class NamedKeyspace(KeyspaceMachine):
    """A named keyspace. `entry` creates it; otherwise it is loaded."""

    store: NamedStore

    def __init__(self, owner: Keyspaces, keyspace_id: int, entry: CatalogEntry | None = None) -> None:
        default = owner.default
        leases = lessor.Lessor(clock=default.lessor)
        store = NamedStore(default.store, keyspace_id, leases, owner.caches)
        if entry is not None:
            store.database.pending[catalog.ROW] = entry.SerializeToString(deterministic=True)
        super().__init__(owner.context, store, leases, default.alarms)
        if self.replica.entry.id != keyspace_id:
            raise store.database.missing_row_error(catalog.ROW)
        self.id = keyspace_id
        self.name = self.replica.entry.name
        self.quota_bytes = 0
        self.digest = 0
        self.changed_index = 0
        self._owner = owner

    def _untimed_handlers(self) -> Handlers:
        return {
            **super()._untimed_handlers(),
            Op.CATALOG_CHANGE: self._change_catalog,
            Op.KEYSPACE_REPLACE: self._replace,
            Op.KEYSPACE_CONFIGURE: self._configure,
        }

    @property
    def used_bytes(self) -> int:
        """The size that the quota applies to: only the tenant's data."""
        return self.store.sizes()[1] - EMPTY_BYTES + len(self.lessor) * LEASE_BYTES

    def usage(self, _quota_bytes: int = 0, /) -> Description:
        usage = self._describe_usage(self.used_bytes, self.quota_bytes)
        usage.writes, usage.reads = self.writes, self.reads
        return usage

    def check_read(self, op: int, caller: bytes, body: bytes) -> None:
        if self.is_deleted:
            raise ApiError(errors.NO_KEYSPACE)
        super().check_read(op, caller, body)
        if op == _KEEP_ALIVE:
            self._owner._renewed[self] = None

    def _change_catalog(self, body: bytes) -> bytes:
        action = ChangeRequest.FromString(body).action
        if action in _ACTIVATING and any(copy is not self for copy in self._owner.serving_copies(self.name)):
            raise ApiError(errors.KEYSPACE_EXISTS)
        before = self.replica.entry
        reply = self.replica.change_entry(body)
        if action == ChangeRequest.DELETE:
            self._delete()
        else:
            quota_before = self.quota_bytes or inf
            self._owner.reindex(self)
            if (self.quota_bytes or inf) > quota_before:  # the operator may lack a login in the keyspace
                self._disarm_no_space()
            self._notify_access_change()
        if action in (ChangeRequest.UPDATE, ChangeRequest.DELETE):
            self._owner.release_lost_names(before)
        return reply

    def _disarm_no_space(self) -> None:
        """The parked requests precede the new quota in the log. So the alarms stay in force for them, and those that
        they raise are disarmed too."""
        member_ids = {alarm.memberID for alarm in self.alarms.active(AlarmType.NOSPACE)}
        for parked in self.queue.requests if self.queue is not None else ():
            if parked.op == Op.ALARM:
                member_ids.add(AlarmRequest.FromString(self._context.parking.body_of(parked)).memberID)
        for member_id in sorted(member_ids):
            disarm = AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=member_id, alarm=AlarmType.NOSPACE)
            if self.queue is None:
                self.add_rows(self.alarms.execute(disarm)[1])
            else:
                self._park_own_alarm_request(disarm.SerializeToString())

    def _park_own_alarm_request(self, body: bytes) -> None:
        """Appends a part of the current request to the queue, as a request without a client."""
        assert self.queue is not None
        caller = ADDRESS.pack(self.id, keyspaces.ANY_EPOCH) + INTERNAL_USER
        request = LoggedRequest(self._context.request_index, 0, Op.ALARM, AUTHENTICATED | IN_KEYSPACE, caller, body)
        request.holds = ((ALARMS, None),)
        request.parked_at = self.queue.requests[-1].parked_at
        self._context.parking.add(self, request)

    def _configure(self, body: bytes) -> bytes:
        request = ChangeRequest.FromString(body)
        require(request.action == ChangeRequest.UPDATE, "only an update has settings")
        catalog.check_version(self.replica.entry, request.id, request.version)
        self._owner.identities.check(self.name, request.settings)
        return self._change_catalog(body)

    def _replace(self, body: bytes) -> bytes:
        request = ChangeRequest.FromString(body)
        catalog.check_version(self.replica.entry, request.id, request.version)
        old = self._owner.check_replaceable(self.name, request.replaces)
        reply = self.replica.replace(request, old.replica)
        delete = ChangeRequest(action=ChangeRequest.DELETE, id=old.id, version=old.replica.entry.version)
        address = ADDRESS.pack(old.id, keyspaces.ANY_EPOCH)
        self._owner.execute(address + INTERNAL_USER, Op.CATALOG_CHANGE, delete.SerializeToString())
        self._owner.reindex(self)
        self._notify_access_change()
        return reply

    def _delete(self) -> None:
        self.is_deleted = True
        self._owner.remove(self)
        self._context.notify_fronts(ACCESS.pack(False, DELETED) + self.address)
        self.handlers.clear()
        self.authorizer.close()
        self.users.close()

    def _alarm(self, body: bytes) -> bytes:
        request = AlarmRequest.FromString(body)
        # A full table must not keep out the alarm of the quota.
        is_first_no_space = request.alarm == AlarmType.NOSPACE and not self.alarms.active(AlarmType.NOSPACE)
        if request.action == AlarmRequest.ACTIVATE and not is_first_no_space:
            require(len(self.alarms.active()) < MAX_ALARMS, f"a keyspace has at most {MAX_ALARMS} alarms")
        return super()._alarm(body)

    def _change_users(self, request: type[Message], body: bytes) -> bytes:
        if request in _GROWS_USERS:
            require(self.users.size_bytes < MAX_USERS_BYTES, f"users and roles are limited to {MAX_USERS_BYTES} bytes")
        if request is AuthRoleAddRequest:  # a cluster snapshot stores the name as a key, whose size is limited
            name = AuthRoleAddRequest.FromString(body).name
            require(len(name.encode()) <= MAX_NAME_BYTES, f"a role name is limited to {MAX_NAME_BYTES} bytes")
        return super()._change_users(request, body)


class Keyspaces:
    """The default keyspace and the named ones.

    Nothing costs time for an idle named keyspace, because `touch` records those that need a commit or other follow-up.
    The default one always gets both: its store holds the cursor, and its lessor is the clock of the others.
    """

    def __init__(self, context: ExecutionContext, default: KeyspaceMachine) -> None:
        self.context = context
        self.default = default
        self.caches = CachePool(shares.row_cache)
        self.named: dict[int, NamedKeyspace] = {}
        self.has_updates = False
        self.reclaims = 0
        """Finished compactions and purges, which leave garbage in the files."""
        self._touched: dict[NamedKeyspace, None] = {}
        self._changed: dict[NamedKeyspace, None] = {}
        self._renewed: dict[NamedKeyspace, None] = {}
        self._database = default.store.database
        self._ids = SortedList()
        self._tombstones: set[int] = set()
        self._by_name: dict[str, list[NamedKeyspace]] = {}
        self._active: dict[bytes, NamedKeyspace] = {}  # by address
        self._dirty: dict[NamedKeyspace, None] = {}
        self._digest = 0
        self._recent_changes: deque[tuple[int, str]] = deque(maxlen=RECENT_CHANGES)  # the digest before, and the name
        self.identities = IdentityIndex()
        self.released = ReleasedStore(context, self._database)
        if self._database.format >= KEYSPACES_FORMAT:
            for keyspace_id in stored_ids(self._database):
                self._add(NamedKeyspace(self, keyspace_id))

    def get(self, keyspace_id: int) -> KeyspaceMachine | None:
        return self.default if keyspace_id == DEFAULT_KEYSPACE_ID else self.named.get(keyspace_id)

    def take_updates(self) -> tuple[dict[NamedKeyspace, None], dict[NamedKeyspace, None]]:
        """Since the last call: the keyspaces that were loaded, created or deleted or whose entry has changed, and
        those that have executed a request."""
        updates = self._changed, self._touched
        index = self.context.dispatched_index
        for updated in updates:
            for keyspace in updated:
                keyspace.changed_index = index
        self._changed, self._touched, self.has_updates = {}, {}, False
        return updates

    def take_renewed(self) -> dict[NamedKeyspace, None]:
        renewed, self._renewed = self._renewed, {}
        return renewed

    def used_bytes(self) -> int:
        return sum(keyspace.store.sizes()[1] for keyspace in (self.default, *self.named.values()))

    # requests

    def find(self, user: bytes, op: int) -> NamedKeyspace:
        """The keyspace at the address that starts a record's user field. Raises one of NOT_ACTIVE."""
        found = self._active.get(user[:_ADDRESS_BYTES])
        if found is not None:
            return found
        keyspace_id, epoch = ADDRESS.unpack_from(user)
        found = self.named.get(keyspace_id)
        if found is None or epoch not in (keyspaces.ANY_EPOCH, found.replica.entry.epoch):
            raise ApiError(errors.NO_KEYSPACE)
        if epoch != keyspaces.ANY_EPOCH and op != Op.ACCESS:
            assert found.replica.rejection is not None
            raise ApiError(found.replica.rejection)
        return found

    def execute(self, user: bytes, op: int, body: bytes) -> Reply:
        """Executes a record with the flag IN_KEYSPACE. Raises ApiError."""
        keyspace = self.find(user, op)
        self.touch(keyspace)
        return keyspace.execute(user[_ADDRESS_BYTES:], op, body)

    def touch(self, keyspace: KeyspaceMachine) -> None:
        """The keyspace executes, continues or parks a request."""
        if isinstance(keyspace, NamedKeyspace):
            self._touched[keyspace] = self._dirty[keyspace] = None
            self.has_updates = True

    def with_id_of(self, user: bytes) -> NamedKeyspace | None:
        """As `find`, at any epoch and in any state."""
        return self.named.get(int.from_bytes(user[:8], "little"))

    def uncommitted_rows(self) -> dict[KeyspaceMachine, int]:
        return {keyspace: keyspace.store.mvcc.uncommitted_rows for keyspace in (self.default, *self._dirty)}

    def replace(self, body: bytes) -> Reply:
        """Executes KEYSPACE_REPLACE. With the flag IN_KEYSPACE, release 0.7.0 would skip it instead of stopping."""
        return self.execute(body[:_ADDRESS_BYTES] + INTERNAL_USER, Op.KEYSPACE_REPLACE, body[_ADDRESS_BYTES:])

    def configure(self, body: bytes) -> Reply:
        """Executes KEYSPACE_CONFIGURE, which is addressed like KEYSPACE_REPLACE."""
        return self.execute(body[:_ADDRESS_BYTES] + INTERNAL_USER, Op.KEYSPACE_CONFIGURE, body[_ADDRESS_BYTES:])

    def provision(self, body: bytes) -> bytes:
        """As `create`, which must accept any tenant settings, because earlier releases do."""
        request = CreateRequest.FromString(body)
        self.identities.check(request.name, request.settings)
        return self.create(body, is_staged=bool(request.replaces))

    def create(self, body: bytes, is_staged: bool = False) -> bytes:
        """CreateRequest to Description. A copy that `is_staged` is imported beside the one that it will replace."""
        request = CreateRequest.FromString(body)
        if not keyspaces.is_valid_name(request.name):
            raise ApiError(Status(Code.INVALID_ARGUMENT, f"kvorum: {keyspaces.NAME_RULE}"))
        catalog.check_settings(request.settings)
        require(request.nonce < 1 << 31 and (request.lineage or request.importing), "invalid nonce or lineage")
        copies = self._by_name.get(request.name, [])
        is_retry = any(copy.id >> 32 == request.nonce for copy in copies)
        if is_staged and not is_retry:
            require(request.importing, "only an import can replace a keyspace")
            self.check_replaceable(request.name, request.replaces)
        elif is_retry or any(self.serving_copies(request.name) if request.importing else copies):
            raise ApiError(errors.KEYSPACE_EXISTS)
        number = int.from_bytes(self._database.get(CREATED) or b"") + 1
        require(
            len(self.named) < MAX_KEYSPACES and number < 1 << 32, f"a cluster has at most {MAX_KEYSPACES} keyspaces"
        )
        if (status := alarms.Alarms((), self.default.alarms).rejection(grows=True)) is not None:
            raise ApiError(status)

        entry = CatalogEntry(
            id=request.nonce << 32 | number,
            name=request.name,
            lineage=request.lineage,
            version=1,
            settings=request.settings,
        )
        entry.state, entry.epoch = (catalog.IMPORTING, 0) if request.importing else (catalog.ACTIVE, 1)
        self.context.require_format(KEYSPACES_FORMAT)
        self._database.pending.update({CREATED: number.to_bytes(4), keyspace_row(entry.id): LIVE})
        keyspace = NamedKeyspace(self, entry.id, entry)
        self._add(keyspace)
        self._dirty[keyspace] = None
        return keyspace.replica.describe(b"", keyspace.usage())

    @property
    def digest(self) -> int:
        """A hash of the catalog, which changes with the version of any entry."""
        return self._digest

    def retire_all(self, _body: bytes) -> bytes:
        for keyspace in self.named.values():
            self._dirty[keyspace] = None
            keyspace.retire()
            self.reindex(keyspace)
        return self.default.retire()

    def list_page(self, body: bytes, free_bytes: int) -> bytes:
        request = ListRequest.FromString(body)
        response = Catalog(digest=self._digest, free_bytes=free_bytes, index=self.context.dispatched_index)
        hidden = set() if request.tombstones else self._tombstones
        response.total, users = len(self.named) - len(hidden), self.default.users
        if request.HasField("known_identities") and request.known_identities != users.identities_digest:
            response.identities.CopyFrom(users.identities)
            response.identities_digest = users.identities_digest
        response.released_digest = self.released.list.digest
        if request.HasField("released_after"):
            response.released.CopyFrom(self.released.list.page_after(request.released_after))
        if not request.HasField("known_digest") or request.known_digest != self._digest:
            if request.changes_only and request.HasField("known_digest") and not request.names:
                response.changed_names.extend(self._names_changed_since(request.known_digest))
            ids, size_bytes = self._ids, 0
            if names := request.names or response.changed_names:
                ids = SortedList({copy.id for name in names for copy in self._by_name.get(name, ())})
            elif 0 < (since := request.changed_since) <= response.index:
                response.partial = True
                ids = SortedList(
                    copy.id for copy in self.named.values() if copy.changed_index >= since or copy in self._touched
                )
            page = list(islice(filterfalse(hidden.__contains__, ids.irange(request.after_id + 1)), PAGE_ENTRIES + 1))
            for keyspace in map(self.named.__getitem__, page[:PAGE_ENTRIES]):
                if request.usage:
                    response.keyspaces.add().MergeFromString(keyspace.replica.describe(b"", keyspace.usage()))
                else:
                    response.keyspaces.add(entry=keyspace.replica.entry)
                size_bytes += keyspace.replica.entry.ByteSize()
                if size_bytes >= PAGE_BYTES:
                    break
            response.more = len(page) > len(response.keyspaces)
        return self.default.store.header() + response.SerializeToString()

    def _names_changed_since(self, digest: int) -> list[str]:
        """Empty if the digest is not a recent one."""
        names = set()
        for digest_before, name in reversed(self._recent_changes):
            names.add(name)
            if digest_before == digest:
                return sorted(names)
        return []

    # the catalog

    def settings_of(self, keyspace_id: int) -> Settings | None:
        keyspace = self.named.get(keyspace_id)
        return None if keyspace is None else keyspace.replica.entry.settings

    def serving_copies(self, name: str) -> Iterator[NamedKeyspace]:
        """The copy of this name that is active or frozen, if any."""
        return (
            copy for copy in self._by_name.get(name, ()) if copy.replica.entry.state in (catalog.ACTIVE, catalog.FROZEN)
        )

    def release_lost_names(self, before: CatalogEntry) -> None:
        """Releases the common names that a copy had before its update or deletion, unless another copy succeeds it.

        An unfinished import has never had clients, and a tombstone's names were released when it replaced the data.
        """
        if before.state == catalog.IMPORTING or is_tombstone(before):
            return
        entries = (copy.replica.entry for copy in self._by_name.get(before.name, ()))
        successors = [entry for entry in entries if entry.id == before.id or entry.state in _MAY_SERVE]
        kept = {name for entry in successors for name in entry.settings.common_names}
        lost = [name for name in before.settings.common_names if name not in kept]
        self.released.release(lost, before.name, is_replica=before.state == catalog.REPLICA)

    def check_replaceable(self, name: str, keyspace_id: int) -> NamedKeyspace:
        """The active copy that a restore replaces. Raises ApiError."""
        old = self.named.get(keyspace_id)
        is_active = old is not None and (old.name, old.replica.entry.state) == (name, catalog.ACTIVE)
        require(is_active, f'keyspace "{name}" was frozen, moved, deleted or replaced during the restore')
        return self.named[keyspace_id]

    def reindex(self, keyspace: NamedKeyspace) -> None:
        self._unindex(keyspace)
        entry = keyspace.replica.entry
        keyspace.address = ADDRESS.pack(entry.id, entry.epoch)
        keyspace.quota_bytes = entry.settings.quota_bytes
        keyspace.weight = min(entry.settings.weight, MAX_WEIGHT) or 1
        self.identities.add(entry.id, entry.name, entry.settings)
        identity = b"%d %d %d %d" % (entry.id, entry.version, entry.state, entry.epoch)
        keyspace.digest = int.from_bytes(blake2b(identity, digest_size=8).digest())
        self._digest ^= keyspace.digest
        if entry.state == catalog.ACTIVE:
            self._active[keyspace.address] = keyspace
        elif is_tombstone(entry):
            self._tombstones.add(entry.id)

    def remove(self, keyspace: NamedKeyspace) -> None:
        """Takes a keyspace out of the catalog. Its rows are purged in the background."""
        self._unindex(keyspace)
        del self.named[keyspace.id], self._dirty[keyspace], self._touched[keyspace]
        self._renewed.pop(keyspace, None)
        self._ids.remove(keyspace.id)
        self._by_name[keyspace.name].remove(keyspace)
        if not self._by_name[keyspace.name]:
            del self._by_name[keyspace.name]
        self.caches.remove(keyspace.store.mvcc.current)
        self._database.pending[keyspace_row(keyspace.id)] = PURGING

    def _add(self, keyspace: NamedKeyspace) -> None:
        self.named[keyspace.id] = keyspace
        self._ids.add(keyspace.id)
        self._by_name.setdefault(keyspace.name, []).append(keyspace)
        self.reindex(keyspace)

    def _unindex(self, keyspace: NamedKeyspace) -> None:
        self._active.pop(keyspace.address, None)
        self._tombstones.discard(keyspace.id)
        self.identities.remove(keyspace.id)
        self._recent_changes.append((self._digest, keyspace.name))
        self._digest ^= keyspace.digest
        self._changed[keyspace] = None
        self.has_updates = True

    def commit(self, cursor: Cursor) -> None:
        """Writes all uncommitted rows in the default keyspace's batch. Raises the database's error."""
        for keyspace in self._dirty:
            keyspace.add_rows(keyspace.lessor.drain_rows())
            keyspace.store.before_commit()
        self.default.store.commit(cursor)
        for keyspace in self._dirty:
            keyspace.store.after_commit()
        self._dirty.clear()
