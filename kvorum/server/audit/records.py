"""Turns finished calls, and keys that a member deleted itself, into the lines of the audit log. It does no I/O.

A *line* is a JSON object with the caller, the method, the result, and the *ops*: the keys or ranges that the call put,
deleted or read. The result is `ok`, `denied` (credentials, permissions or a limit), `failed` (it had no effect), or
`unknown` (it may have been applied). A call with many ops is split into several lines, its *parts*.

Only the fields named here are read from a message, so no value, password or token can reach a line. Long keys and names
are truncated, as are the ops of a denied or failed transaction. No line is produced for a proxy's health probe, nor for
a read-only transaction or a list of alarms, unless that is denied or reads are logged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, islice
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import errors
from kvorum.base.escapes import escape
from kvorum.base.protocol import methods
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.tenancy.limit_errors import names_limit
from kvorum.base.tenancy.tenant_settings import settings_text
from kvorum.errors import Code
from kvorum.pb import election_pb2, lock_pb2, operator_pb2, usage_pb2
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import AddWithRolesRequest
from kvorum.server.audit.log import Line
from kvorum.server.audit.outcome import DELETE, TXN, Outcome

MAX_KEY_BYTES: Final = 4096
MAX_TEXT_BYTES: Final = 1024
LINE_OPS_CHARS: Final = 8192
"""Longer keys and names are truncated, and further operations go to another line. A line stays below 128 KiB."""
_OP_CHARS: Final = 32
MAX_REJECTED_OPS: Final = 128
"""The limit on the ops logged for a transaction that had no effect, since any client can send a huge one."""

OK: Final = "ok"
DENIED: Final = "denied"
FAILED: Final = "failed"
UNKNOWN: Final = "unknown"

_ADMINISTRATIVE_READS: Final = (
    *(methods.AUTHENTICATE, methods.USER_GET, methods.USER_LIST, methods.ROLE_GET, methods.ROLE_LIST),
    *(methods.HASH, methods.HASH_KV),
)
READS: Final = frozenset(
    {
        *methods.IDEMPOTENT.difference(_ADMINISTRATIVE_READS),
        *(methods.RANGE_STREAM, methods.WATCH, methods.OBSERVE, methods.KEEP_ALIVE),
        *(methods.OPERATOR_DESCRIBE, methods.OPERATOR_HASH_KV, methods.OPERATOR_WATCH, methods.OPERATOR_SHARE_RATES),
        *(methods.OPERATOR_REPORT_BACKUP, methods.CLIENTS_REPORT),
    }
)
"""The methods that are logged only if they are denied, or if reads are to be logged."""

_HAS_NO_EFFECT: Final = READS | {*_ADMINISTRATIVE_READS, methods.SNAPSHOT, methods.OPERATOR_SNAPSHOT}
_HAS_NO_HEADER: Final = frozenset(
    {methods.OPERATOR_SHARE_RATES, methods.RANGE_STREAM, methods.CLIENTS_LIST, methods.CLIENTS_REPORT}
)
_DENIALS: Final = frozenset(
    status.message
    for status in (
        *(errors.USER_EMPTY, errors.AUTH_FAILED, errors.AUTH_OLD_REVISION, errors.INVALID_AUTH_TOKEN),
        *(errors.PERMISSION_DENIED, errors.REQUEST_TOO_MANY_REQUESTS),
    )
)
"""Denials are also recognized by etcd's error text, because Lock and Election change the code (LE10)."""
_NOT_APPLIED: Final = frozenset(status.message for status in (*errors.NOT_ACTIVE, errors.NO_LEADER))
_UNCERTAIN_CODES: Final = frozenset({Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED, Code.INTERNAL})
_UNCERTAIN_TEXTS: Final = (errors.TIMEOUT.message, errors.STOPPED.message, "grpc: received message larger")

Interval = Callable[[bytes, bytes], tuple[bytes, bytes]]


def is_denial(code: int, text: str) -> bool:
    """Returns whether a call was rejected for its credentials, its permissions or a limit on its caller."""
    return code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED) or text in _DENIALS or names_limit(text)


def result_of(path: str, code: int, text: str) -> str:
    """Returns the `result` of a call to this method that has ended with this gRPC status."""
    if not code:
        return OK
    if is_denial(code, text):
        return DENIED
    is_uncertain = (code in _UNCERTAIN_CODES and text not in _NOT_APPLIED) or text.startswith(_UNCERTAIN_TEXTS)
    return UNKNOWN if is_uncertain and path not in _HAS_NO_EFFECT else FAILED


