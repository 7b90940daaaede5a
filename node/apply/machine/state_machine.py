"""The replicated state machine: applies Raft log entries in order and produces the responses.

It is deterministic: the same entries give the same bytes on every member and every replay, with no clock, randomness or
other process state involved. Requests are validated before they are proposed, and can fail only with an API error
before their first write. Any other exception stops the member and names the entry and the request within it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Final, Protocol

from google.protobuf.message import Message

from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.guard import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.downgrade import execute_downgrade
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.replica import Replica
from kvorum.node.apply.mvcc.database import CATALOG_FORMAT, POINTERS_FORMAT, USERS_FORMAT, Cursor
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.capabilities import VALUE_POINTERS, release_of
from kvorum.node.check import has_put
from kvorum.node.guarded_txn import guarded_put
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, Process
from kvorum.node.links.requests import (
    ACCESS,
    AUTHENTICATED,
    MORE,
    OWN,
    RECORD,
    REPLY,
    USERS_SEQUENCE,
    AuthMethod,
    Batch,
    Op,
    batches,
    pack_user,
)
from kvorum.node.links.stats import Histogram, histogram
from kvorum.node.membership import Membership
from kvorum.node.raft.core.change import decode_change
from kvorum.node.raft.core.messages import EntryType
from kvorum.pb.internal_pb2 import Login, MemberChange
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AuthDisableRequest,
    AuthEnableRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleDeleteRequest,
    AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest,
    AuthUserAddRequest,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
    CompactionRequest,
    DowngradeRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    MemberAddResponse,
    MemberListResponse,
    PutRequest,
    TxnRequest,
)

NOSPACE_REFUSES: Final = frozenset({Op.PUT, Op.LEASE_GRANT})
"""Operations that NOSPACE rejects, besides transactions with a put (MA13)."""

CORRUPT_REFUSES: Final = frozenset({Op.PUT, Op.DELETE_RANGE, Op.TXN, Op.COMPACT, Op.LEASE_GRANT, Op.LEASE_REVOKE})
"""Operations that CORRUPT rejects: all that modify keys or leases (MA16)."""

PUT: Final = int(Op.PUT)
COMPACT: Final = int(Op.COMPACT)
NORMAL: Final = int(EntryType.NORMAL)
APPLY: Final = int(Process.APPLY)
"""Plain ints, because they are compared for every request or batch."""

USER_CHANGES: Final[dict[int, type[Message]]] = {
    Op.AUTH_ENABLE: AuthEnableRequest,
    Op.AUTH_DISABLE: AuthDisableRequest,
    Op.USER_ADD: AuthUserAddRequest,
    Op.USER_DELETE: AuthUserDeleteRequest,
    Op.USER_CHANGE_PASSWORD: AuthUserChangePasswordRequest,
    Op.USER_GRANT_ROLE: AuthUserGrantRoleRequest,
    Op.USER_REVOKE_ROLE: AuthUserRevokeRoleRequest,
    Op.ROLE_ADD: AuthRoleAddRequest,
    Op.ROLE_DELETE: AuthRoleDeleteRequest,
    Op.ROLE_GRANT_PERMISSION: AuthRoleGrantPermissionRequest,
    Op.ROLE_REVOKE_PERMISSION: AuthRoleRevokePermissionRequest,
}
"""Operations that modify users and roles; their responses contain only a header."""

CHANGES_CHECKS: Final = frozenset({Op.ALARM, Op.AUTH_ENABLE, Op.AUTH_DISABLE, Op.CATALOG_CHANGE, Op.RETIRE_ALL})
"""Operations that change which checks later requests need."""

SLICE_BYTES: Final = 24 << 10
REQUEST_BYTES: Final = 100
"""Slice size limit (1 to 5 ms of work), and the overhead charged per request on top of its body."""

Replies = dict[int, list[bytes]]
"""Packed replies by originating process."""


Handler = Callable[[bytes], bytes]
"""Takes a record's body, returns the reply; raises ApiError."""

Handlers = dict[int, Handler]
"""By op."""

CheckedHandler = Callable[[bytes, int, bytes, Handler], bytes]
"""Takes the caller (`pack_user`), the op, the body, and the handler to run if the request is allowed."""


class BrokenInvariant(Exception):
    """A committed request could not be applied. The member stops, because skipping it would cause divergence."""


class CompactionWaiters(Protocol):
    """Holds the responses to physical compactions until their rows are deleted (C7)."""

    def wait(self, origin: int, sequence: int, reply: bytes) -> None:
        """Sends `reply` to request `sequence` of `origin` when the current compaction finishes."""


