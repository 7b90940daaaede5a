"""Routes lease keep-alives and TTL queries from a front to the leader's apply process, which tracks expiry.

On the leader they go to the local apply. Elsewhere raft forwards request and response and may lose either, so a request
is retried periodically, and immediately on a leader change. Without a leader it waits. Retries are safe because
renewals are idempotent.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.base.timers import CallSoon
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.errors import Status
from kvorum.node.front.dispatch.table import Pending, Send
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.ops import UNARY_RPCS
from kvorum.node.links.requests import FIRST_FORWARD_SEQUENCE, IN_KEYSPACE, NOT_LEADER, Op, pack_read

if TYPE_CHECKING:
    from kvorum.node.front.dispatch.calls import PendingCalls

MAX_REQUESTS: Final = 20_000
"""Among tenants, each may use only as many as it leaves free. Keep-alives and TTL queries are counted separately, so
that a flood of queries costs no lease."""

NO_MEMBER: Final = 0

RETRY_S: Final = 1.0


@dataclass(slots=True)
class _PendingQuery(ServerCall):
    """It receives the leader's response to each attempt."""

    forwarder: LeaseForwarder
    request_id: int
    call: ServerCall
    op: int
    body: bytes
    flags: int
    user: bytes
    address: bytes
    count: int
    deadline: float
    sent_to: int = NO_MEMBER
    sent_at: float = 0.0

    def reply(self, message: bytes) -> None:
        self.forwarder.finish(self.request_id, 0, "", message)

    def fail(self, code: int, text: str) -> None:
        if code == NOT_LEADER:
            self.sent_to = NO_MEMBER  # retried at the next leader change or tick
        else:
            self.forwarder.finish(self.request_id, code, text)


@dataclass(eq=False)
class LeaseForwarder:
    """A front's pending lease queries. `header` is the front's FORWARD header."""

    calls: PendingCalls
    member_id: int
    header: bytes
    send: Send
    call_soon: CallSoon

    def __post_init__(self) -> None:
        self._leader = 0
        self._pending: dict[int, _PendingQuery] = {}  # oldest first, so ordered by deadline
        self._by_op = Counter[int]()
        self._by_tenant = Counter[tuple[int, bytes]]()  # by op and address
        self._next_request_id = 0
        self._records: list[bytes] = []

    def __len__(self) -> int:
        return len(self._pending)

    def query(
        self,
        call: ServerCall,
        op: int,
        body: bytes,
        flags: int = 0,
        user: bytes = b"",
        address: bytes = b"",
        count: int = 1,
    ) -> None:
        """Queries the leader on behalf of `user`. The call gets the response. A batch counts as `count` requests.

        A timeout fails with `request timed out`, or `no leader` if there was none (L12).
        """
        if self._by_op[op] + (self._by_tenant[op, address] if self.calls.windows.has_tenants else 0) >= MAX_REQUESTS:
            call.fail(*reject(Reason.CALL_LIMIT))
            return
        if address:
            flags, user = flags | IN_KEYSPACE, address + user
        request_id = self._next_request_id
        self._next_request_id += 1
        now = self.calls.now()
        deadline = now + self.calls.timeout_s
        pending = _PendingQuery(self, request_id, call, op, body, flags, user, address, count, deadline)
        self._pending[request_id] = pending
        self._by_op[op] += count
        self._by_tenant[op, address] += count
        self._send_to_leader(pending, now)

    def on_leader(self, leader: int) -> None:
        self._leader = leader
        if leader:
            now = self.calls.now()
            for query in list(self._pending.values()):
                if query.sent_to != leader:
                    self._send_to_leader(query, now)

    def expire(self) -> None:
        now = self.calls.now()
        status = errors.TIMEOUT if self._leader else errors.NO_LEADER
        for query in list(takewhile(lambda query: query.deadline <= now, self._pending.values())):
            self.finish(query.request_id, *status)
        if self._leader:
            for query in list(self._pending.values()):
                # The local apply always responds, so it needs no retry.
                if query.sent_to == NO_MEMBER or (query.sent_to != self.member_id and now - query.sent_at >= RETRY_S):
                    self._send_to_leader(query, now)

    def fail_all(self, status: Status) -> None:
        for request_id in list(self._pending):
            self.finish(request_id, *status)

    def _send_to_leader(self, query: _PendingQuery, now: float) -> None:
        query.sent_to = self._leader
        if not self._leader:
            return
        if self._leader == self.member_id:
            self.calls.reads.read(query, query.op, query.body, query.flags, query.user)
            return
        query.sent_at = now
        sequence = FIRST_FORWARD_SEQUENCE + query.request_id
        self.calls.table[sequence] = Pending(query, b"", now)
        if not self._records:
            self.call_soon(self._flush)
        self._records.append(pack_read(query.op, sequence, query.body, query.flags, query.user))

    def _flush(self) -> None:
        records = self._records
        self._records = []
        self.send(Process.RAFT, Kind.FORWARDS, self.header + b"".join(records))

    def finish(self, request_id: int, code: int, text: str, message: bytes = b"") -> None:
        if (query := self._pending.pop(request_id, None)) is None:
            return
        self.calls.table.pop(FIRST_FORWARD_SEQUENCE + request_id, None)
        self._by_op[query.op] -= query.count
        self._by_tenant[query.op, query.address] -= query.count
        if not self._by_tenant[query.op, query.address]:
            del self._by_tenant[query.op, query.address]
        query.call.respond(code, text, message)
        if query.op == Op.LEASE_TIME_TO_LIVE:  # keep-alives belong to a stream, and are not timed
            took_s = self.calls.now() - query.deadline + self.calls.timeout_s
            self.calls.slow_calls.on_call_finished(query.call.peer, UNARY_RPCS[query.op], took_s)