def name_text(name: str) -> str:
    """Returns a name or error text as printable text, truncated after MAX_TEXT_BYTES."""
    if len(name) <= MAX_TEXT_BYTES and name.isascii() and name.isprintable() and "\\" not in name:
        return name
    data = name[: MAX_TEXT_BYTES + 1].encode("utf-8", "surrogateescape")
    return escape(data[:MAX_TEXT_BYTES]) + ("..." if len(data) > MAX_TEXT_BYTES else "")


def key_op(op: str, key: bytes, range_end: bytes = b"") -> Line:
    """Returns the op for a key or range, with `truncated` set if either end is too long."""
    fields: Line = {"op": op, "key": escape(key[:MAX_KEY_BYTES])}
    if range_end:
        fields["range_end"] = escape(range_end[:MAX_KEY_BYTES])
    if len(key) > MAX_KEY_BYTES or len(range_end) > MAX_KEY_BYTES:
        fields["truncated"] = True
    return fields


def split_ops(line: Line, ops: Iterable[Line]) -> Iterator[Line]:
    """Yields copies of the line among which the ops are divided. From the second on, they are numbered by `part`."""
    chunk: list[Line] = []
    size = 0
    for op in ops:
        if size >= LINE_OPS_CHARS:
            yield line | {"ops": chunk}
            line, chunk, size = line | {"part": line.get("part", 1) + 1}, [], 0
        chunk.append(op)
        size += len(op["key"]) + len(op.get("range_end", "")) + _OP_CHARS
    yield line | {"ops": chunk} if chunk else line


@lru_cache(1024)
def caller_fields(
    keyspace: str, user: str, operator: str, tenant: str, certificate: str | None, client: str, proxy: str = ""
) -> Line:
    """Returns the fields that identify a caller. The result is cached, so copy it before modifying it."""
    names = {"user": user, "operator": operator, "tenant": tenant, "certificate": certificate, "client": client}
    names["proxy"] = proxy
    return {"keyspace": keyspace} | {field: name_text(name) for field, name in names.items() if name}


class Record:
    """The record of a gRPC or JSON call.

    It is in flight while `time_s` is 0, and the event loop fills in its caller and response. It is then finished and
    queued, and another thread formats and frees it. So a queued call holds only plain data.
    """

    # Defaults in the class cost a request nothing.
    time_s = 0.0
    is_essential = True
    keyspace = user = operator = tenant = proxy = ""
    interval: Interval | None = None
    """In a proxy with a namespace, the function that maps the client's keys to the cluster's."""
    recipe = ""
    """The Lock or Election method that made this request."""
    is_logged_in_steps = False
    """Whether this is a Lock or Election call whose individual requests are logged in its place."""
    code = 0
    text = ""
    reply = b""
    """The serialized response, or only its start if the rest is not needed or `outcome` has read it."""
    reply_bytes = 0
    outcome: Outcome | None = None
    unresolved: tuple[Any, Any] | None = None
    """A proxy's connection and headers while the caller is unknown. They are cleared before the call is queued."""

    def __init__(self, path: str, request: bytes, client: str, certificate: str | None, logs_reads: bool) -> None:
        self.path = path
        self.request = request
        self.client = client
        self.certificate = certificate
        self.logs_reads = logs_reads

    def lines(self) -> Iterable[Line]:
        """Returns the call's lines, or none if its request shows that it is not to be logged."""
        result = result_of(self.path, self.code, self.text)
        caller = self.keyspace, self.user, self.operator, self.tenant, self.certificate, self.client, self.proxy
        line = caller_fields(*caller).copy()
        line["method"] = (self.recipe or self.path).rpartition("/")[2]
        line["result"] = result
        if self.code:
            line["error"] = name_text(self.text)
        elif self.reply[:1] == b"\n" and self.path not in _HAS_NO_HEADER:
            header = rpc.ResponseHeader.FromString(self.reply[2 : 2 + self.reply[1]])
            line["cluster"] = f"{header.cluster_id:x}"
            line["revision"] = header.revision
        line["request_bytes"] = len(self.request)
        line["response_bytes"] = self.reply_bytes
        ops: Iterable[Line] | None = ()
        if (entry := _DESCRIBERS.get(self.path)) is not None:
            try:
                request = entry[0].FromString(self.request)
            except DecodeError:
                return (line | {"result": FAILED} if result == UNKNOWN else line,)
            ops = entry[1](self, request, line)
        if ops is None:
            return ()
        if type(ops) is list and ops:  # a single operation
            line["ops"] = ops
            return (line,)
        return split_ops(line, ops)

    @property
    def logs_as_read(self) -> bool:
        """Whether the call is logged even if it turns out to be a read."""
        return self.logs_reads or is_denial(self.code, self.text)

    def op(self, op: str, key: bytes, range_end: bytes = b"") -> Line:
        """Returns the op for a key or range of the request, in terms of the cluster's keys."""
        if self.interval is not None:
            key, range_end = self.interval(key, range_end)
        return key_op(op, key, range_end)

    def results(self, kind: int) -> Iterator[int] | None:
        """Returns the response's `Outcome.results` (branches taken and keys deleted), or None if the call has
        failed."""
        if self.code:
            return None
        if (outcome := self.outcome) is None:
            outcome = Outcome(kind)
            outcome.feed(self.reply)
        return iter(outcome.results)


