"""RBAC authorization of requests in the apply process while authentication is enabled (A21 to A38).

Permissions are evaluated when the request executes, identically on every member. Field validation comes first (A59).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from itertools import islice
from typing import Final, Protocol

from kvorum import errors
from kvorum.base.protocol.intervals import Intervals
from kvorum.errors import ApiError
from kvorum.node.apply.machine.auth.permissions import Permissions
from kvorum.node.apply.machine.auth.users import AuthStore
from kvorum.node.apply.mvcc.steps import STEP_ROWS, Steps, Work
from kvorum.node.check import check_range
from kvorum.node.guarded_txn import parse_guarded_put
from kvorum.node.links import watch_checks
from kvorum.node.links.requests import Op
from kvorum.pb.relay_pb2 import WatchVerdict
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
    *(Op.BUMP_REVISION, Op.RAISE_REVISION),
    *(Op.KEYSPACE_CREATE, Op.KEYSPACE_STAGE, Op.KEYSPACE_REPLACE, Op.KEYSPACE_LIST, Op.COMPACTION_HASHES),
    *(Op.KEYSPACE_PROVISION, Op.KEYSPACE_CONFIGURE, Op.SHARE_RATES, Op.REPORT_BACKUP),
    *(Op.USER_ADD_PATTERN, Op.ROLE_GRANT_PER_USER, Op.ROLE_REVOKE_PER_USER, Op.ENABLE_IDENTITIES),
    *(Op.REVOKE_CERTIFICATES, Op.EDIT_REVOCATIONS, Op.ENABLE_REVOKED_NAMES, Op.UPDATE_CLUSTER),
    Op.USER_ADD_WITH_ROLES,
)
ANY_USER: Final = (Op.LEASE_GRANT, Op.MEMBER_LIST, Op.ALARM_LIST, Op.IS_USER)
UNCHECKED: Final = (
    *(Op.STREAM_CREDIT, Op.ACCESS, Op.REVISION_EVENTS, Op.VALUES, Op.RENEW_PIN),  # internal to the front
    Op.CHECK_WATCHES,  # the same
    *(Op.AUTHENTICATE, Op.AUTH_STATUS, Op.PASSWORD, Op.TOKEN),  # precede authentication (A36, A58)
    *(Op.PUBLISH, Op.CLUSTER_VERSION, Op.LEASE_CHECKPOINT),  # internal to members
    *(Op.V2_WRITE, Op.V2_OVERWRITE, Op.V2_READ),  # v2 has users of its own
    # already checked by IS_ROOT
    *(Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE, Op.MOVE_LEADER),
)


class LeaseKeys(Protocol):
    def keys_of(self, lease_id: int) -> Collection[bytes]:
        """The keys attached to a lease; none when there is no such lease."""

    def has_keys_within(self, lease_id: int, ranges: Intervals) -> bool:
        """Whether all keys attached to a lease are within these ranges."""

    def ids(self) -> Iterable[int]: ...


class Authorizer:
    """The permission checker for client requests. An operation without a check of its own requires root."""

    def __init__(self, users: AuthStore, leases: LeaseKeys) -> None:
        self._users = users
        self._leases = leases
        self._checks: dict[int, Check] = {
            Op.PUT: self._check_put_body,
            Op.RANGE: self._check_range,
            Op.RANGE_STREAM: self._check_range,
            Op.MAY_READ: self._check_watch,
            Op.USAGE: lambda caller, _body: self._reader_permissions(caller),  # they filter the response
            Op.DELETE_RANGE: lambda caller, body: self._check_delete(
                users.permissions_for(caller), DeleteRangeRequest.FromString(body)
            ),
            Op.TXN: self._check_txn_body,
            Op.TXN_READ: self._check_read_only_txn,
            Op.LEASE_REVOKE: lambda caller, body: self._check_lease_write(
                caller, LeaseRevokeRequest.FromString(body).ID
            ),
            Op.LEASE_KEEP_ALIVE: lambda caller, body: self._check_lease_write(
                caller, LeaseKeepAliveRequest.FromString(body).ID
            ),
            Op.LEASE_TIME_TO_LIVE: self._check_time_to_live,
            Op.LEASE_LEASES: self._check_first_leases,
            Op.ALARM: self._check_alarm,
            Op.USER_GET: self._check_user_get,
            Op.ROLE_GET: self._check_role_get,
            **{op: lambda caller, _body: users.check_root(caller) for op in ROOT_ONLY},
            **{op: lambda caller, _body: users.check_user(caller) for op in ANY_USER},
            **{op: lambda _caller, _body: None for op in UNCHECKED},
        }

    def close(self) -> None:
        """Breaks the reference cycles, which only a full collection would free."""
        self._checks.clear()

    def check(self, op: int, caller: bytes, body: bytes) -> None:
        """`caller` is from `pack_user`, or empty. Raises DecodeError and ApiError."""
        check = self._checks.get(op)
        if check is None:
            self._users.check_root(caller)
        else:
            check(caller, body)

    def verdict_on(self, check: watch_checks.Check) -> int:
        """Whether an open watch is still permitted, as a `WatchVerdict`."""
        try:
            if check.needs_root:
                self._users.check_root(check.user)
            else:
                _require(self._users.permissions_for(check.user).may_read(check.key, check.range_end))
        except ApiError as error:
            is_denial = error.status in (errors.PERMISSION_DENIED, errors.USER_NOT_FOUND)
            return WatchVerdict.DENIED if is_denial else WatchVerdict.UNIDENTIFIED
        return WatchVerdict.ALLOWED

    # keys

    def _check_range(self, caller: bytes, body: bytes) -> None:
        request = RangeRequest.FromString(body)
        check_range(request)
        _require(self._reader_permissions(caller).may_read(request.key, request.range_end))

    def _check_watch(self, caller: bytes, body: bytes) -> None:
        """Unlike a read, it accepts a future auth revision (A14)."""
        request = RangeRequest.FromString(body)
        _require(self._users.permissions_for(caller).may_read(request.key, request.range_end))

    def _reader_permissions(self, caller: bytes) -> Permissions:
        permissions = self._users.permissions_for(caller)
        if permissions.has_future_revision:
            raise ApiError(errors.AUTH_OLD_REVISION)
        return permissions

    def _check_put_body(self, caller: bytes, body: bytes) -> None:
        self.check_put(self._users.permissions_for(caller), PutRequest.FromString(body))

    def check_put(self, permissions: Permissions, request: PutRequest) -> None:
        key = request.key
        if not permissions.write_parity(key) & 1:
            raise ApiError(errors.PERMISSION_DENIED)
        if request.prev_kv:
            _require(permissions.may_read(key))
        if request.lease:
            _require(permissions.is_root or self._leases.has_keys_within(request.lease, permissions.write))

    def _check_delete(self, permissions: Permissions, request: DeleteRangeRequest) -> None:
        _require(permissions.may_write(request.key, request.range_end))
        if request.prev_kv:
            _require(permissions.may_read(request.key, request.range_end))

    def _check_txn_body(self, caller: bytes, body: bytes) -> None:
        for _ in Authorizer.begin_txn_check(self, caller, body) or ():
            pass

    def begin_txn_check(self, caller: bytes, body: bytes) -> Steps[None] | None:
        """As `check`, but returns the remaining steps for a transaction with very many nested operations."""
        if caller:
            self._users.check_user(caller)
        if (fields := parse_guarded_put(body)) is not None:
            key, _, _, lease = fields
            permissions = self._users.permissions_for(caller)
            if not lease and permissions.write_parity(key) & permissions.read_parity(key) & 1:
                return None
        steps = self._check_txn(caller, TxnRequest.FromString(body))
        return None if next(steps, True) else steps

    def _check_read_only_txn(self, caller: bytes, body: bytes) -> None:
        self._check_txn_body(caller, body)
        if caller and self._users.permissions_for(caller).has_future_revision:
            raise ApiError(errors.AUTH_OLD_REVISION)

    def _check_txn(self, caller: bytes, outermost: TxnRequest) -> Steps[None]:
        unchecked, work = [outermost], Work()
        while unchecked:
            request = unchecked.pop()
            for compare in request.compare:
                _require(self._users.permissions_for(caller).may_read(compare.key, compare.range_end))
            for branch in (request.success, request.failure):
                for operation in branch:
                    self._check_operation(caller, operation, unchecked)
            if unchecked and work.spend(1 + len(request.compare) + len(request.success) + len(request.failure)):
                yield

    def _check_operation(self, caller: bytes, operation: RequestOp, nested: list[TxnRequest]) -> None:
        match operation.WhichOneof("request"):
            case "request_put":
                self.check_put(self._users.permissions_for(caller), operation.request_put)
            case "request_range":
                range_request = operation.request_range
                _require(self._users.permissions_for(caller).may_read(range_request.key, range_request.range_end))
            case "request_delete_range":
                self._check_delete(self._users.permissions_for(caller), operation.request_delete_range)
            case "request_txn":
                nested.append(operation.request_txn)

    # leases

    def _check_lease_write(self, caller: bytes, lease_id: int) -> None:
        self._users.check_user(caller)
        if self._leases.keys_of(lease_id):
            permissions = self._users.permissions_for(caller)
            _require(permissions.is_root or self._leases.has_keys_within(lease_id, permissions.write))

    def _check_time_to_live(self, caller: bytes, body: bytes) -> None:
        request = LeaseTimeToLiveRequest.FromString(body)
        self.check_lease_keys_readable(caller, (request.ID,) if request.keys else ())

    def _check_first_leases(self, caller: bytes, _body: bytes) -> None:
        """Checks as many leases as fit in a step. `list_leases` checks each lease that it returns."""
        self.check_lease_keys_readable(caller, islice(self._leases.ids(), STEP_ROWS))

    def check_lease_keys_readable(self, caller: bytes, lease_ids: Iterable[int]) -> None:
        """Raises ApiError unless the caller may read all keys of these leases."""
        self._users.check_user(caller)
        for lease_id in lease_ids:
            if self._leases.keys_of(lease_id):
                permissions = self._users.permissions_for(caller)
                if permissions.is_root:
                    return
                _require(self._leases.has_keys_within(lease_id, permissions.read))

    # other requests

    def _check_alarm(self, caller: bytes, body: bytes) -> None:
        if AlarmRequest.FromString(body).action == AlarmRequest.GET:
            self._users.check_user(caller)
        else:
            self._users.check_root(caller)

    def _check_user_get(self, caller: bytes, body: bytes) -> None:
        if self._users.check_user(caller) != AuthUserGetRequest.FromString(body).name:
            self._users.check_root(caller)

    def _check_role_get(self, caller: bytes, body: bytes) -> None:
        if not self._users.caller_has_role(caller, AuthRoleGetRequest.FromString(body).role):
            self._users.check_root(caller)


def _require(allowed: bool) -> None:
    if not allowed:
        raise ApiError(errors.PERMISSION_DENIED)
