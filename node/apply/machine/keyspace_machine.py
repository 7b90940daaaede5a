"""The replicated state of one keyspace, and the requests that change it: keys, leases, users, alarms, replication."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Final, Protocol

from google.protobuf.message import Message

from kvorum.errors import ApiError, Status
from kvorum.node.apply.machine.alarms import Alarms
from kvorum.node.apply.machine.auth.guard import Authorizer
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.machine.lessor import Lessor
from kvorum.node.apply.machine.replica import Replica
from kvorum.node.apply.mvcc.database import CATALOG_FORMAT, USERS_FORMAT
from kvorum.node.apply.mvcc.store import Store
from kvorum.node.check import has_put
from kvorum.node.guarded_txn import guarded_put
from kvorum.node.links.requests import (
    ACCESS,
    AuthMethod,
    Op,
    pack_user,
)
from kvorum.node.links.stats import Histogram
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.operator_pb2 import Description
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
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseRevokeRequest,
    PutRequest,
    TxnRequest,
)

NOSPACE_REFUSES: Final = frozenset({Op.PUT, Op.LEASE_GRANT})
"""Operations that NOSPACE rejects, besides transactions with a put (MA13)."""

CORRUPT_REFUSES: Final = frozenset({Op.PUT, Op.DELETE_RANGE, Op.TXN, Op.COMPACT, Op.LEASE_GRANT, Op.LEASE_REVOKE})
"""Operations that CORRUPT rejects: all that modify keys or leases (MA16)."""

PUT: Final = int(Op.PUT)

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

Handler = Callable[[bytes], bytes]
"""Takes a record's body, returns the reply; raises ApiError."""

Handlers = dict[int, Handler]
"""By op."""

CheckedHandler = Callable[[bytes, int, bytes, Handler], bytes]
"""Takes the caller (`pack_user`), the op, the body, and the handler to run if the request is allowed."""


class Cluster(Protocol):
    """What all keyspaces of a member share: see `StateMachine`."""

    applied_index: int
    txns: int
    granted: int
    granted_ttl_s: Histogram
    revoked: int
    logged_in: Callable[[str, bytes], None]
    apart: Callable[[int, Handler], Handler]

    def need_format(self, number: int) -> None:
        """Raises the store format with the current request."""

    def notify_fronts(self, notice: bytes) -> None:
        """Sends an ACCESS, ahead of the current request's reply and all later ones."""


class KeyspaceMachine:
    """One keyspace. Its tables of handlers are built at first use, so that an unused keyspace stays small."""

    address = b""
    """A named keyspace's ADDRESS."""
    is_deleted = False

    def __init__(self, cluster: Cluster, store: Store, lessor: Lessor, alarms: Alarms, users: AuthStore) -> None:
        self._cluster = cluster
        self.store = store
        self.lessor = lessor
        self.alarms = alarms
        self.users = users
        self.replica = Replica(store, lessor, users, alarms)
        self._access = self.access
        self._rights = users.rights
        self._may_grow: Callable[[TxnRequest], bool] = has_put

    @cached_property
    def guard(self) -> Authorizer:
        """The permission checks."""
        return Authorizer(self.users, self.lessor)

    def _make_handlers(self, more: Handlers) -> Handlers:
        store = self.store
        handlers: Handlers = {
            Op.DELETE_RANGE: store.delete_range,
            Op.TXN: self._txn,
            Op.COMPACT: store.compact,
            Op.LEASE_GRANT: self._lease_grant,
            Op.LEASE_REVOKE: self._lease_revoke,
            Op.LEASE_CHECKPOINT: self._lease_checkpoint,
            Op.ALARM: self._alarm,
            Op.AUTHENTICATE: self._authenticate,
            **{op: partial(self._change_users, request) for op, request in USER_CHANGES.items()},
            Op.CATALOG_CHANGE: partial(self._replication, self.replica.change),
            Op.REPLICATE: partial(self._replication, self.replica.replicate),
            **more,
        }
        return {Op.PUT: store.put, **{op: self._cluster.apart(op, handler) for op, handler in handlers.items()}}

    @property
    def access(self) -> tuple[bool, int]:
        """The fields of ACCESS."""
        return self.users.enabled, self.replica.entry.state

    def usage(self, quota_bytes: int, /) -> Description:
        """The size and quota. `quota_bytes` is the member's, which applies to the default keyspace."""
        return Description(used_bytes=self.store.sizes()[1], quota_bytes=quota_bytes)

    def token_key(self, token: str) -> str:
        """A token's key in the member's table, which binds it to this keyspace and epoch."""
        return f"{self.address.hex()}/{token}"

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
        self._cluster.txns += 1
        fields = guarded_put(body)
        return (fields is not None and self.store.guarded_put(fields)) or self.store.txn(body)

    def _lease_grant(self, body: bytes) -> bytes:
        request = LeaseGrantRequest.FromString(body)
        self.lessor.grant(request.ID, request.TTL)
        self._cluster.granted += 1
        self._cluster.granted_ttl_s.observe(request.TTL)
        return self.store.header() + LeaseGrantResponse(ID=request.ID, TTL=request.TTL).SerializeToString()

    def _lease_revoke(self, body: bytes) -> bytes:
        self.store.delete_keys(self.lessor.revoke(LeaseRevokeRequest.FromString(body).ID))
        self._cluster.revoked += 1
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
        self._cluster.need_format(USERS_FORMAT)
        self._report_access()
        return self.store.header()

    def _replication(self, handler: Handler, body: bytes) -> bytes:
        reply = handler(body)
        if self.replica.entry.version:
            self._cluster.need_format(CATALOG_FORMAT)
        self._report_access()
        return reply

    def _report_access(self) -> None:
        if self._access != self.access:
            self._access = self.access
            self._cluster.notify_fronts(ACCESS.pack(*self._access) + self.address)

    def _authenticate(self, body: bytes) -> bytes:
        """Issues a token after a verified login; its suffix is the entry's index (A10)."""
        login = Login.FromString(body)
        self.users.check_login(login.name, login.hash)
        # A client may take a replica's token to the source. etcd would wait for the index, but rejects a third part.
        mark = ".standby" if self.replica.rejection else ""
        token = f"{login.prefix}{mark}.{self._cluster.applied_index + 1}"
        self._cluster.logged_in(self.token_key(token), pack_user(login.name, self.users.revision, AuthMethod.LOGIN))
        return self.store.header() + AuthenticateResponse(token=token).SerializeToString()