@dataclass(slots=True)
class Deletion:
    """The record of keys that a member deleted for a lease or a v2 TTL. `ops` may be lazy."""

    time_s: float
    line: Line
    ops: Iterable[Line]
    is_essential: bool = True

    def lines(self) -> Iterable[Line]:
        return split_ops(self.line, self.ops)


def hex_id(number: int) -> str:
    return f"{number & 0xFFFF_FFFF_FFFF_FFFF:016x}"


# A describer adds a request's details to the line, and returns its operations, or None if it is not logged.

_Describer = Callable[[Record, Any, Line], Iterable[Line] | None]


def _put_op(call: Record, request: rpc.PutRequest) -> Line:
    op = call.op("put", request.key)
    if request.lease:
        op["lease"] = hex_id(request.lease)
    return op


def _delete_op(call: Record, request: rpc.DeleteRangeRequest, results: Iterator[int] | None) -> Line:
    op = call.op("delete", request.key, request.range_end)
    if results is not None:
        op["deleted"] = next(results)
    return op


def _txn_ops(call: Record, request: rpc.TxnRequest, results: Iterator[int] | None, *, reads: bool) -> Iterator[Line]:
    """Yields the reads or the writes of the branches that were taken, or of all branches if `results` is None."""
    if results is None:
        branch: Iterable[rpc.RequestOp] = chain(request.success, request.failure)
    else:
        branch = request.success if next(results) else request.failure
    for operation in branch:
        match operation.WhichOneof("request"):
            case "request_put" if not reads:
                yield _put_op(call, operation.request_put)
            case "request_delete_range":
                op = _delete_op(call, operation.request_delete_range, results)
                if not reads:
                    yield op
            case "request_range" if reads:
                yield call.op("get", operation.request_range.key, operation.request_range.range_end)
            case "request_txn":
                yield from _txn_ops(call, operation.request_txn, results, reads=reads)


def _may_write(request: rpc.TxnRequest) -> bool:
    return any(
        _may_write(operation.request_txn) if kind == "request_txn" else kind != "request_range"
        for operation in chain(request.success, request.failure)
        if (kind := operation.WhichOneof("request"))
    )


def _txn(call: Record, request: rpc.TxnRequest, line: Line) -> Iterable[Line] | None:
    """Returns a transaction's writes, or its reads if it wrote nothing, or both if it was denied."""
    ops = _txn_ops(call, request, call.results(TXN), reads=False)
    if line["result"] == DENIED:  # any range may be the reason
        compared = (call.op("get", compare.key, compare.range_end) for compare in request.compare)
        ops = chain(ops, _txn_ops(call, request, None, reads=True), compared)
    elif (first := next(ops, None)) is not None:
        ops = chain((first,), ops)
    elif call.logs_reads or _may_write(request):  # its reads show the key that a client keeps failing to write
        ops = _txn_ops(call, request, call.results(TXN), reads=True)
        line["result"] = FAILED if call.code else OK
    else:
        return None
    return islice(ops, MAX_REJECTED_OPS) if line["result"] in (DENIED, FAILED) else ops


def _get(call: Record, request: rpc.RangeRequest, _line: Line) -> list[Line] | None:
    if call.text == errors.USER_EMPTY.message and (request.key, request.range_end) == (b"health", b""):
        return None  # proxies probe every member this way, and the denial shows that it is healthy
    return [call.op("get", request.key, request.range_end)] if call.request else []


def _lease(call: Record, request: Any, line: Line) -> tuple[()]:
    is_granted = call.path == methods.LEASE_GRANT and not call.code
    line["lease"] = hex_id((rpc.LeaseGrantResponse.FromString(call.reply) if is_granted else request).ID)
    return ()


