"""Decides which requests wait for a keyspace's parked requests, from `holds` and `waits_for` in the operation table.

A parked request *holds* the parts of its keyspace's state that it will change. A later request waits only if it
depends on a part that is held. So every request has the result that it would have in strict log order.

| a request that has to wait | how it waits |
|---|---|
| a read | in the keyspace's backlog |
| a logged request of one keyspace | it is parked |
| a logged request that is SHARED, because it changes members, the catalog or the cluster's alarms | the log waits |
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum.errors import ApiError
from kvorum.node.apply.machine.alarms import applies_to_all_keyspaces
from kvorum.node.apply.machine.auth.authorizer import ROOT_ONLY
from kvorum.node.apply.machine.auth.tokens import index_of_token
from kvorum.node.apply.machine.auth.users import ROOT
from kvorum.node.apply.machine.keyspace_machine import USER_CHANGES, KeyspaceMachine
from kvorum.node.apply.machine.named import Keyspaces
from kvorum.node.apply.machine.parking import Hold, LoggedRequest, WriteQueue
from kvorum.node.links import ops
from kvorum.node.links.ops import ACCOUNT, AUTH_MODE, CALLER, ENTRY, EVERY_QUEUE, LEASE, LOGIN, QUEUE, REPLICATION
from kvorum.node.links.requests import ADDRESS, IN_KEYSPACE, USER, AuthMethod, Op
from kvorum.pb.internal_pb2 import Login
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    AuthUserAddRequest,
    AuthUserGrantRoleRequest,
    LeaseCheckpointRequest,
    LeaseGrantRequest,
    LeaseKeepAliveRequest,
    LeaseRevokeRequest,
)

_HOLDS: Final[dict[int, int]] = {op: op.spec.holds for op in Op}
_SHARED: Final = ops.having(ops.SHARED)
_NEEDS_ROOT: Final = frozenset({*ROOT_ONLY, Op.ALARM})
"""A request that only lists alarms needs no root role, but it is not shared and changes nothing."""

_WHOLE_PARTS: Final = (AUTH_MODE, ops.AUTH_REVISION, ENTRY, REPLICATION, ops.ALARMS)
_PARTS_BY_SUBJECT: Final = (ACCOUNT, LEASE, LOGIN)
"""These are held for one user, lease or log entry at a time. An operation declares at most one of them."""

_LEASE_REQUESTS: Final[dict[int, Any]] = {
    Op.LEASE_GRANT: LeaseGrantRequest,
    Op.LEASE_REVOKE: LeaseRevokeRequest,
    Op.LEASE_KEEP_ALIVE: LeaseKeepAliveRequest,
}

_LOCAL_ACTIONS: Final = frozenset(map(ChangeRequest.Action.Value, ("CLAIM", "OPEN", "SEAL", "ABORT", "FREEZE", "THAW")))
"""These catalog changes are not shared: they change neither which copy of a name serves, nor its identities. LINK is
not among them, because --force-new-cluster looks for it only in the store's format and in the log after the cursor."""

_ACTION_WAITS_FOR: Final[dict[int, int]] = {
    ChangeRequest.UPDATE: Op.KEYSPACE_CONFIGURE.spec.waits_for,
    ChangeRequest.DELETE: CALLER | ENTRY,
}
"""A tenant's requests hold none of these parts, so the operator can always limit or delete it at once."""


def is_blocked(queue: WriteQueue | None, parts: int, op: int, caller: bytes, body: bytes) -> bool:
    """Whether the queue holds any of the `parts` that a request depends on. `caller` is a packed user, or empty."""
    if queue is None:
        return False
    if parts & QUEUE:
        return True
    if not queue.holds:
        return False
    is_checked = parts & CALLER and not (caller and caller[0] == AuthMethod.MEMBER)  # a member passes every check
    if is_checked and (queue.is_holding(AUTH_MODE) or queue.is_holding(ACCOUNT, caller[USER.size :])):
        return True
    try:
        return any(hold in queue.holds for hold in _expand(parts, op, body, 0))
    except DecodeError:
        return False  # the request fails when it is served


def holds_of(request: LoggedRequest, keyspace: KeyspaceMachine) -> tuple[Hold, ...]:
    """What the request holds while it is parked. Call it just before the request joins the keyspace's queue."""
    parts = _HOLDS.get(request.op, 0)
    if not parts or _is_denied(request, keyspace) or _is_redundant(request, keyspace):
        return ()
    return tuple(_expand(parts, request.op, request.body, request.index))


def _is_denied(request: LoggedRequest, keyspace: KeyspaceMachine) -> bool:
    """Whether the request needs the root role, and its caller is certain to lack it. Without this check, any client of
    the default keyspace could make the operator's requests or the log, and so every tenant, wait for a long write."""
    if request.op not in _NEEDS_ROOT or not keyspace.users.enabled:
        return False
    caller = request.caller[ADDRESS.size :] if request.flags & IN_KEYSPACE else request.caller
    if is_blocked(keyspace.queue, CALLER, request.op, caller, request.body):
        return False
    try:
        keyspace.users.check_root(caller)
    except ApiError:
        return True
    return False


