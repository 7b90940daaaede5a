"""Routes lease keep-alives and TTL queries from a front to the leader's apply process, which tracks expiry.

On the leader they go to the local apply. Elsewhere raft forwards request and response and may lose either, so a request
is retried periodically, and immediately on a leader change. Without a leader it waits. Retries are safe because
renewals are idempotent.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.dispatch.slow_log import METHODS
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.requests import FIRST_FORWARD_SEQUENCE, IN_KEYSPACE, NOT_LEADER, Op, pack_read

if TYPE_CHECKING:
    from kvorum.node.front.dispatch.calls import PendingCalls, Sink

MAX_REQUESTS: Final = 20_000
"""Limit on requests in flight; further ones are rejected immediately."""

NOBODY: Final = 0

REPEAT_S: Final = 1.0
"""Retry interval for forwarded requests."""


class _Ask:
    __slots__ = ("body", "flags", "op", "sent_at", "sent_to", "sink", "token", "until", "user")

    def __init__(self, sink: Sink, token: int, op: int, body: bytes, flags: int, user: bytes, until: float) -> None:
        self.sink = sink
        self.token = token
        self.op = op
        self.body = body
        self.flags = flags
        self.user = user
        self.until = until
        self.sent_to = NOBODY
        self.sent_at = 0.0


class LeaseForwarder:
    """A front's pending lease queries, and the Sink for their responses, with the request number as token.

    `header` is the front's FORWARD header; `now` and `timeout_s` are those of `PendingCalls`.
    """

    def __init__(
        self,
        calls: PendingCalls,
        *,
        member_id: int,
        header: bytes,
        send: Callable[[int, int, bytes], None],
        call_soon: Callable[[Callable[[], None]], object],
        now: Callable[[], float],
        timeout_s: float,
    ) -> None:
        self._calls = calls
        self._member_id = member_id
        self._header = header
        self._send = send
        self._call_soon = call_soon
        self._now = now
        self._timeout_s = timeout_s
        self._leader = 0
        self._asks: dict[int, _Ask] = {}  # oldest first, so ordered by deadline
        self._next = 0
        self._records: list[bytes] = []

    def __len__(self) -> int:
        return len(self._asks)

    def ask(
        self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"", address: bytes = b""
    ) -> None:
        """Queries the leader on behalf of `user`. The sink gets the response.

        A timeout fails with `request timed out`, or `no leader` if there was none (L12).
        """
        if len(self._asks) >= MAX_REQUESTS:
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        if address:
            flags, user = flags | IN_KEYSPACE, address + user
        number = self._next
        self._next += 1
        now = self._now()
        ask = self._asks[number] = _Ask(sink, token, op, body, flags, user, now + self._timeout_s)
        self._route(number, ask, now)

    def on_leader(self, leader: int) -> None:
        """Handles a leader change (0: no leader)."""
        self._leader = leader
        if leader:
            now = self._now()
            for number, ask in list(self._asks.items()):
                if ask.sent_to != leader:
                    self._route(number, ask, now)

    def expire(self) -> None:
        """Fails timed-out requests and retries overdue ones."""
        now = self._now()
        late: list[int] = []
        for number, ask in self._asks.items():
            if ask.until > now:
                break
            late.append(number)
        self._end(late, errors.TIMEOUT if self._leader else errors.NO_LEADER)
        if self._leader:
            for number, ask in list(self._asks.items()):
                # The local apply always responds, so it needs no retry.
                if ask.sent_to == NOBODY or (ask.sent_to != self._member_id and now - ask.sent_at >= REPEAT_S):
                    self._route(number, ask, now)

    def end_all(self, status: Status) -> None:
        """Fails all pending requests."""
        self._end(list(self._asks), status)

    def reply(self, number: int, message: bytes) -> None:
        """See Sink."""
        ask = self._asks.pop(number, None)
        if ask is not None:
            self._calls.forget(FIRST_FORWARD_SEQUENCE + number)
            ask.sink.reply(ask.token, message)
            self._time(ask)

    def fail(self, number: int, code: int, text: str) -> None:
        """The request failed, or reached a member that is not the leader."""
        if code != NOT_LEADER:
            self._end([number], Status(code, text))
        elif number in self._asks:
            self._asks[number].sent_to = NOBODY  # retried at the next leader change or tick

    def _route(self, number: int, ask: _Ask, now: float) -> None:
        """Sends a request to the leader, if there is one."""
        ask.sent_to = self._leader
        if not self._leader:
            return
        if self._leader == self._member_id:
            self._calls.read(self, number, ask.op, ask.body, ask.flags, ask.user)
            return
        ask.sent_at = now
        sequence = FIRST_FORWARD_SEQUENCE + number
        self._calls.expect(sequence, self, number)
        if not self._records:
            self._call_soon(self._flush)
        self._records.append(pack_read(ask.op, sequence, ask.body, ask.flags, ask.user))

    def _flush(self) -> None:
        """Sends the requests collected in this loop iteration."""
        records = self._records
        self._records = []
        self._send(Process.RAFT, Kind.FORWARDS, self._header + b"".join(records))

    def _end(self, numbers: list[int], status: Status) -> None:
        for number in numbers:
            ask = self._asks.pop(number, None)
            if ask is not None:
                self._calls.forget(FIRST_FORWARD_SEQUENCE + number)
                ask.sink.fail(ask.token, *status)
                self._time(ask)

    def _time(self, ask: _Ask) -> None:
        """Times a completed request. Keep-alives belong to a stream and are not timed."""
        if ask.op == Op.LEASE_TIME_TO_LIVE:
            took_s = self._now() - ask.until + self._timeout_s
            self._calls.slow_calls.ended(ask.sink, METHODS[ask.op], took_s)