def _queue_op(call: Record, op: str, name: bytes) -> Line:
    """Returns an op on the prefix that has the waiters of a lock or election."""
    return call.op(op, name + b"/", end_of_prefix(name + b"/"))


def _enqueue(call: Record, request: Any, _line: Line) -> list[Line]:
    """Returns the put of a Lock or Campaign call. If its key is unknown, the op names the whole prefix."""
    if request.lease:
        return [call.op("put", b"%b/%x" % (request.name, request.lease))]
    if call.code:
        return [_queue_op(call, "put", request.name)]
    if call.path == methods.LOCK:
        return [call.op("put", lock_pb2.LockResponse.FromString(call.reply).key)]
    return [call.op("put", election_pb2.CampaignResponse.FromString(call.reply).leader.key)]


def _details(**getters: Callable[[Any], object]) -> _Describer:
    """Returns a describer that copies these fields of a request into the line, unless they are empty."""

    def describe(_call: Record, request: Any, line: Line) -> tuple[()]:
        for field, get in getters.items():
            if value := get(request):
                line[field] = name_text(value) if isinstance(value, str) else value
        return ()

    return describe


def _enum_name(enum: Any, number: int) -> str:
    return str(enum.Name(number) if number in enum.values() else number).lower()


def _login(call: Record, request: rpc.AuthenticateRequest, line: Line) -> tuple[()]:
    line.pop("user", None)  # that of an earlier token
    line["name" if call.code else "user"] = name_text(request.name)
    if "authentication failed" in call.text:  # also that of a user without a password
        line["result"] = DENIED
    return ()


def _permission(call: Record, request: Any, line: Line) -> tuple[()]:
    is_grant = call.path in (methods.ROLE_GRANT_PERMISSION, methods.ROLE_GRANT_PER_USER)
    line["role"] = name_text(request.name if is_grant else request.role)
    keys = request.perm if is_grant else request
    access = _enum_name(Permission.Type, keys.permType) if is_grant else "none"
    line["permission"] = call.op(access, keys.key, keys.range_end)
    return ()


def _alarm(call: Record, request: rpc.AlarmRequest, line: Line) -> tuple[()] | None:
    line["action"] = _enum_name(rpc.AlarmRequest.AlarmAction, request.action)
    if request.action == rpc.AlarmRequest.GET:
        return () if call.logs_as_read else None
    line["name"], line["member"] = _enum_name(rpc.AlarmType, request.alarm), f"{request.memberID:x}"
    return ()


def _create_keyspace(_call: Record, request: operator_pb2.CreateRequest, line: Line) -> tuple[()]:
    line["keyspace"], line["action"] = name_text(request.name), "import" if request.importing else "create"
    if settings := settings_text(request.settings):
        line["settings"] = name_text(settings)
    return ()


_NAME: Final = _details(name=lambda request: request.name)
_ROLE: Final = _details(role=lambda request: request.role)
_MEMBER: Final = _details(member=lambda request: f"{request.ID:x}")
_CHANGE: Final = _details(
    action=lambda request: _enum_name(operator_pb2.ChangeRequest.Action, request.action),
    settings=lambda request: settings_text(request.settings),
)

