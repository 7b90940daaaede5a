"""The replicated state machine: executes the log's entries in order, and says what to answer.

Deterministic: the same entries give the same bytes on every member and every replay. Nothing here reads a clock, draws
a number or depends on what else the process holds. What a request asks for was checked before it was logged; it can
fail only by the API's errors, found before its first write. Anything else that is raised stops the member, with the
index of the entry and the request's place in it.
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
from kvorum.node.apply.mvcc.database import POINTERS_FORMAT, USERS_FORMAT, Cursor
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.capabilities import VALUE_POINTERS, release_of
from kvorum.node.check import has_put
from kvorum.node.guarded_txn import guarded_put
from kvorum.node.links.frames import ENTRY_HEADER, HEADER_BYTES, Process
from kvorum.node.links.requests import (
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
"""What NOSPACE forbids besides a transaction that may put (MA13)."""

CORRUPT_REFUSES: Final = frozenset({Op.PUT, Op.DELETE_RANGE, Op.TXN, Op.COMPACT, Op.LEASE_GRANT, Op.LEASE_REVOKE})
"""What CORRUPT forbids: all that would change keys or leases (MA16)."""

PUT: Final = int(Op.PUT)
COMPACT: Final = int(Op.COMPACT)
NORMAL: Final = int(EntryType.NORMAL)
APPLY: Final = int(Process.APPLY)
"""Plain numbers, since they are compared for every request or batch."""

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
"""What changes users and roles; their replies are headers alone."""

CHANGES_CHECKS: Final = frozenset({Op.ALARM, Op.AUTH_ENABLE, Op.AUTH_DISABLE})
"""After these, requests are looked at otherwise than before."""

SLICE_BYTES: Final = 24 << 10
REQUEST_BYTES: Final = 100
"""A slice ends when the bodies of its requests, and so many bytes for each of them, come to this: 1 to 5 ms."""

Replies = dict[int, list[bytes]]
"""Packed replies by the process where the request began."""


Handler = Callable[[bytes], bytes]
"""Takes a record's body, returns the reply; raises ApiError."""

Handlers = dict[int, Handler]
"""By op."""

CheckedHandler = Callable[[bytes, int, bytes, Handler], bytes]
"""Takes who asks (`pack_user`), the op, the body, and the handler that executes it if it may be."""


class BrokenInvariant(Exception):
    """An agreed request could not be executed: the member stops, since skipping it would part it from the others."""


class CompactionWaiters(Protocol):
    """Answers that are held until a compaction's rows are gone (C7)."""

    def wait(self, origin: int, sequence: int, reply: bytes) -> None:
        """Send `reply` to the request `sequence` of `origin` when the compaction under way has ended."""


