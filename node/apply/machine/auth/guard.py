"""RBAC authorization of requests in the apply process while authentication is enabled (A21 to A38).

Permissions are evaluated when the request executes, identically on every member. Field validation comes first (A59).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final, Protocol

from kvorum import errors
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.permissions import Intervals, Permissions
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.check import check_range
from kvorum.node.guarded_txn import guarded_put
from kvorum.node.links.requests import Op
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AuthRoleGetRequest,
    AuthUserGetRequest,
    DeleteRangeRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

Check = Callable[[bytes, bytes], object]
"""Takes the packed user and the request body. Raises ApiError."""

ROOT_ONLY: Final = (
    *(Op.COMPACT, Op.HASH, Op.HASH_KV, Op.DEFRAGMENT, Op.DOWNGRADE, Op.DOWNGRADE_VALIDATE, Op.IS_ROOT),
    *(Op.AUTH_ENABLE, Op.AUTH_DISABLE, Op.USER_ADD, Op.USER_DELETE, Op.USER_CHANGE_PASSWORD, Op.USER_LIST),
    *(Op.USER_GRANT_ROLE, Op.USER_REVOKE_ROLE, Op.ROLE_ADD, Op.ROLE_DELETE, Op.ROLE_LIST),
    *(Op.ROLE_GRANT_PERMISSION, Op.ROLE_REVOKE_PERMISSION),
    *(Op.CATALOG_CHANGE, Op.REPLICATE, Op.RETIRE_ALL, Op.DESCRIBE, Op.LEADER_BARRIER),
    *(Op.KEYSPACE_CREATE, Op.KEYSPACE_STAGE, Op.KEYSPACE_REPLACE, Op.KEYSPACE_LIST, Op.COMPACTION_HASHES),
)
ANY_USER: Final = (Op.LEASE_GRANT, Op.MEMBER_LIST, Op.IS_USER)
ANYBODY: Final = (
    *(Op.STREAM_CREDIT, Op.ACCESS),  # internal to the front
    *(Op.AUTHENTICATE, Op.AUTH_STATUS, Op.PASSWORD, Op.TOKEN),  # precede authentication (A36, A58)
    *(Op.PUBLISH, Op.CLUSTER_VERSION, Op.LEASE_CHECKPOINT),  # internal to members
    *(Op.V2_WRITE, Op.V2_OVERWRITE),  # v2 has users of its own
    # already checked by IS_ROOT
    *(Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE, Op.MOVE_LEADER),
)


class LeaseKeys(Protocol):
    """The part of the lessor that permission checks need."""

    def keys_of(self, lease_id: int) -> Collection[bytes]:
        """The keys attached to a lease; none when there is no such lease."""

    def has_keys_within(self, lease_id: int, ranges: Intervals) -> bool:
        """Whether all keys attached to a lease are within these ranges."""

    def leases(self) -> Iterable[int]:
        """All lease IDs."""


class Authorizer:
    """The permission checker for client requests. An operation without a check of its own requires root."""

    def __init__(self, users: AuthStore, leases: LeaseKeys) -> None:
        self._users = users
        self._leases = leases
        self._checks: dict[int, Check] = {
            Op.PUT: self._put,
            Op.RANGE: self._range,
            Op.RANGE_STREAM: self._range,
            Op.MAY_READ: self._range,
            Op.DELETE_RANGE: lambda asks, body: self._delete(users.rights(asks), DeleteRangeRequest.FromString(body)),
            Op.TXN: self._txn,
            Op.TXN_READ: self._txn_read,
            Op.LEASE_REVOKE: lambda asks, body: self._write_lease(asks, LeaseRevokeRequest.FromString(body).ID),
            Op.LEASE_KEEP_ALIVE: lambda asks, body: self._write_lease(asks, LeaseKeepAliveRequest.FromString(body).ID),
            Op.LEASE_TIME_TO_LIVE: self._time_to_live,
            Op.LEASE_LEASES: lambda asks, _body: self._read_keys(asks, leases.leases()),
            Op.ALARM: self._alarm,
            Op.USER_GET: self._user_get,
            Op.ROLE_GET: self._role_get,
            **{op: lambda asks, _body: users.check_root(asks) for op in ROOT_ONLY},
            **{op: lambda asks, _body: users.check_user(asks) for op in ANY_USER},
            **{op: lambda _asks, _body: None for op in ANYBODY},
        }

    def close(self) -> None:
        """Breaks the reference cycles, because the apply process disables the garbage collector."""
        self._checks.clear()

    def check(self, op: int, asks: bytes, body: bytes) -> None:
        """`asks` is the caller (`pack_user`), or empty. Raises DecodeError and ApiError."""
        check = self._checks.get(op)
        if check is None:
            self._users.check_root(asks)
        else:
            check(asks, body)

    # keys

    def _range(self, asks: bytes, body: bytes) -> None:
        request = RangeRequest.FromString(body)
        check_range(request)
        rights = self._users.rights(asks)
        if rights.is_ahead:
            raise ApiError(errors.AUTH_OLD_REVISION)
        _allow(rights.may_read(request.key, request.range_end))

    def _put(self, asks: bytes, body: bytes) -> None:
        self.check_put(self._users.rights(asks), PutRequest.FromString(body))

    def check_put(self, rights: Permissions, request: PutRequest) -> None:
        """Raises PermissionDenied."""
        key = request.key
        if not rights.for_put(key) & 1:
            raise ApiError(errors.PERMISSION_DENIED)
        if request.prev_kv:
            _allow(rights.may_read(key))
        if request.lease:
            _allow(rights.is_root or self._leases.has_keys_within(request.lease, rights.write))

    def _delete(self, rights: Permissions, request: DeleteRangeRequest) -> None:
        _allow(rights.may_write(request.key, request.range_end))
        if request.prev_kv:
            _allow(rights.may_read(request.key, request.range_end))

    def _txn(self, asks: bytes, body: bytes) -> None:
        if asks:
            self._users.check_user(asks)
        if (fields := guarded_put(body)) is not None:
            key, _, _, lease = fields
            rights = self._users.rights(asks)
            if not lease and rights.for_put(key) & rights.for_get(key) & 1:
                return
        self._check_txn(asks, TxnRequest.FromString(body))

    def _txn_read(self, asks: bytes, body: bytes) -> None:
        self._txn(asks, body)
        if asks and self._users.rights(asks).is_ahead:
            raise ApiError(errors.AUTH_OLD_REVISION)

    def _check_txn(self, asks: bytes, request: TxnRequest) -> None:
        for compare in request.compare:
            _allow(self._users.rights(asks).may_read(compare.key, compare.range_end))
        for branch in (request.success, request.failure):
            for operation in branch:
                self._check_operation(asks, operation)

    def _check_operation(self, asks: bytes, operation: RequestOp) -> None:
        match operation.WhichOneof("request"):
            case "request_put":
                self.check_put(self._users.rights(asks), operation.request_put)
            case "request_range":
                asked = operation.request_range
                _allow(self._users.rights(asks).may_read(asked.key, asked.range_end))
            case "request_delete_range":
                self._delete(self._users.rights(asks), operation.request_delete_range)
            case "request_txn":
                self._check_txn(asks, operation.request_txn)

    # leases

    def _write_lease(self, asks: bytes, lease_id: int) -> None:
        self._users.check_user(asks)
        if self._leases.keys_of(lease_id):
            rights = self._users.rights(asks)
            _allow(rights.is_root or self._leases.has_keys_within(lease_id, rights.write))

    def _time_to_live(self, asks: bytes, body: bytes) -> None:
        request = LeaseTimeToLiveRequest.FromString(body)
        self._read_keys(asks, (request.ID,) if request.keys else ())

    def _read_keys(self, asks: bytes, lease_ids: Iterable[int]) -> None:
        self._users.check_user(asks)
        for lease_id in lease_ids:
            if self._leases.keys_of(lease_id):
                rights = self._users.rights(asks)
                if rights.is_root:
                    return
                _allow(self._leases.has_keys_within(lease_id, rights.read))

    # other requests

    def _alarm(self, asks: bytes, body: bytes) -> None:
        if AlarmRequest.FromString(body).action == AlarmRequest.GET:
            self._users.check_user(asks)
        else:
            self._users.check_root(asks)

    def _user_get(self, asks: bytes, body: bytes) -> None:
        if self._users.check_user(asks) != AuthUserGetRequest.FromString(body).name:
            self._users.check_root(asks)

    def _role_get(self, asks: bytes, body: bytes) -> None:
        if not self._users.holds(self._users.check_user(asks), AuthRoleGetRequest.FromString(body).role):
            self._users.check_root(asks)


def _allow(may: bool) -> None:
    if not may:
        raise ApiError(errors.PERMISSION_DENIED)