_DESCRIBERS: Final[dict[str, tuple[Any, _Describer]]] = {
    methods.PUT: (rpc.PutRequest, lambda call, request, _: [_put_op(call, request)]),
    methods.DELETE_RANGE: (
        rpc.DeleteRangeRequest,
        lambda call, request, _: [_delete_op(call, request, call.results(DELETE))],
    ),
    methods.TXN: (rpc.TxnRequest, _txn),
    **dict.fromkeys(
        (methods.RANGE, methods.RANGE_STREAM, methods.WATCH, methods.OPERATOR_WATCH), (rpc.RangeRequest, _get)
    ),
    methods.USAGE: (usage_pb2.UsageRequest, _get),
    methods.COMPACT: (rpc.CompactionRequest, _details(compact_revision=lambda request: request.revision)),
    methods.LEASE_GRANT: (rpc.LeaseGrantRequest, _lease),
    methods.LEASE_REVOKE: (rpc.LeaseRevokeRequest, _lease),
    methods.TIME_TO_LIVE: (rpc.LeaseTimeToLiveRequest, _lease),
    methods.LOCK: (lock_pb2.LockRequest, _enqueue),
    methods.CAMPAIGN: (election_pb2.CampaignRequest, _enqueue),
    methods.UNLOCK: (lock_pb2.UnlockRequest, lambda call, request, _: [call.op("delete", request.key)]),
    methods.PROCLAIM: (election_pb2.ProclaimRequest, lambda call, request, _: [call.op("put", request.leader.key)]),
    methods.RESIGN: (election_pb2.ResignRequest, lambda call, request, _: [call.op("delete", request.leader.key)]),
    **dict.fromkeys(
        (methods.LEADER, methods.OBSERVE),
        (election_pb2.LeaderRequest, lambda call, request, _: [_queue_op(call, "get", request.name)]),
    ),
    methods.AUTHENTICATE: (rpc.AuthenticateRequest, _login),
    methods.USER_ADD: (rpc.AuthUserAddRequest, _NAME),
    methods.USER_GET: (rpc.AuthUserGetRequest, _NAME),
    methods.USER_DELETE: (rpc.AuthUserDeleteRequest, _NAME),
    methods.USER_CHANGE_PASSWORD: (rpc.AuthUserChangePasswordRequest, _NAME),
    methods.USER_GRANT_ROLE: (
        rpc.AuthUserGrantRoleRequest,
        _details(name=lambda request: request.user, role=lambda request: request.role),
    ),
    methods.USER_REVOKE_ROLE: (
        rpc.AuthUserRevokeRoleRequest,
        _details(name=lambda request: request.name, role=lambda request: request.role),
    ),
    methods.ROLE_ADD: (rpc.AuthRoleAddRequest, _details(role=lambda request: request.name)),
    methods.ROLE_GET: (rpc.AuthRoleGetRequest, _ROLE),
    methods.ROLE_DELETE: (rpc.AuthRoleDeleteRequest, _ROLE),
    methods.ROLE_GRANT_PERMISSION: (rpc.AuthRoleGrantPermissionRequest, _permission),
    methods.ROLE_REVOKE_PERMISSION: (rpc.AuthRoleRevokePermissionRequest, _permission),
    methods.USER_ADD_PATTERN: (rpc.AuthUserAddRequest, _NAME),
    methods.USER_ADD_WITH_ROLES: (
        AddWithRolesRequest,
        _details(name=lambda request: request.name, role=lambda request: ",".join(request.roles)),
    ),
    methods.ROLE_GRANT_PER_USER: (rpc.AuthRoleGrantPermissionRequest, _permission),
    methods.ROLE_REVOKE_PER_USER: (rpc.AuthRoleRevokePermissionRequest, _permission),
    methods.OPERATOR_REVOKE: (
        operator_pb2.RevokeRequest,
        _details(name=lambda request: ",".join(f"{item.name}:{item.serial_number}" for item in request.certificates)),
    ),
    methods.OPERATOR_EDIT_REVOCATIONS: (
        operator_pb2.EditRevocationsRequest,
        _details(
            name=lambda request: ",".join(request.revoke_names),
            lifted=lambda request: ",".join([*request.unrevoke_names, *map(bytes.hex, request.unrevoke_digests)]),
        ),
    ),
    methods.MEMBER_ADD: (rpc.MemberAddRequest, _details(peer_urls=lambda request: ",".join(request.peerURLs))),
    methods.MEMBER_UPDATE: (
        rpc.MemberUpdateRequest,
        _details(member=lambda request: f"{request.ID:x}", peer_urls=lambda request: ",".join(request.peerURLs)),
    ),
    methods.MEMBER_REMOVE: (rpc.MemberRemoveRequest, _MEMBER),
    methods.JOIN_RELEASE: (rpc.MemberRemoveRequest, _MEMBER),
    methods.MEMBER_PROMOTE: (rpc.MemberPromoteRequest, _MEMBER),
    methods.MOVE_LEADER: (rpc.MoveLeaderRequest, _details(member=lambda request: f"{request.targetID:x}")),
    methods.ALARM: (rpc.AlarmRequest, _alarm),
    methods.DOWNGRADE: (
        rpc.DowngradeRequest,
        _details(
            action=lambda request: _enum_name(rpc.DowngradeRequest.DowngradeAction, request.action),
            name=lambda request: request.version,
        ),
    ),
    **dict.fromkeys((methods.OPERATOR_CHANGE, methods.OPERATOR_CONFIGURE), (operator_pb2.ChangeRequest, _CHANGE)),
    **dict.fromkeys(
        (methods.OPERATOR_CREATE, methods.OPERATOR_PROVISION), (operator_pb2.CreateRequest, _create_keyspace)
    ),
}