class StateMachine:
    """Store, leases, members and alarms, changed only by `step`.

    `load` takes a frame of entries, `step` executes some of it; a commit of `cursor` fits between any two steps, also
    in the middle of an entry.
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
        """`logged_in` is told of each new token and whose it is (`pack_user`). `apart` may wrap the handlers of all
        requests but puts, to see how long each takes. `fronts` are told when users are turned on or off.
        `guard` looks at rights, `may_grow` at what NOSPACE refuses: a log that is not ours may want others."""
        self.store = store
        self.lessor = lessor
        self.membership = membership
        membership.store_format = store.database.format
        self.alarms = alarms
        self.users = users
        self._rights = users.rights
        self.guard = guard or Authorizer(users, lessor)
        self._may_grow = may_grow
        self.applied_index = store.cursor.index
        self.applied_term = store.cursor.term
        self.replies: Replies = {}
        self.requests = 0
        """Requests executed since the process began."""
        self.failed: dict[int, int] = {}
        """How many of them failed, by op, since somebody cleared it."""
        self.granted = 0
        self.granted_ttl_s: Histogram = histogram("etcd_debugging_lease_ttl_total")
        self.revoked = 0
        """Leases, in the same time."""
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
        }
        self._handlers = {Op.PUT: store.put, **{op: apart(op, handler) for op, handler in handlers.items()}}
        self._change_handlers: Handlers = {
            op: apart(op, partial(self._change_members, op))
            for op in (Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE)
        }

    @property
    def cursor(self) -> Cursor:
        """Where the machine stands, to be committed with what it changed."""
        return Cursor(self.applied_index, self._requests_done, self.applied_term)

    @property
    def busy(self) -> bool:
        """Whether some of the frame loaded last is still to be executed."""
        return self._frame is not None

    def load(self, frame: bytes) -> None:
        """The next frame of entries, to be executed by `step`."""
        assert self._frame is None, "the frame before is not executed"
        self._frame = self._execute(frame)

    def step(self) -> bool:
        """Executes a slice of the frame; True when that was the last one.

        Replies to this generation's own requests gather in `replies`. Raises BrokenInvariant.
        """
        assert self._frame is not None, "no frame was loaded"
        done = next(self._frame, self) is self
        if done:
            self._frame = None
        self._add_rows(self.lessor.drain_rows())
        return done

    def _execute(self, frame: bytes) -> Iterator[None]:
        """The entries of a frame, with a yield between two slices."""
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
            else:  # raft's own, such as the end of a joint configuration, have no context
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
        """One batch, with a yield where a slice ends; `spent`, also returned, is what the slice has cost so far."""
        mine = (batch.member, batch.incarnation) == self._mine
        replies = self.replies.setdefault(batch.origin, []) if mine else []
        unpack = RECORD.unpack_from
        pack_reply = REPLY.pack
        record_bytes = RECORD.size
        sequence = batch.first_sequence
        begun = sequence - self._requests_done  # the sequence less the request's place in the entry
        at = batch.records_at
        execute = self._checked()
        is_own = OWN if batch.origin == APPLY else b""
        while at < batch.end:
            length, op, flags, user_bytes = unpack(data, at)
            at += record_bytes
            if self._resume_at:  # executed, and committed, before this process began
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
        """Whether `asks` (`pack_user`) may have the answer to a request that is not logged. Raises ApiError."""
        if self.users.enabled:
            self.guard.check(op, asks, body)

    def _checked(self) -> CheckedHandler | None:
        """What looks at each request before it is executed; None while nothing has to."""
        if self.alarms.any_active:
            return self._execute_under_alarm
        return self._execute_by_right if self.users.enabled else None

    def _execute_under_alarm(self, asks: bytes, op: int, body: bytes, handler: Handler) -> bytes:
        """Alarms come before rights (P1)."""
        if op in CORRUPT_REFUSES:
            self._refuse_under_alarm(op, body)
        return self._execute_by_right(asks, op, body, handler) if self.users.enabled else handler(body)

    def _execute_by_right(self, asks: bytes, op: int, body: bytes, handler: Handler) -> bytes:
        """If whoever asks may have it."""
        if op != PUT:
            self.guard.check(op, asks, body)
            return handler(body)
        request = PutRequest.FromString(body)  # by far the commonest: parsed once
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
        was_enabled = self.users.enabled
        self._add_rows(self.users.execute(request.FromString(body)))
        self.store.database.need_format(USERS_FORMAT)
        self.membership.note_store_format(self.store.database.format)
        if self.users.enabled != was_enabled:
            told = REPLY.pack(USERS_SEQUENCE, 1, MORE) + bytes((self.users.enabled,))
            for front in self._fronts:  # before the reply to this, and whatever follows it
                self.replies.setdefault(front, []).append(told)
        return self.store.header()

    def _authenticate(self, body: bytes) -> bytes:
        """A user has said his password; the token's number is that of the entry (A10)."""
        login = Login.FromString(body)
        self.users.check_login(login.name, login.hash)
        token = f"{login.prefix}.{self.applied_index + 1}"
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
        """The four changes of members answer alike (M2), but that an added one is also named by itself."""
        change = MemberChange.FromString(body)
        status = self.membership.check(op, change)
        if status is not None:
            raise ApiError(status)
        self._add_rows(self.membership.execute(op, change))
        self._raise_format()
        members = self.membership.members()
        if op == Op.MEMBER_ADD:
            reply = MemberAddResponse(member=self.membership.get(change.ID), members=members).SerializeToString()
        else:  # these three have one form with the reply to MemberList
            reply = MemberListResponse(members=members).SerializeToString()
        return self.store.header(0) + reply
