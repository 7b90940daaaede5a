"""The front's Operator service: the catalog and replication. Apply checks that the caller has the root role."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.tenancy.tenant_settings import has_tenant_settings, revoked_names_error
from kvorum.base.wire.call import ServerCall
from kvorum.errors import Status
from kvorum.node.front.member import Caller, Member, UnaryHandler, is_too_large, with_admission
from kvorum.node.front.services import backup_reports
from kvorum.node.front.services.kv import parsing
from kvorum.node.links.requests import LINEARIZABLE, USER, Op
from kvorum.pb.operator_pb2 import (
    ChangeRequest,
    CreateRequest,
    DescribeRequest,
    EditRevocationsRequest,
    EnableIdentitiesRequest,
    EnableRevokedNamesRequest,
    ListRequest,
    ReplicateRequest,
    RevokeRequest,
    ShareRequest,
    UpdateClusterRequest,
)
from kvorum.pb.rpc_pb2 import HashKVRequest

_OWN_CERTIFICATE: Final = Status(
    errors.Code.FAILED_PRECONDITION, "kvorum: this is the caller's own certificate; revoke it with another one"
)
_OWN_NAME: Final = Status(
    errors.Code.FAILED_PRECONDITION, "kvorum: this is the caller's own name; revoke it as another user"
)


def unary_handlers(member: Member, unix_s: Callable[[], float]) -> dict[str, UnaryHandler]:
    """The unary methods of kvorum.Operator by path."""
    calls = member.calls

    def propose(op: Op, call: ServerCall, caller: Caller, message: bytes, request: Any) -> None:
        op = _logged_op(op, request, is_named=calls.keyspace_id != 0)
        has_settings = isinstance(request, CreateRequest | ChangeRequest)
        if has_settings and (error := revoked_names_error(request.settings.revoked_names)):
            call.fail(errors.Code.INVALID_ARGUMENT, f"kvorum: {error}")
        elif op == Op.EDIT_REVOCATIONS and _names_of(call, caller).intersection(request.revoke_names):
            call.fail(*_OWN_NAME)
        elif calls.keyspace_id and op in (Op.KEYSPACE_REPLACE, Op.KEYSPACE_CONFIGURE):
            calls.propose_addressed(call, op, message)
        else:
            calls.propose(call, op, message, caller.user)

    def revoke(call: ServerCall, caller: Caller, request: RevokeRequest) -> None:
        if any(entry.digest == call.peer.certificate for entry in request.certificates):
            call.fail(*_OWN_CERTIFICATE)
        else:
            request.now_s = min(request.now_s, int(unix_s()))  # one clock that is ahead must not delete entries
            calls.propose(call, Op.REVOKE_CERTIFICATES, request.SerializeToString(), caller.user)

    def handle(op: Op, call: ServerCall, caller: Caller, message: bytes, request: Any) -> None:
        read = partial(calls.read, call, op, message, LINEARIZABLE, caller.user)
        if is_too_large(member.limits, message):
            call.fail(*errors.REQUEST_TOO_LARGE)
        elif op == Op.REVOKE_CERTIFICATES:
            revoke(call, caller, request)
        elif op < Op.RANGE:
            propose(op, call, caller, message, request)
        elif op == Op.SHARE_RATES:
            calls.query_leader(call, op, message, 0, caller.user)
        elif op == Op.DESCRIBE and request.leases:
            calls.query_leader(call.then(lambda _reply: read()), Op.LEADER_BARRIER, b"", LINEARIZABLE, caller.user)
        else:
            read()

    table = {
        methods.OPERATOR_DESCRIBE: (DescribeRequest, Op.DESCRIBE),
        methods.OPERATOR_CHANGE: (ChangeRequest, Op.CATALOG_CHANGE),
        methods.OPERATOR_REPLICATE: (ReplicateRequest, Op.REPLICATE),
        methods.OPERATOR_HASH_KV: (HashKVRequest, Op.HASH_KV),
        methods.OPERATOR_LIST: (ListRequest, Op.KEYSPACE_LIST),
        methods.OPERATOR_CREATE: (CreateRequest, Op.KEYSPACE_CREATE),
        methods.OPERATOR_PROVISION: (CreateRequest, Op.KEYSPACE_CREATE),
        methods.OPERATOR_CONFIGURE: (ChangeRequest, Op.CATALOG_CHANGE),
        methods.OPERATOR_SHARE_RATES: (ShareRequest, Op.SHARE_RATES),
        methods.OPERATOR_REVOKE: (RevokeRequest, Op.REVOKE_CERTIFICATES),
        methods.OPERATOR_ENABLE_IDENTITIES: (EnableIdentitiesRequest, Op.ENABLE_IDENTITIES),
        methods.OPERATOR_EDIT_REVOCATIONS: (EditRevocationsRequest, Op.EDIT_REVOCATIONS),
        methods.OPERATOR_ENABLE_REVOKED_NAMES: (EnableRevokedNamesRequest, Op.ENABLE_REVOKED_NAMES),
        methods.OPERATOR_UPDATE_CLUSTER: (UpdateClusterRequest, Op.UPDATE_CLUSTER),
    }
    handlers = {path: with_admission(member, parsing(kind, partial(handle, op))) for path, (kind, op) in table.items()}
    return handlers | backup_reports.unary_handlers(member)


def _names_of(call: ServerCall, caller: Caller) -> set[str]:
    """The name in the caller's certificate, and that of its login."""
    return set(filter(None, (call.peer.common_name, caller.user[USER.size :].decode())))


def _logged_op(op: Op, request: Any, *, is_named: bool) -> Op:
    """A restore and tenant settings have operations of their own, because earlier releases would ignore the fields."""
    if op == Op.KEYSPACE_CREATE:
        if has_tenant_settings(request.settings):
            return Op.KEYSPACE_PROVISION
        return Op.KEYSPACE_STAGE if request.replaces else op
    if op == Op.CATALOG_CHANGE and is_named:
        if request.action == ChangeRequest.UPDATE and has_tenant_settings(request.settings):
            return Op.KEYSPACE_CONFIGURE
        return Op.KEYSPACE_REPLACE if request.action == ChangeRequest.REPLACE else op
    return op
