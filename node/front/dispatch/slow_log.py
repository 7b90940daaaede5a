"""Logs unary calls that take longer than --warning-unary-request-duration in the front (P20)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

from kvorum.base.wire.peer import NO_PEER, Peer
from kvorum.node.front.dispatch.table import Pending
from kvorum.node.links.ops import UNARY_RPCS
from kvorum.node.links.request_text import format_request, format_serialized_request, range_count, second_field
from kvorum.node.links.requests import FIRST_READ_SEQUENCE, READ, RECORD, Op
from kvorum.node.slow_log import SlowLog, format_go_duration
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest


class CallStats(NamedTuple):
    """The logged counts and sizes of a request and its response; -1 for calls that do not involve keys."""

    request_count: int = -1
    request_bytes: int = -1
    response_count: int = -1
    response_bytes: int = -1
    content: str = ""


class SlowCallLog:
    def __init__(self, slow_log: SlowLog) -> None:
        self._slow_log = slow_log
        self.limit_s = slow_log.limit_s

    def slow_before(self, now: float) -> float:
        """Only calls that arrived before this time need `on_reply`. Under overload, the rate limit makes that none."""
        return -inf if self._slow_log.is_over_limit else now - self.limit_s

    def on_reply(
        self, sequence: int, pending: Pending, now: float, parts: Sequence[bytes | memoryview] = (), size_bytes: int = 0
    ) -> None:
        """Records a finished request of raft or apply. See `call_stats` for the reply, which `parts` make up."""
        if now - pending.arrived_at > self.limit_s and pending.record and pending.op in UNARY_RPCS:

            def stats() -> CallStats:
                head = READ if sequence >= FIRST_READ_SEQUENCE else RECORD
                request = pending.record[head.size + head.unpack_from(pending.record)[3] :]
                return call_stats(pending.op, request, b"".join(parts), size_bytes)

            self.on_call_finished(pending.call.peer, UNARY_RPCS[pending.op], now - pending.arrived_at, stats)

    def on_call_finished(
        self, peer: Peer, method: str, took_s: float, stats: Callable[[], CallStats] = CallStats
    ) -> None:
        """Records a finished call. The server's own requests have no peer, and are not logged."""
        if took_s > self.limit_s and peer is not NO_PEER:
            started = self._slow_log.unix_s() - took_s
            self._slow_log.write("request stats", lambda: _log_fields(peer.address, method, started, took_s, stats()))


def _log_fields(peer: str, method: str, started: float, took_s: float, stats: CallStats) -> dict[str, object]:
    return {
        "start time": datetime.fromtimestamp(started, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "time spent": format_go_duration(took_s),
        "remote": peer,
        "response type": method,
        "request count": stats.request_count,
        "request size": stats.request_bytes,
        "response count": stats.response_count,
        "response size": stats.response_bytes,
        "request content": stats.content,
    }


def call_stats(op: int, request: bytes, reply: bytes, size_bytes: int = 0) -> CallStats:
    """The counts and sizes of a request that apply served. `reply` is empty if the call failed. For a large read it is
    only the tail, and `size_bytes` is the full size.

    Puts count the keys written; reads and deletes count the keys found.
    """
    match op:
        case Op.PUT:
            return CallStats(1, len(request), 0, len(reply), format_serialized_request(PutRequest, request))
        case Op.RANGE:
            text = format_serialized_request(RangeRequest, request)
            return CallStats(0, len(request), range_count(reply), size_bytes or len(reply), text)
        case Op.DELETE_RANGE:
            text = format_serialized_request(DeleteRangeRequest, request)
            return CallStats(0, len(request), second_field(reply), len(reply), text)
        case Op.TXN | Op.TXN_READ:
            txn = TxnRequest.FromString(request)
            executed = (txn.success if second_field(reply) else txn.failure) if reply and not size_bytes else ()
            size = sum([operation.ByteSize() for operation in executed])
            return CallStats(len(executed), size, 0, size_bytes or len(reply), format_request(txn))
        case _:
            return CallStats()