def _is_redundant(request: LoggedRequest, keyspace: KeyspaceMachine) -> bool:
    """Whether it is a user change that is certain to change nothing, as when a script repeats the operator's setup."""
    op, users = request.op, keyspace.users
    if op not in USER_CHANGES or is_blocked(keyspace.queue, AUTH_MODE | (_HOLDS[op] & ACCOUNT), op, b"", request.body):
        return False
    if not users.enabled:
        return op == Op.AUTH_DISABLE
    if op == Op.USER_ADD:
        return users.has_user(AuthUserAddRequest.FromString(request.body).name)
    if op == Op.USER_GRANT_ROLE:
        grant = AuthUserGrantRoleRequest.FromString(request.body)
        return grant.role == ROOT and users.has_role(grant.user, ROOT)
    return op == Op.AUTH_ENABLE


def _expand(parts: int, op: int, body: bytes, index: int) -> Iterator[Hold]:
    """Pairs each part with its subjects."""
    for part in _WHOLE_PARTS:
        if parts & part:
            yield part, None
    for part in _PARTS_BY_SUBJECT:
        if parts & part:
            yield from ((part, subject) for subject in _subjects(part, op, body, index))


def _subjects(part: int, op: int, body: bytes, index: int) -> Iterable[int | bytes]:
    """The leases, the user or the login's log entry that a request names. Raises DecodeError."""
    if part == LOGIN:
        return (index_of_token(body.decode()) if op == Op.TOKEN else index,)
    if op == Op.LEASE_CHECKPOINT:
        return [checkpoint.ID for checkpoint in LeaseCheckpointRequest.FromString(body).checkpoints]
    if part == LEASE:
        return (_LEASE_REQUESTS[op].FromString(body).ID,)
    if op == Op.PASSWORD:
        return (body,)
    request: Any = (Login if op == Op.AUTHENTICATE else USER_CHANGES[Op(op)]).FromString(body)
    if getattr(request, "role", ROOT) != ROOT:  # other roles matter only for keys, whose requests wait anyway
        return ()
    return ((request.user if op == Op.USER_GRANT_ROLE else request.name).encode(),)


def waits_in_queue(request: LoggedRequest, queue: WriteQueue | None, *, is_spent: bool) -> bool:
    """Whether a logged request is parked. `is_spent`: its keyspace has used its slice of time."""
    if queue is None and not is_spent:
        return False
    parts = ops.WAITS_FOR.get(request.op, QUEUE)
    if request.op in _SHARED:
        return _shared_waits_for(request) is None
    return bool(parts & QUEUE) or is_blocked(queue, parts, request.op, b"", request.body)


def _shared_waits_for(request: LoggedRequest) -> int | None:
    """The parts that a request of a SHARED operation depends on; None if this one concerns only its own keyspace."""
    if request.op == Op.ALARM:
        alarm = AlarmRequest.FromString(request.body)
        is_shared = alarm.action != AlarmRequest.GET and applies_to_all_keyspaces(alarm.alarm, alarm.memberID)
        return ops.WAITS_FOR[request.op] if is_shared and not request.flags & IN_KEYSPACE else None
    if request.op == Op.CATALOG_CHANGE:
        action = ChangeRequest.FromString(request.body).action
        return None if action in _LOCAL_ACTIONS else _ACTION_WAITS_FOR.get(action, ops.WAITS_FOR[request.op])
    return 0 if request.flags & IN_KEYSPACE else ops.WAITS_FOR[request.op]  # a named keyspace rejects the others


def blocking_keyspace(
    request: LoggedRequest, keyspaces: Keyspaces, queues: dict[KeyspaceMachine, WriteQueue]
) -> KeyspaceMachine | None:
    """A keyspace whose queue must advance before the log can pass this request, if there is one."""
    if request.op not in _SHARED or not (parts := _shared_waits_for(request)):
        return None
    if not request.flags & IN_KEYSPACE and _is_denied(request, keyspaces.default):
        return None
    if parts & EVERY_QUEUE:
        return next(iter(queues), None)
    op, caller, body = request.op, request.caller, request.body
    receiver: KeyspaceMachine | None = keyspaces.default
    if request.flags & IN_KEYSPACE:
        receiver, caller = keyspaces.with_id_of(caller), caller[ADDRESS.size :]
    if receiver is not None and is_blocked(receiver.queue, parts & CALLER, op, caller, body):
        return receiver
    for target in _targets(request, receiver, keyspaces):
        if target is not None and is_blocked(target.queue, parts & ~CALLER, op, caller, body):
            return target
    return None


def _targets(
    request: LoggedRequest, receiver: KeyspaceMachine | None, keyspaces: Keyspaces
) -> tuple[KeyspaceMachine | None, ...]:
    """The existing keyspaces that a shared request reads or changes."""
    body = request.body
    match request.op:
        case Op.KEYSPACE_CREATE | Op.KEYSPACE_STAGE | Op.KEYSPACE_PROVISION:
            return (keyspaces.named.get(CreateRequest.FromString(body).replaces),)
        case Op.KEYSPACE_CONFIGURE | Op.KEYSPACE_REPLACE:
            return keyspaces.with_id_of(body), keyspaces.named.get(
                ChangeRequest.FromString(body[ADDRESS.size :]).replaces
            )
        case _:
            return (receiver,)
