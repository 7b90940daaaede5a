"""The calls a front has under way: what it sent to raft and apply, and where each answer goes.

A turn of the loop gathers requests into one batch for raft and one for apply; `flush` sends both. An answer names the
request's sequence, and goes to the sink that asked: a connection of the wire, a stream handler, or the JSON gateway,
all of which have the same two methods.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final, Protocol

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.front.dispatch.batching import LEAST_PROPOSALS, LEAST_READS, Batcher
from kvorum.node.front.dispatch.large_replies import Call, LargeReplies
from kvorum.node.front.dispatch.lease_forwarding import LeaseForwarder
from kvorum.node.front.dispatch.slow_log import METHODS, SlowCallLog, stats_of
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, Kind, Process
from kvorum.node.links.requests import (
    AUTHENTICATED,
    DEFERRABLE,
    DEFERRED,
    FIRST_CHANGE_SEQUENCE,
    FIRST_READ_SEQUENCE,
    MORE,
    OP_AT,
    PIECE,
    READ,
    RECORD,
    REPLY,
    STREAM_CREDIT,
    URGENT,
    USER,
    USERS_SEQUENCE,
    AuthMethod,
    Op,
    pack_batch,
    pack_read,
    pack_record,
)
from kvorum.node.links.stats import REQUEST_TYPES, Histograms
from kvorum.node.slow_log import LINES_PER_S, SlowLog
from kvorum.timers import CallLater, CallSoon
from kvorum.wire.reply_budget import COUNTED_BYTES, ReplyBudget
from kvorum.wire.routes import RequestContext

PUT: Final = Op.PUT
REFUSED: Final = int(AuthMethod.REFUSED)

MAX_PROPOSALS: Final = 20_000
MAX_PROPOSAL_BYTES: Final = 64 << 20
MAX_READS: Final = 100_000
MAX_CHANGES: Final = 100
"""Bounds on what is under way between this front, raft and apply; beyond them a call is refused at once."""

BATCH_BYTES: Final = 1 << 20
"""A batch for raft is closed at this size, since a log entry should stay below it."""


UNTIMED: Final = frozenset(
    {
        *(Op.RANGE, Op.RANGE_STREAM, Op.DEFRAGMENT, Op.HASH, Op.HASH_KV),
        *(Op.LEASE_KEEP_ALIVE, Op.LEASE_TIME_TO_LIVE),
        Op.MOVE_LEADER,
    }
)
"""Work that may rightly take longer than the request timeout, and ends with the client's deadline; questions to the
leader, whose time is kept elsewhere; the wait for a new leader, which raft ends with an error of its own (MA25)."""


class Sink(Protocol):
    """Where the answer to a call goes; `token` is whatever the sink gave with the call (a stream id)."""

    def reply(self, token: int, message: bytes, /) -> object:
        """The call succeeded."""

    def fail(self, token: int, code: int, text: str, /) -> object:
        """The call ended with a gRPC status."""


class PartSink(Sink, Protocol):
    """A sink whose call may be answered in several parts, of which `reply` gets the last."""

    def part(self, token: int, message: bytes, /) -> object:
        """One more message, and others will follow."""


Send = Callable[[int, int, bytes], None]


def never_slow() -> SlowCallLog:
    """For a front that has no log."""
    return SlowCallLog(SlowLog(lambda _message, **_fields: None, inf))


class PendingCalls:
    """Requests on their way, by sequence.

    `send(process, kind, payload)` hands a batch to a link; `call_soon` and `call_later` are the loop's.
    `flush` writes what was answered, as the caller of `on_replies` does afterwards anyway.
    `late(sent_at)` is what a request sent then, and not answered within the request timeout, ends with (P12).
    """

    def __init__(
        self,
        *,
        origin: int,
        member: int,
        incarnation: int,
        send: Send,
        call_soon: CallSoon,
        call_later: CallLater,
        now: Callable[[], float],
        timeout_s: float,
        late: Callable[[float], Status] = lambda _sent_at: errors.TIMEOUT,
        slow_calls: SlowCallLog | None = None,
        arrival: RequestContext | None = None,
        flush: Callable[[], None] = lambda: None,
        give_way: Callable[[], None] = lambda: None,
        is_cpu_short: Callable[[], bool] = lambda: False,
    ) -> None:
        self._origin = origin
        self._member = member
        self._incarnation = incarnation
        self._send = send
        self.now = now
        self._timeout_s = timeout_s
        self._late = late
        self.slow_calls = slow_calls or never_slow()
        self.with_users = False
        """Whether users are on, so that it matters who calls. Apply tells it before it answers what changed it."""
        self._users_told = False
        self.leader_reads = LeaseForwarder(
            self,
            member_id=member,
            header=FORWARD.pack(member, incarnation, origin),
            send=send,
            call_soon=call_soon,
            now=now,
            timeout_s=timeout_s,
        )
        self._flush = flush
        self._arrival = arrival if arrival is not None else RequestContext()
        self._proposals_pace = Batcher(self._send_proposals, call_soon, call_later, give_way, LEAST_PROPOSALS)
        self._has_peers = False
        self._reads_pace = Batcher(
            self._send_reads, call_soon, call_later, give_way, LEAST_READS, lambda: self._has_peers and is_cpu_short()
        )
        self._proposals_at = self._reads_at = 0.0  # when the first of those came that have gathered
        self._waiting: dict[int, Call] = {}  # the oldest first
        self._large = LargeReplies(ReplyBudget(call_later, now), self._resend)
        self._none_slow_before = 0.0  # no call under way is slow until then
        self._records: list[bytes] = []
        self._records_bytes = 0
        self._others: list[int] = []  # the ops of those records that are no puts
        self.request_s = Histograms("etcd_server_request_duration_seconds")
        self._put_s = self.request_s.of(REQUEST_TYPES[PUT], "true")
        self._next_proposal = 1
        self._reads: list[bytes] = []
        self._next_read = FIRST_READ_SEQUENCE
        self._changes: dict[int, float] = {}  # sent at, by sequence; answered in any order
        self._next_change = FIRST_CHANGE_SEQUENCE
        # what is under way, oldest first: (sent at, first sequence, sequence after the last, bytes, `_others`)
        self._sent_proposals: deque[tuple[float, int, int, int, list[int]]] = deque()
        self._sent_reads: deque[tuple[float, int, int]] = deque()
        # batches of proposals of which a later one was answered first: raft may have lost them
        self._overtaken: deque[tuple[float, int, int]] = deque()
        self._sent_bytes = 0
        self.failed = 0
        """Proposals that were refused or never answered in time."""

    @property
    def waiting(self) -> int:
        """How many calls are under way."""
        return len(self._waiting)

    @property
    def proposal_bytes(self) -> int:
        """Bytes of the proposals under way."""
        return self._sent_bytes + self._records_bytes

    @property
    def waiting_proposals(self) -> int:
        """How many proposals were sent and not yet followed by an answered one (for metrics)."""
        return self._next_proposal - self._sent_proposals[0][1] if self._sent_proposals else len(self._records)

    def propose(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None:
        """Logs and executes a checked request of `user` (`pack_user`; empty: nobody); the sink gets its answer."""
        if user and user[0] == REFUSED:
            _fail_refused(sink, token, user)
            return
        waiting = self._waiting
        gathered_bytes = self._records_bytes
        if len(waiting) >= MAX_PROPOSALS or self._sent_bytes + gathered_bytes >= MAX_PROPOSAL_BYTES:
            self.failed += 1
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        pace = self._proposals_pace
        if not pace.is_set:
            self._proposals_at = self.now()
        records = self._records
        size = len(body)
        if gathered_bytes + size > BATCH_BYTES and records:
            self._send_proposals()
            self._proposals_at = self.now()
            records = self._records
            gathered_bytes = 0
        if op is not PUT:  # one object: to compare their numbers would take 0.03 us of every put
            self._others.append(op)
        if user:
            record = RECORD.pack(len(user) + size, op, AUTHENTICATED, len(user)) + user + body
        else:
            record = RECORD.pack(size, op, 0, 0) + body
        waiting[self._next_proposal + len(records)] = (sink, token, True, record, self._proposals_at)
        records.append(record)
        self._records_bytes = gathered_bytes + size
        if not pace.is_set:
            pace.set(self._proposals_at, is_lone=len(waiting) == 1 and not self._arrival.has_more)
        elif len(records) == pace.wanted:
            self._send_proposals()

    def propose_urgently(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"") -> None:
        """As `propose`, in a batch of its own, which is taken when others are refused (P5)."""
        if user and user[0] == REFUSED:
            _fail_refused(sink, token, user)
            return
        if len(self._waiting) >= 2 * MAX_PROPOSALS:
            self.failed += 1
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        if self._records:
            self._send_proposals()
        self._proposals_at = self.now()
        record = pack_record(op, body, user)
        self._waiting[self._next_proposal] = (sink, token, True, record, self._proposals_at)
        self._records.append(record)
        self._records_bytes = len(body)
        self._others.append(op)
        self._send_proposals(URGENT)

    @property
    def oldest_proposal_s(self) -> float | None:
        """When the oldest proposal was sent that waits for its answer."""
        sent = [batch[0][0] for batch in (self._overtaken, self._sent_proposals) if batch]
        return min(sent) if sent else None

    def read(self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"") -> None:
        """Asks apply for something that needs no log, on behalf of `user`; the sink gets the answer."""
        if len(self._waiting) >= MAX_READS:
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        pace = self._reads_pace
        if not pace.is_set:
            self._reads_at = self.now()
        sequence = self._next_read + len(self._reads)
        if user:
            record = READ.pack(len(user) + len(body), op, flags, len(user), sequence) + user + body
        else:
            record = READ.pack(len(body), op, flags, 0, sequence) + body
        self._waiting[sequence] = (sink, token, True, record, self._reads_at)
        self._reads.append(record)
        if not pace.is_set:
            pace.set(self._reads_at, is_lone=len(self._waiting) == 1 and not self._arrival.has_more)
        elif len(self._reads) == pace.wanted:
            self._send_reads()

    @property
    def next_read(self) -> int:
        """The sequence that the next read gets."""
        return self._next_read + len(self._reads)

    def _resend(self, call: Call) -> int:
        sink, token, timed, record, came_s = call
        length, op, flags, user_bytes, _ = READ.unpack_from(record)
        sequence = self.next_read
        record = READ.pack(length, op, flags & ~DEFERRABLE, user_bytes, sequence) + record[READ.size :]
        self._waiting[sequence] = (sink, token, timed, record, came_s)
        self._send_read(record)
        return sequence

    def credit_stream(self, sequence: int, *, goes_on: bool) -> None:
        """Lets a RangeStream send one more message, or cancels it. Unlike a client's read, this is never rejected."""
        if sequence in self._waiting:
            self._send_read(pack_read(Op.STREAM_CREDIT, self.next_read, STREAM_CREDIT.pack(sequence, goes_on)))

    def _send_read(self, record: bytes) -> None:
        self._reads.append(record)
        if not self._reads_pace.is_set:
            self._reads_at = self.now()
            self._reads_pace.set(self._reads_at, is_lone=False)

    def change(self, sink: Sink, token: int, op: int, body: bytes) -> None:
        """Asks raft for a change of the members or of the leader, at once; the sink gets its answer.

        These are few, and raft looks into each of them, so each is a batch of its own.
        """
        if len(self._changes) >= MAX_CHANGES:
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        sequence = self._next_change
        self._next_change += 1
        now = self.now()
        record = pack_record(op, body)
        self._waiting[sequence] = (sink, token, True, record, now)
        self._changes[sequence] = now
        batch = pack_batch(self._origin, self._member, self._incarnation, sequence, [record])
        self._send(Process.RAFT, Kind.CHANGES, batch)

    def expect(self, sequence: int, sink: Sink, token: int) -> None:
        """The sink gets the answer that names `sequence`, which is none of this class's own."""
        self._waiting[sequence] = (sink, token, False, b"", self.now())

    def forget(self, sequence: int) -> None:
        """No answer that names `sequence` is expected any more."""
        self._waiting.pop(sequence, None)

    def _send_reads(self) -> None:
        reads = self._reads
        if not reads:  # they left since
            return
        self._reads = []
        self._sent_reads.append((self._reads_at, self._next_read, self._next_read + len(reads)))
        self._next_read += len(reads)
        self._reads_pace.left(self.now(), len(self._waiting))
        self._send(Process.APPLY, Kind.READS, b"".join(reads))

    def _send_proposals(self, flags: int = 0) -> None:
        records = self._records
        if not records:  # they left since
            return
        self._records = []
        first = self._next_proposal
        self._next_proposal = first + len(records)
        self._sent_proposals.append((self._proposals_at, first, self._next_proposal, self._records_bytes, self._others))
        self._others = []
        self._sent_bytes += self._records_bytes
        self._records_bytes = 0
        self._proposals_pace.left(self.now(), len(self._waiting))
        batch = pack_batch(self._origin, self._member, self._incarnation, first, records, flags)
        self._send(Process.RAFT, Kind.PROPOSALS, batch)

    def on_replies(self, data: bytes) -> None:
        """A frame of replies; the caller flushes the wire's connections afterwards, once."""
        now = self.now()
        slow = self._slow(now) if now > self._none_slow_before else None
        waiting = self._waiting
        unpack = REPLY.unpack_from
        header_bytes = REPLY.size
        at = HEADER_BYTES
        end = len(data)
        last_proposal = last_read = 0
        while at < end:
            sequence, length, code = unpack(data, at)
            at += header_bytes
            body = data[at : at + length]
            at += length
            if code == 0:
                call = waiting.pop(sequence, None)
                if call is not None:  # else it timed out here, and its answer comes too late
                    if length <= COUNTED_BYTES:
                        call[0].reply(call[1], body)
                    else:
                        self._large.on_reply(sequence, call, body)
            elif code & MORE:
                call = waiting.get(sequence)
                if sequence == USERS_SEQUENCE:
                    self._users_told = True
                    self.with_users = body != b"\0"
                elif call is not None and not body:  # executed; the answer may take its time (C7)
                    waiting[sequence] = (call[0], call[1], False, *call[3:])
                elif call is not None:
                    call[0].part(call[1], body)  # only PartSinks ask for such
                continue
            else:
                call = waiting.pop(sequence, None)
                if call is not None and code == DEFERRED:
                    self._large.defer(sequence, call)
                elif call is not None:
                    call[0].fail(call[1], code, body.decode())
            if sequence < FIRST_CHANGE_SEQUENCE:
                last_proposal = sequence
            elif sequence >= FIRST_READ_SEQUENCE:
                last_read = sequence
            else:
                self._changes.pop(sequence, None)
        if not waiting:  # then the client need not wait for what follows
            self._flush()
        if last_proposal:
            sent = self._sent_proposals
            count = 0
            while sent and sent[0][2] <= last_proposal + 1:
                sent_at, first, after, size, others = sent.popleft()
                self._sent_bytes -= size
                count += after - first
                # The capability gate may split a batch that holds more than puts.
                if first in waiting or (others and not waiting.keys().isdisjoint(range(first, after))):
                    self._overtaken.append((sent_at, first, after))
                else:
                    self._observe(now - sent_at, after - first, others)
            if count and not sent:
                self._proposals_pace.answered(now, count, len(self._records))
        if last_read:
            reads = self._sent_reads
            count = 0
            while reads and reads[0][2] <= last_read + 1:
                _, first, after = reads.popleft()
                count += after - first
            if count and not reads:
                self._reads_pace.answered(now, count, len(self._reads))
            if self._large.admitted:
                self._large.release_ended(waiting)
        if slow:
            self._tell_ended(slow, data, now)

    def on_leadership(self, *, is_alone: bool) -> None:
        """With other voters, each batch of reads costs a ReadIndex round, so large batches pay, above all while CPU is
        short. The leader batches the proposals of all members: holding them here too would only add latency."""
        self._has_peers = not is_alone
        self._proposals_pace.holds = is_alone
        self._reads_pace.set_least(LEAST_READS if is_alone else 0)

    def on_serving(self, with_users: bool) -> None:
        """Whether users were on when apply began to serve. What it tells among its replies comes another way: that is
        as new or newer, whichever arrives first."""
        if not self._users_told:
            self.with_users = with_users

    def on_piece(self, data: bytes) -> None:
        """A frame with a piece of a large reply."""
        sequence, size, at = PIECE.unpack_from(data, HEADER_BYTES)
        call = self._waiting.get(sequence)
        if call is None:
            return
        piece = memoryview(data)[HEADER_BYTES + PIECE.size :]
        if not at:  # it is on its way, and may take its time
            self._waiting[sequence] = (call[0], call[1], False, *call[3:])
        if at + len(piece) == size:
            del self._waiting[sequence]
            now = self.now()
            if now - call[4] > self.slow_calls.limit_s:
                self._tell(sequence, call, bytes(piece), now, size)
        self._large.add(call[0], call[1], sequence, size, at, piece)
        self._large.release_ended(self._waiting)

    def _observe(self, took_s: float, count: int, others: list[int]) -> None:
        """So many proposals were answered together. What the answers say is no matter here."""
        if others:
            for op in set(others):
                self.request_s.of(REQUEST_TYPES[op], "true").observe(took_s, others.count(op))
        if count > len(others):
            self._put_s.observe(took_s, count - len(others))

    def _slow(self, now: float) -> dict[int, Call]:
        """Calls that have taken too long by now, by sequence: the oldest, as many as the log takes.

        Calls wait in the order in which they came. So while nothing is slow the oldest tells when the next look is due.
        """
        limit_s = self.slow_calls.limit_s
        found: dict[int, Call] = {}
        self._none_slow_before = now + limit_s
        for sequence, call in self._waiting.items():
            if now - call[4] <= limit_s or len(found) == LINES_PER_S:
                self._none_slow_before = call[4] + limit_s
                break
            found[sequence] = call
        if found:  # and any frame may end one
            self._none_slow_before = 0.0
        return found

    def _tell_ended(self, slow: dict[int, Call], data: bytes, now: float) -> None:
        """Tells of those calls that the replies in `data` have ended."""
        ended = slow.keys() - self._waiting.keys()
        at = HEADER_BYTES
        while ended and at < len(data):
            sequence, length, code = REPLY.unpack_from(data, at)
            at += REPLY.size
            if sequence in ended and not code & MORE and code != DEFERRED:
                ended.discard(sequence)
                self._tell(sequence, slow[sequence], b"" if code else data[at : at + length], now)
            at += length

    def _tell(self, sequence: int, call: Call, reply: bytes, now: float, size_bytes: int = 0) -> None:
        """A slow call has ended, with an error if `reply` is empty. Of a large one it is the end alone."""
        sink, _, _, record, began_s = call
        method = (
            METHODS.get(record[OP_AT]) if record else None
        )  # without: a question to the leader, or the member's own
        if method is not None:
            head = READ if sequence >= FIRST_READ_SEQUENCE else RECORD
            body = record[head.size + head.unpack_from(record)[3] :]
            stats = partial(stats_of, record[OP_AT], body, reply, size_bytes)
            self.slow_calls.ended(sink, method, now - began_s, stats)

    def expire(self) -> None:
        """Ends calls that waited longer than the request timeout: their outcome is unknown (P12)."""
        before = self.now() - self._timeout_s
        while self._sent_proposals and self._sent_proposals[0][0] < before:
            sent_at, first, after, size, _ = self._sent_proposals.popleft()
            self._sent_bytes -= size
            self._time_out(range(first, after), self._late(sent_at))
        while self._overtaken and self._overtaken[0][0] < before:
            sent_at, first, after = self._overtaken.popleft()
            self._time_out(range(first, after), self._late(sent_at))
        while self._sent_reads and self._sent_reads[0][0] < before:
            _, first, after = self._sent_reads.popleft()
            self._time_out(range(first, after), errors.TIMEOUT)
        late = [n for n, sent_at in self._changes.items() if sent_at < before and self._is_timed(n)]
        for sequence in late:
            self._time_out((sequence,), self._late(self._changes.pop(sequence)))
        self.leader_reads.expire()
        self._large.release_ended(self._waiting)

    def _time_out(self, sequences: Iterable[int], status: Status) -> None:
        self._fail([n for n in sequences if n in self._waiting and self._is_timed(n)], status)

    def _is_timed(self, sequence: int) -> bool:
        _, _, timed, record, _ = self._waiting[sequence]
        return timed and record[OP_AT] not in UNTIMED

    def fail_all(self, status: Status = errors.STOPPED) -> None:
        """The member stops: everything that still waits ends with `status`."""
        self._changes.clear()
        self._large.fail_deferred(status)
        self.leader_reads.end_all(status)
        self._fail(list(self._waiting), status)

    def _fail(self, sequences: list[int], status: Status) -> None:
        now = self.now()
        for sequence in sequences:
            call = self._waiting.pop(sequence, None)
            if call is not None:
                self.failed += 1
                call[0].fail(call[1], *status)
                self._tell(sequence, call, b"", now)
                if sequence < FIRST_CHANGE_SEQUENCE:
                    self.request_s.of(REQUEST_TYPES[call[3][OP_AT]], "false").observe(now - call[4])


def _fail_refused(sink: Sink, token: int, user: bytes) -> None:
    """A call whose token was no good ends with what is wrong with that."""
    sink.fail(token, USER.unpack_from(user)[1], user[USER.size :].decode())
