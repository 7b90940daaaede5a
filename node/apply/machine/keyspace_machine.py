"""The replicated state of one keyspace, and the requests that change it: keys, leases, users, alarms, replication."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Final

from google.protobuf.message import Message

from kvorum import errors
from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine import alarms
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth import rows as auth_rows
from kvorum.node.apply.machine.auth.authorizer import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.context import ExecutionContext, Handler, Handlers
from kvorum.node.apply.machine.lessor import ATTACHED_TABLE, CHECKPOINT_TABLE, LEASE_TABLE, Lessor
from kvorum.node.apply.machine.parking import WriteQueue
from kvorum.node.apply.machine.replica import Replica
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.database import (
    CATALOG_FORMAT,
    IDENTITIES_FORMAT,
    REVOKED_NAMES_FORMAT,
    SETTINGS_FORMAT,
    USERS_FORMAT,
)
from kvorum.node.apply.mvcc.steps import Reply
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.apply.mvcc.txn import REVOKE_ROWS
from kvorum.node.apply.shares import Account
from kvorum.node.check import has_put
from kvorum.node.guarded_txn import parse_guarded_put
from kvorum.node.links import ops
from kvorum.node.links.frames import Process
from kvorum.node.links.request_text import request_type
from kvorum.node.links.requests import (
    ACCESS,
    DEFAULT_KEYSPACE_ID,
    LOST_ROOT_SEQUENCE,
    AuthMethod,
    Op,
    pack_user,
)
from kvorum.pb.identity_pb2 import AddWithRolesRequest, UserChangePasswordResponse, UserDeleteResponse
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.operator_pb2 import Description, EditRevocationsRequest, EnableRevokedNamesRequest
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AuthenticateResponse,
    AuthUserChangePasswordRequest,
    AuthUserDeleteRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)

REJECTED_ON_NOSPACE: Final = ops.having(ops.GROWS)
REJECTED_ON_CORRUPT: Final = ops.having(ops.MODIFIES)
USER_CHANGES: Final = {op: request_type(op) for op in sorted(ops.having(ops.CHANGES_USERS))}
PUT: Final = int(Op.PUT)
TXN: Final = int(Op.TXN)
_NEED_PERMISSIONS: Final = frozenset((Op.PUT, Op.TXN, Op.DELETE_RANGE, Op.LEASE_REVOKE))
_KNOWN_OPS: Final = frozenset(Op)
_ROLE_EDITS: Final = (
    *(Op.ROLE_GRANT_PERMISSION, Op.ROLE_REVOKE_PERMISSION),
    *(Op.ROLE_GRANT_PER_USER, Op.ROLE_REVOKE_PER_USER),
)


CheckedHandler = Callable[[bytes, int, bytes, Handler], Reply]
"""Takes the caller (`pack_user`), the op, the body, and the handler to run if the request is allowed."""


class KeyspaceMachine(Account):
    """One keyspace, loaded from its store. The default keyspace is exactly this, and `NamedKeyspace` adds a tenant's
    limits and life cycle. The tables of handlers are built at first use, so that an unused keyspace stays small."""

    id = DEFAULT_KEYSPACE_ID
    address = b""
    is_deleted = False
    queue: WriteQueue | None = None
    parked_requests = 0

    def __init__(
        self, context: ExecutionContext, store: Store, lessor: Lessor, cluster_alarms: Alarms | None = None
    ) -> None:
        """`lessor` is the store's, and still empty."""
        table = store.database.scan_table
        lessor.restore(*map(table, (LEASE_TABLE, ATTACHED_TABLE, CHECKPOINT_TABLE)))
        self._context = context
        self.store = store
        self.lessor = lessor
        self.alarms = Alarms(table(alarms.TABLE), cluster_alarms)
        self.users = AuthStore(table(auth_rows.TABLE))
        self.writes = self.reads = 0
        self.replica = Replica(store, lessor, self.users, self.alarms)
        self._notified = self.access, self.users.identities_digest, self.packed_revoked_names
        self._cached_permissions = self.users.cached_permissions
        self.may_grow: Callable[[TxnRequest], bool] = has_put
        """Whether NOSPACE rejects a transaction. A replay of etcd's WAL replaces this and `authorizer`."""

    @cached_property
    def authorizer(self) -> Authorizer:
        return Authorizer(self.users, self.lessor)

    @cached_property
    def handlers(self) -> Handlers:
        """By op. Puts are timed per slice, and all others individually.

        A named keyspace adds each of those at its first use: all of them take 60 KB, and most keyspaces need few.
        """
        timed = {} if self.address else self._context.with_timers(self._untimed_handlers())
        return {Op.PUT: self.store.put, **timed}

    def _add_handler(self, op: int) -> Handler | None:
        """Returns the new handler, or None if the keyspace has no such operation."""
        untimed = None if self.is_deleted else self._untimed_handlers().get(op)
        if untimed is None:
            return None
        self.handlers[op] = self._context.timed(op, untimed)
        return self.handlers[op]

    def _untimed_handlers(self) -> Handlers:
        return {
            Op.DELETE_RANGE: self._delete_range,
            Op.TXN: self._txn,
            Op.COMPACT: self.store.compact,
            Op.LEASE_GRANT: self._lease_grant,
            Op.LEASE_REVOKE: self._lease_revoke,
            Op.LEASE_CHECKPOINT: self._lease_checkpoint,
            Op.ALARM: self._alarm,
            Op.AUTHENTICATE: self._authenticate,
            **{op: partial(self._change_users, request) for op, request in USER_CHANGES.items()},
            **{op: partial(self._change_role, self.users.edit_role_in_steps, op) for op in _ROLE_EDITS},
            Op.ROLE_DELETE: partial(self._change_role, self.users.delete_role_in_steps, Op.ROLE_DELETE),
            Op.CATALOG_CHANGE: partial(self._execute_replication, self.replica.change_entry),
            Op.REPLICATE: partial(self._execute_replication, self.replica.replicate),
        }

    @property
    def access(self) -> tuple[bool, int]:
        return self.users.enabled, self.replica.entry.state

    @property
    def packed_revoked_names(self) -> bytes:
        """The revoked names of a named keyspace, each after a newline."""
        return "".join(f"\n{name}" for name in self.replica.entry.settings.revoked_names).encode()

    def usage(self, quota_bytes: int, /) -> Description:
        """The size and quota. `quota_bytes` is the member's, which applies to the default keyspace."""
        return self._describe_usage(self.store.sizes()[1], quota_bytes)

    def _describe_usage(self, used_bytes: int, quota_bytes: int) -> Description:
        return Description(
            used_bytes=used_bytes,
            quota_bytes=quota_bytes,
            busy_seconds=self.busy_s,
            parked_requests=self.parked_requests,
            queued_writes=0 if self.queue is None else len(self.queue.requests),
        )

    def has_parked_change_of(self, lease_id: int) -> bool:
        return self.queue is not None and self.queue.is_holding(ops.LEASE, lease_id)

    def token_key(self, token: str) -> str:
        """A token's key in the member's table, which binds it to this keyspace and epoch."""
        return f"{self.address.hex()}/{token}"

    def add_rows(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        self.store.database.pending.update(rows)

    def execute(self, caller: bytes, op: int, body: bytes) -> Reply:
        """Checks and executes a logged request for `caller` (`pack_user`). Raises ApiError."""
        handler = self.handlers.get(op) or self._add_handler(op)
        if handler is None:
            # Named keyspaces lack the cluster's operations. To skip any other would diverge.
            assert self.address and op in _KNOWN_OPS, "this release does not know the operation"
            raise ApiError(errors.NOT_IN_KEYSPACE)
        self.writes += 1
        checked = self.select_checks()
        return handler(body) if checked is None else checked(caller, op, body, handler)

    def check_read(self, op: int, caller: bytes, body: bytes) -> None:
        """Authorizes a read-only request for `caller` (`pack_user`). Raises ApiError."""
        if self.replica.rejection is not None:
            self.replica.require_active(op)
        if self.users.enabled:
            self.authorizer.check(op, caller, body)

    def select_checks(self) -> CheckedHandler | None:
        """The checks that requests need until the next one with the trait CHANGES_CHECKS, if any."""
        if self.alarms.any_active or self.replica.rejection:
            return self._execute_restricted
        return self._execute_authorized if self.users.enabled else None

    def _execute_restricted(self, caller: bytes, op: int, body: bytes, handler: Handler) -> Reply:
        """Alarms are checked before permissions (P1)."""
        self.replica.require_active(op)
        if op in REJECTED_ON_CORRUPT:
            self._reject_if_alarmed(op, body)
        return self._execute_authorized(caller, op, body, handler) if self.users.enabled else handler(body)

    def _execute_authorized(self, caller: bytes, op: int, body: bytes, handler: Handler) -> Reply:
        permissions = self._cached_permissions(caller)
        if permissions is None and op in _NEED_PERMISSIONS and not self.users.advance_merge(caller):
            return steps.chain(
                self.users.merge_in_steps(caller), partial(self._execute_authorized, caller, op, body, handler)
            )
        if op != PUT:
            if op != TXN:
                self.authorizer.check(op, caller, body)
            elif (checks := self.authorizer.begin_txn_check(caller, body)) is not None:
                return steps.chain(checks, partial(handler, body))
            return handler(body)
        request = PutRequest.FromString(body)  # the hot path: parse only once
        permissions = permissions or self.users.permissions_for(caller)
        key = request.key
        lease = request.lease
        if lease or not permissions.write_parity(key) & 1 or request.prev_kv:
            self.authorizer.check_put(permissions, request)
        return self.store.put(body, (request, key, lease))

    def _reject_if_alarmed(self, op: int, body: bytes) -> None:
        grows = op in REJECTED_ON_NOSPACE or (op == Op.TXN and self.may_grow(TxnRequest.FromString(body)))
        status: Status | None = self.alarms.rejection(grows)
        if status is not None:
            raise ApiError(status)

    def resume(self, op: int, body: bytes, progress: bytes) -> Reply:
        """Completes a request that had passed its checks and made part of its writes in an earlier process."""
        if op == Op.LEASE_REVOKE:
            return self._revoke_in_steps(LeaseRevokeRequest.FromString(body).ID, progress)
        if op == Op.REPLICATE:
            return self.replica.replicate(body, progress)
        return {TXN: self.store.begin_txn, Op.DELETE_RANGE: self.store.begin_delete_range}[op](body, False, progress)

    def _delete_range(self, body: bytes) -> Reply:
        return self.store.begin_delete_range(body, self._context.has_client)

    def _txn(self, body: bytes) -> Reply:
        self._context.txns += 1
        fields = parse_guarded_put(body)
        reply = fields is not None and self.store.guarded_put(fields)
        if reply:
            return reply
        context = self._context
        return self.store.begin_txn(body, context.has_client, postpones=context.request_origin >= Process.FRONT)

    def _lease_grant(self, body: bytes) -> bytes:
        request = LeaseGrantRequest.FromString(body)
        self.lessor.grant(request.ID, request.TTL)
        self._context.leases_granted += 1
        self._context.granted_ttl_s.observe(request.TTL)
        return self.store.header() + LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString()

    def _lease_revoke(self, body: bytes) -> Reply:
        lease_id = LeaseRevokeRequest.FromString(body).ID
        keys, context = self.lessor.keys_of(lease_id), self._context
        if context.deletion_observer is not None and keys and context.has_client:
            name, is_expiry = self.replica.entry.name, context.request_origin == Process.APPLY
            context.deletion_observer.on_revoke(name, lease_id, keys, self.store.revision + 1, is_expiry)
        if len(keys) * REVOKE_ROWS > steps.STEP_ROWS:
            return self._revoke_in_steps(lease_id)
        self.store.delete_keys(self.lessor.revoke(lease_id))
        self._context.leases_revoked += 1
        return self.store.header()

    def _revoke_in_steps(self, lease_id: int, progress: bytes = b"") -> steps.Steps[list[bytes]]:
        """The lease goes last, so that a backup taken meanwhile has it with all its keys."""
        reply = self.store.begin_delete_keys(self.lessor.keys_of(lease_id), progress)
        pieces = [reply] if isinstance(reply, bytes) else (yield from reply)
        self.lessor.revoke(lease_id)
        self._context.leases_revoked += 1
        return pieces

    def _lease_checkpoint(self, body: bytes) -> bytes:
        for checkpoint in LeaseCheckpointRequest.FromString(body).checkpoints:
            self.lessor.checkpoint(checkpoint.ID, checkpoint.remaining_TTL)
        return self.store.header()

    def _alarm(self, body: bytes) -> bytes:
        listed, rows = self.alarms.execute(AlarmRequest.FromString(body))
        self.add_rows(rows)
        return self.store.header() + AlarmResponse(alarms=listed).SerializeToString()

    def _change_users(self, request: type[Message], body: bytes) -> bytes:
        parsed = request.FromString(body)
        self.add_rows(self.users.execute(parsed))
        self._require_users_format()
        if request in (EditRevocationsRequest, EnableRevokedNamesRequest):
            self._context.require_format(REVOKED_NAMES_FORMAT)
        if request is AddWithRolesRequest:  # so that an earlier release rejects the store, rather than the log entry
            self._context.require_format(SETTINGS_FORMAT)
        self._notify_access_change()
        if isinstance(parsed, AuthUserDeleteRequest) and not parsed.name.endswith("*"):
            return (
                self.store.header()
                + UserDeleteResponse(pattern=self.users.pattern_for(parsed.name)).SerializeToString()
            )
        if isinstance(parsed, AuthUserChangePasswordRequest) and self.users.is_passwordless(parsed.name):
            return self.store.header() + UserChangePasswordResponse(no_password=True).SerializeToString()
        return self.store.header()

    def _change_role(self, begin: Callable[..., steps.Steps[None]], op: Op, body: bytes) -> Reply:
        change = begin(USER_CHANGES[op].FromString(body), self.add_rows)
        is_done = next(change, True)
        self._require_users_format()
        return self._finish_role_change() if is_done else steps.chain(change, self._finish_role_change)

    def _finish_role_change(self) -> bytes:
        self._require_users_format()
        self._notify_access_change()
        return self.store.header()

    def _require_users_format(self) -> None:
        self._context.require_format(IDENTITIES_FORMAT if self.users.identities.enabled else USERS_FORMAT)

    def retire(self) -> bytes:
        return self._execute_replication(self.replica.retire, b"")

    def _execute_replication[R: Reply](self, handler: Callable[[bytes], R], body: bytes) -> R:
        reply = handler(body)
        if self.replica.entry.version:
            self._context.require_format(CATALOG_FORMAT)
        self._notify_access_change()
        return reply

    def _notify_access_change(self) -> None:
        """A notice also makes the fronts read the revoked certificates."""
        while self.users.lost_roots:
            name = self.users.lost_roots.pop()
            if self.id == DEFAULT_KEYSPACE_ID:
                self._context.notify_fronts(name.encode(), LOST_ROOT_SEQUENCE)
        if self._notified != (current := (self.access, self.users.identities_digest, self.packed_revoked_names)):
            self._notified = current
            self._context.notify_fronts(ACCESS.pack(*self.access) + self.address + self.packed_revoked_names)

    def _authenticate(self, body: bytes) -> bytes:
        """Issues a token after a verified login; its suffix is the entry's index (A10)."""
        login = Login.FromString(body)
        self.users.check_login(login.name, login.hash)
        # A client may take a replica's token to the source. etcd would wait for the index, but rejects a third part.
        suffix = ".standby" if self.replica.rejection else ""
        token = f"{login.prefix}{suffix}.{self._context.request_index}"
        user = pack_user(login.name, self.users.revision, AuthMethod.LOGIN)
        self._context.on_login(self.token_key(token), user, self.address)
        return self.store.header() + AuthenticateResponse(token=token).SerializeToString()