class StateMachine:
    """The replicated state (store, leases, members, alarms), modified only by `step`.

    `load` takes a frame of entries and `step` applies a slice of it. `cursor` can be committed between any two steps,
    even within an entry.
    """

    def __init__(
        self,
        *,
        member_id: int,
        incarnation: int,
        store: Store,
        lessor: Lessor,
        membership: Membership,
        alarms: Alarms,
        users: AuthStore,
        physical: CompactionWaiters,
        logged_in: Callable[[str, bytes], None] = lambda _token, _user: None,
        apart: Callable[[int, Handler], Handler] = lambda _op, handler: handler,
        fronts: Iterable[int] = (),
        guard: Authorizer | None = None,
        may_grow: Callable[[TxnRequest], bool] = has_put,
    ) -> None:
        """`logged_in` receives each new token and its packed user. `apart` can wrap all handlers except put's to time
        them. `fronts` are notified when `access` changes. `guard` (permissions) and `may_grow`
        (NOSPACE) can be replaced to replay etcd's WAL."""
        self.store = store
        self.lessor = lessor
        self.membership = membership
        membership.store_format = store.database.format
        self.alarms = alarms
        self.users = users
        self.replica = Replica(store, lessor, users, alarms)
        self._access = self.access
        self._rights = users.rights
        self.guard = guard or Authorizer(users, lessor)
        self._may_grow = may_grow
        self.applied_index = store.cursor.index
        self.applied_term = store.cursor.term
        self.replies: Replies = {}
        self.requests = 0
        """Requests executed since the process started."""
        self.failed: dict[int, int] = {}
        """Failed requests by op; the consumer clears it."""
        self.granted = 0
        self.granted_ttl_s: Histogram = histogram("etcd_debugging_lease_ttl_total")
        self.revoked = 0
        """Count of revoked leases."""
        self.txns = 0
        self._requests_done = 0  # of the entry after applied_index
        self._resume_at = store.cursor.requests_done
        self._frame: Iterator[None] | None = None
        self._mine = (member_id, incarnation)
        self._physical = physical
        self._logged_in = logged_in
        self._fronts = tuple(fronts)
        handlers: Handlers = {
            Op.DELETE_RANGE: store.delete_range,
            Op.TXN: self._txn,
            Op.COMPACT: store.compact,
            Op.LEASE_GRANT: self._lease_grant,
            Op.LEASE_REVOKE: self._lease_revoke,
            Op.ALARM: self._alarm,
            Op.PUBLISH: self._publish,
            Op.CLUSTER_VERSION: self._cluster_version,
            Op.AUTHENTICATE: self._authenticate,
            **{op: partial(self._change_users, request) for op, request in USER_CHANGES.items()},
            Op.DOWNGRADE: self._downgrade,
            Op.LEASE_CHECKPOINT: self._lease_checkpoint,
            Op.CATALOG_CHANGE: partial(self._replication, self.replica.change),
            Op.REPLICATE: partial(self._replication, self.replica.replicate),
            Op.RETIRE_ALL: partial(self._replication, self.replica.retire),
        }
        self._handlers = {Op.PUT: store.put, **{op: apart(op, handler) for op, handler in handlers.items()}}
        self._change_handlers: Handlers = {
            op: apart(op, partial(self._change_members, op))
            for op in (Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE)
        }

    @property
    def cursor(self) -> Cursor:
        """The position in the log, to be committed together with the changes."""
        return Cursor(self.applied_index, self._requests_done, self.applied_term)

    @property
    def access(self) -> tuple[bool, int]:
        """The fields of ACCESS."""
        return self.users.enabled, self.replica.entry.state

    @property
    def busy(self) -> bool:
        """Whether the loaded frame still has unapplied requests."""
        return self._frame is not None

    def load(self, frame: bytes) -> None:
        """Loads the next frame of entries for `step`."""
        assert self._frame is None, "the frame before is not executed"
        self._frame = self._execute(frame)

    def step(self) -> bool:
        """Applies a slice of the frame; returns True after the last one.

        Replies to this generation's requests accumulate in `replies`. Raises BrokenInvariant.
        """
        assert self._frame is not None, "no frame was loaded"
        done = next(self._frame, self) is self
        if done:
            self._frame = None
        self._add_rows(self.lessor.drain_rows())
        return done

    def _execute(self, frame: bytes) -> Iterator[None]:
        """Applies the entries of a frame, yielding between slices."""
        spent = 0
        at = HEADER_BYTES
        while at < len(frame):
            index, term, type_, length = ENTRY_HEADER.unpack_from(frame, at)
            at += ENTRY_HEADER.size
            assert index == self.applied_index + 1, f"entry {index} came after {self.applied_index}"
            if type_ == NORMAL:
                for batch in batches(frame, at, at + length):
                    spent = yield from self._execute_batch(frame, index, batch, self._handlers, spent)
            elif type_ == EntryType.FOUNDING:
                self._add_rows(self.membership.found(frame[at : at + length]))
            else:  # Raft's internal changes, such as leaving a joint configuration, have no context
                try:
                    change = decode_change(frame[at : at + length])
                except ValueError as error:
                    raise BrokenInvariant(f"entry {index}: {error}") from error
                assert not self._resume_at, "raft was told of members that had changed within an entry"
                for batch in batches(change.context):
                    spent = yield from self._execute_batch(change.context, index, batch, self._change_handlers, spent)
            at += length
            assert not self._resume_at, f"entry {index} has fewer requests than were executed of it before"
            self.applied_index = index
            self.applied_term = term
            self._requests_done = 0

    def _execute_batch(
        self, data: bytes, index: int, batch: Batch, handlers: Handlers, spent: int
    ) -> Generator[None, None, int]:
        """Applies one batch, yielding between slices. Takes and returns the cost of the current slice so far."""
        mine = (batch.member, batch.incarnation) == self._mine
        replies = self.replies.setdefault(batch.origin, []) if mine else []
        unpack = RECORD.unpack_from
        pack_reply = REPLY.pack
        record_bytes = RECORD.size
        sequence = batch.first_sequence
        begun = sequence - self._requests_done  # the sequence minus the request's position in the entry
        at = batch.records_at
        execute = self._checked()
        is_own = OWN if batch.origin == APPLY else b""
        while at < batch.end:
            length, op, flags, user_bytes = unpack(data, at)
            at += record_bytes
            if self._resume_at:  # applied and committed before this process started
                self._resume_at -= 1
                at += length
                sequence += 1
                continue
            if spent > SLICE_BYTES:
                spent = 0
                self._requests_done = sequence - begun
                yield
                replies = self.replies.setdefault(batch.origin, []) if mine else []
            spent += length + REQUEST_BYTES
            asked_by = data[at : at + user_bytes] if user_bytes else b""
            body = data[at + user_bytes : at + length]
            at += length
            try:
                if flags:
                    assert flags <= AUTHENTICATED, f"a record has flags {flags}, which this release does not know"
                handler = handlers[op]
                reply = handler(body) if execute is None else execute(is_own or asked_by, op, body, handler)
            except ApiError as error:
                self.failed[op] = self.failed.get(op, 0) + 1
                code, text = error.status
                message = text.encode()
                replies.append(pack_reply(sequence, len(message), code) + message)
            except Exception as error:
                place = f"entry {index}, request {sequence - begun} (op {op}, {length} bytes)"
                raise BrokenInvariant(f"{place}: {error!r}") from error
            else:
                if op == COMPACT and mine and CompactionRequest.FromString(body).physical:
                    self._physical.wait(batch.origin, sequence, reply)
                elif mine:
                    replies.append(pack_reply(sequence, len(reply), 0) + reply)
                if op in CHANGES_CHECKS:
                    execute = self._checked()
            sequence += 1
            self.requests += 1
        self._requests_done = sequence - begun
        return spent

    def _add_rows(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        self.store.database.pending.update(rows)

    def check_read(self, op: int, asks: bytes, body: bytes) -> None:
        """Authorizes a read-only request for the caller `asks` (`pack_user`). Raises ApiError."""
        self.replica.check(op)
        if self.users.enabled:
            self.guard.check(op, asks, body)

    def _checked(self) -> CheckedHandler | None:
        """The wrapper that checks each request before execution, or None if no check is needed."""
        if self.alarms.any_active or self.replica.rejection:
            return self._execute_restricted
        return self._execute_authorized if self.users.enabled else None

    def _execute_restricted(self, asks: bytes, op: int, body: bytes, handler: Handler) -> bytes:
        """Alarms are checked before permissions (P1)."""
        self.replica.check(op)
        if op in CORRUPT_REFUSES:
            self._refuse_under_alarm(op, body)
        return self._execute_authorized(asks, op, body, handler) if self.users.enabled else handler(body)

    def _execute_authorized(self, asks: bytes, op: int, body: bytes, handler: Handler) -> bytes:
        """Executes the request if the caller has permission."""
        if op != PUT:
            self.guard.check(op, asks, body)
            return handler(body)
        request = PutRequest.FromString(body)  # the hot path: parse only once
        rights = self._rights(asks)
        key = request.key
        lease = request.lease
        if lease or not rights.for_put(key) & 1 or request.prev_kv:
            self.guard.check_put(rights, request)
        return self.store.put(body, (request, key, lease))

    def _refuse_under_alarm(self, op: int, body: bytes) -> None:
        grows = op in NOSPACE_REFUSES or (op == Op.TXN and self._may_grow(TxnRequest.FromString(body)))
        status: Status | None = self.alarms.refusal(grows)
        if status is not None:
            raise ApiError(status)

    def _txn(self, body: bytes) -> bytes:
        self.txns += 1
        fields = guarded_put(body)
        return (fields is not None and self.store.guarded_put(fields)) or self.store.txn(body)

    def _lease_grant(self, body: bytes) -> bytes:
        request = LeaseGrantRequest.FromString(body)
        self.lessor.grant(request.ID, request.TTL)
        self.granted += 1
        self.granted_ttl_s.observe(request.TTL)
        return self.store.header() + LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString()

    def _lease_revoke(self, body: bytes) -> bytes:
        self.store.delete_keys(self.lessor.revoke(LeaseRevokeRequest.FromString(body).ID))
        self.revoked += 1
        return self.store.header()

    def _lease_checkpoint(self, body: bytes) -> bytes:
        for found in LeaseCheckpointRequest.FromString(body).checkpoints:
            self.lessor.checkpoint(found.ID, found.remaining_TTL)
        return self.store.header()

    def _alarm(self, body: bytes) -> bytes:
        alarms, rows = self.alarms.execute(AlarmRequest.FromString(body))
        self._add_rows(rows)
        return self.store.header() + AlarmResponse(alarms=alarms).SerializeToString()

    def _change_users(self, request: type[Message], body: bytes) -> bytes:
        self._add_rows(self.users.execute(request.FromString(body)))
        self.store.database.need_format(USERS_FORMAT)
        self.membership.note_store_format(self.store.database.format)
        self._report_access()
        return self.store.header()

    def _replication(self, handler: Handler, body: bytes) -> bytes:
        reply = handler(body)
        database = self.store.database
        if self.replica.entry.version and database.format < CATALOG_FORMAT:
            if database.format < POINTERS_FORMAT:
                self.store.migration.begin(has_keys=self.store.revision > 1)
            database.need_format(CATALOG_FORMAT)
            self.membership.note_store_format(database.format)
        self._report_access()
        return reply

    def _report_access(self) -> None:
        """Notifies the fronts of a change, ahead of the current request's reply and all later ones."""
        if self._access != self.access:
            self._access = self.access
            notice = REPLY.pack(USERS_SEQUENCE, ACCESS.size, MORE) + ACCESS.pack(*self._access)
            for front in self._fronts:
                self.replies.setdefault(front, []).append(notice)

    def _authenticate(self, body: bytes) -> bytes:
        """Issues a token after a verified login; its suffix is the entry's index (A10)."""
        login = Login.FromString(body)
        self.users.check_login(login.name, login.hash)
        # A client may take a replica's token to the source. etcd would wait for the index, but rejects a third part.
        mark = ".standby" if self.replica.rejection else ""
        token = f"{login.prefix}{mark}.{self.applied_index + 1}"
        self._logged_in(token, pack_user(login.name, self.users.revision, AuthMethod.LOGIN))
        return self.store.header() + AuthenticateResponse(token=token).SerializeToString()

    def _publish(self, body: bytes) -> bytes:
        self._add_rows(self.membership.publish(body))
        self._raise_format()
        return b""

    def _raise_format(self) -> None:
        """Members send each other their files, so the format rises only when every member has published support."""
        store, membership = self.store, self.membership
        releases = [release_of(membership.version_of(member.ID)) for member in membership.members()]
        supported = releases and all(release and VALUE_POINTERS.name in release.capabilities for release in releases)
        if supported and store.database.format < POINTERS_FORMAT:
            store.migration.begin(has_keys=store.revision > 1)
            membership.note_store_format(store.database.format)

    def _cluster_version(self, body: bytes) -> bytes:
        self._add_rows(self.membership.set_cluster_version(body))
        return b""

    def _downgrade(self, body: bytes) -> bytes:
        reply, rows = execute_downgrade(self.membership, DowngradeRequest.FromString(body))
        self._add_rows(rows)
        return self.store.header() + reply

    def _change_members(self, op: Op, body: bytes) -> bytes:
        """The four membership changes share a response format (M2); MemberAdd also returns the new member."""
        change = MemberChange.FromString(body)
        status = self.membership.check(op, change)
        if status is not None:
            raise ApiError(status)
        self._add_rows(self.membership.execute(op, change))
        self._raise_format()
        members = self.membership.members()
        if op == Op.MEMBER_ADD:
            reply = MemberAddResponse(member=self.membership.get(change.ID), members=members).SerializeToString()
        else:  # same wire format as MemberListResponse
            reply = MemberListResponse(members=members).SerializeToString()
        return self.store.header(0) + reply
