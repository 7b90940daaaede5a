"""A line in the log for each unary call that took longer than --warning-unary-request-duration (P20)."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvorum.node.links.request_text import message_text, range_count, request_text, second_field
from kvorum.node.links.requests import Op
from kvorum.node.slow_log import SlowLog, duration_text
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest

STATUS: Final = "/etcdserverpb.Maintenance/Status"

METHODS: Final[dict[int, str]] = {
    Op.RANGE: "/etcdserverpb.KV/Range",
    Op.PUT: "/etcdserverpb.KV/Put",
    Op.DELETE_RANGE: "/etcdserverpb.KV/DeleteRange",
    Op.TXN: "/etcdserverpb.KV/Txn",
    Op.TXN_READ: "/etcdserverpb.KV/Txn",
    Op.COMPACT: "/etcdserverpb.KV/Compact",
    Op.LEASE_GRANT: "/etcdserverpb.Lease/LeaseGrant",
    Op.LEASE_REVOKE: "/etcdserverpb.Lease/LeaseRevoke",
    Op.LEASE_TIME_TO_LIVE: "/etcdserverpb.Lease/LeaseTimeToLive",
    Op.LEASE_LEASES: "/etcdserverpb.Lease/LeaseLeases",
    Op.MEMBER_ADD: "/etcdserverpb.Cluster/MemberAdd",
    Op.MEMBER_REMOVE: "/etcdserverpb.Cluster/MemberRemove",
    Op.MEMBER_UPDATE: "/etcdserverpb.Cluster/MemberUpdate",
    Op.MEMBER_PROMOTE: "/etcdserverpb.Cluster/MemberPromote",
    Op.MEMBER_LIST: "/etcdserverpb.Cluster/MemberList",
    Op.ALARM: "/etcdserverpb.Maintenance/Alarm",
    Op.DOWNGRADE: "/etcdserverpb.Maintenance/Downgrade",
    Op.DOWNGRADE_VALIDATE: "/etcdserverpb.Maintenance/Downgrade",
    Op.HASH: "/etcdserverpb.Maintenance/Hash",
    Op.HASH_KV: "/etcdserverpb.Maintenance/HashKV",
    Op.DEFRAGMENT: "/etcdserverpb.Maintenance/Defragment",
    Op.MOVE_LEADER: "/etcdserverpb.Maintenance/MoveLeader",
    Op.AUTH_STATUS: "/etcdserverpb.Auth/AuthStatus",
    Op.AUTH_ENABLE: "/etcdserverpb.Auth/AuthEnable",
    Op.AUTH_DISABLE: "/etcdserverpb.Auth/AuthDisable",
    Op.USER_ADD: "/etcdserverpb.Auth/UserAdd",
    Op.USER_DELETE: "/etcdserverpb.Auth/UserDelete",
    Op.USER_CHANGE_PASSWORD: "/etcdserverpb.Auth/UserChangePassword",
    Op.USER_GRANT_ROLE: "/etcdserverpb.Auth/UserGrantRole",
    Op.USER_REVOKE_ROLE: "/etcdserverpb.Auth/UserRevokeRole",
    Op.USER_GET: "/etcdserverpb.Auth/UserGet",
    Op.USER_LIST: "/etcdserverpb.Auth/UserList",
    Op.ROLE_ADD: "/etcdserverpb.Auth/RoleAdd",
    Op.ROLE_DELETE: "/etcdserverpb.Auth/RoleDelete",
    Op.ROLE_GRANT_PERMISSION: "/etcdserverpb.Auth/RoleGrantPermission",
    Op.ROLE_REVOKE_PERMISSION: "/etcdserverpb.Auth/RoleRevokePermission",
    Op.ROLE_GET: "/etcdserverpb.Auth/RoleGet",
    Op.ROLE_LIST: "/etcdserverpb.Auth/RoleList",
}


class Stats(NamedTuple):
    """What is said of a request and its reply; -1 of those that are not about keys."""

    request_count: int = -1
    request_bytes: int = -1
    response_count: int = -1
    response_bytes: int = -1
    content: str = ""


class SlowCallLog:
    """Is told how long calls took, and writes a line for those above the limit of `lines`."""

    def __init__(self, lines: SlowLog) -> None:
        self._lines = lines
        self.limit_s = lines.limit_s

    def ended(self, sink: object, method: str, took_s: float, stats: Callable[[], Stats] = Stats) -> None:
        """A call has ended. Whoever has no `peer` is no client: a stream, or the member itself."""
        peer = getattr(sink, "peer", None)
        if took_s > self.limit_s and peer is not None:
            began_s = self._lines.unix_s() - took_s
            self._lines.write("request stats", lambda: _fields(peer, method, began_s, took_s, stats()))


def _fields(peer: str, method: str, began_s: float, took_s: float, stats: Stats) -> dict[str, object]:
    return {
        "start time": datetime.fromtimestamp(began_s, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "time spent": duration_text(took_s),
        "remote": peer,
        "response type": method,
        "request count": stats.request_count,
        "request size": stats.request_bytes,
        "response count": stats.response_count,
        "response size": stats.response_bytes,
        "request content": stats.content,
    }


def stats_of(op: int, request: bytes, reply: bytes, size_bytes: int = 0) -> Stats:
    """The counts and sizes of a request that apply answered; `reply` is empty when the call failed. Of a large one to
    a read it is the end alone, and `size_bytes` the size of the whole.

    A request that puts counts what it puts, one that reads or deletes what was found.
    """
    match op:
        case Op.PUT:
            return Stats(1, len(request), 0, len(reply), message_text(PutRequest, request))
        case Op.RANGE:
            text = message_text(RangeRequest, request)
            return Stats(0, len(request), range_count(reply), size_bytes or len(reply), text)
        case Op.DELETE_RANGE:
            text = message_text(DeleteRangeRequest, request)
            return Stats(0, len(request), second_field(reply), len(reply), text)
        case Op.TXN | Op.TXN_READ:
            txn = TxnRequest.FromString(request)
            executed = (txn.success if second_field(reply) else txn.failure) if reply and not size_bytes else ()
            size = sum([one.ByteSize() for one in executed])
            return Stats(len(executed), size, 0, size_bytes or len(reply), request_text(txn))
        case _:
            return Stats()
