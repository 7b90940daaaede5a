"""Orders the logged requests that change what keyspaces share: members, the catalog and the cluster's alarms.

Such a request is never parked. The log waits until it can no longer change the result of a parked request, or depend
on one. So every request has the result that it would have in strict log order.
"""

from __future__ import annotations

from typing import Final

from kvorum.node.apply.machine.alarms import applies_to_all_keyspaces
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import NamedKeyspaces
from kvorum.node.apply.machine.parking import LoggedRequest, WriteQueue
from kvorum.node.links import ops
from kvorum.node.links.requests import ADDRESS, IN_KEYSPACE, Op
from kvorum.pb.operator_pb2 import ChangeRequest, CreateRequest
from kvorum.pb.rpc_pb2 import AlarmRequest

_INDEPENDENT: Final = frozenset(
    {Op.PUBLISH, Op.CLUSTER_VERSION, Op.MEMBER_ADD, Op.MEMBER_REMOVE, Op.MEMBER_UPDATE, Op.MEMBER_PROMOTE}
)
_CREATIONS: Final = frozenset({Op.KEYSPACE_CREATE, Op.KEYSPACE_STAGE, Op.KEYSPACE_PROVISION})
_ADDRESSED_IN_BODY: Final = frozenset({Op.KEYSPACE_CONFIGURE, Op.KEYSPACE_REPLACE})
_SHARED: Final = _INDEPENDENT | ops.having(ops.CHANGES_CATALOG) | {Op.DOWNGRADE, Op.ALARM}

_LOCAL_ACTIONS: Final = frozenset(map(ChangeRequest.Action.Value, ("CLAIM", "OPEN", "SEAL", "ABORT", "FREEZE", "THAW")))
"""They change neither which copy of a name serves, nor its identities. LINK is not among them: --force-new-cluster
looks for it only in the store's format and in the log after the cursor."""


def may_be_parked(request: LoggedRequest) -> bool:
    """Whether the request concerns only its own keyspace."""
    if request.op not in _SHARED:
        return True
    if request.op == Op.ALARM:
        alarm = AlarmRequest.FromString(request.body)
        is_shared = alarm.action != AlarmRequest.GET and applies_to_all_keyspaces(alarm.alarm, alarm.memberID)
        return bool(request.flags & IN_KEYSPACE) or not is_shared
    return request.op == Op.CATALOG_CHANGE and ChangeRequest.FromString(request.body).action in _LOCAL_ACTIONS


def blocking_keyspace(
    request: LoggedRequest, named: NamedKeyspaces, queues: dict[KeyspaceMachine, WriteQueue]
) -> KeyspaceMachine | None:
    """A keyspace whose queue must advance before the request is executed, if any."""
    op, default = request.op, named.default
    if op in _INDEPENDENT or may_be_parked(request):
        return None
    if request.flags & IN_KEYSPACE:  # any other operation fails there
        keyspace = named.with_id_of(request.caller)
        return _blocker_of_change(keyspace, request.body) if op == Op.CATALOG_CHANGE else None
    if default.queue is not None and default.queue.user_changes:  # they decide whether the request is permitted
        return default
    if op == Op.DOWNGRADE:
        return None
    if op == Op.CATALOG_CHANGE:
        return default if default.queue is not None else None
    if op in _CREATIONS:
        replaced = named.by_id.get(CreateRequest.FromString(request.body).replaces)
        return replaced if replaced is not None and replaced.queue and _changes_entry(replaced.queue) else None
    if op in _ADDRESSED_IN_BODY:
        change = request.body[ADDRESS.size :]
        replaced = named.by_id.get(ChangeRequest.FromString(change).replaces)
        return replaced if replaced in queues else _blocker_of_change(named.with_id_of(request.body), change)
    return next(iter(queues), None)


def _blocker_of_change(keyspace: KeyspaceMachine | None, body: bytes) -> KeyspaceMachine | None:
    """The operator can limit or delete a keyspace at once, however much work it has parked."""
    if keyspace is None or (queue := keyspace.queue) is None:
        return None
    change = ChangeRequest.FromString(body)
    if _changes_entry(queue) or change.action not in (ChangeRequest.UPDATE, ChangeRequest.DELETE):
        return keyspace
    has_new_quota = change.settings.quota_bytes != keyspace.replica.entry.settings.quota_bytes
    may_disarm = change.action == ChangeRequest.UPDATE and has_new_quota
    return keyspace if may_disarm and (keyspace.alarms.active() or queue.ops[Op.ALARM]) else None


def _changes_entry(queue: WriteQueue) -> bool:
    return bool(queue.ops[Op.CATALOG_CHANGE] or queue.ops[Op.REPLICATE])
