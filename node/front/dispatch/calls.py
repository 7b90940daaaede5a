"""Tracks a front's requests in flight to raft and apply, and routes each response to its caller.

Requests are collected into one batch for raft and one for apply. A response carries the request's sequence number and
goes to its sink: a gRPC connection, a stream handler or the JSON gateway.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final, Protocol

from kvorum import errors
from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.wire.grpc.reply_budget import LARGE_REPLY_BYTES, ReplyBudget, is_call_closed
from kvorum.base.wire.routes import RequestContext, Sink
from kvorum.errors import Status
from kvorum.node.front.dispatch.admission import Admission
from kvorum.node.front.dispatch.apply_stall import ApplyStall
from kvorum.node.front.dispatch.batching import MIN_PIPELINED_PROPOSALS, MIN_PIPELINED_READS, Batcher
from kvorum.node.front.dispatch.large_replies import Call, LargeReplies
from kvorum.node.front.dispatch.lease_forwarding import LeaseForwarder
from kvorum.node.front.dispatch.read_routing import ReadRouting
from kvorum.node.front.dispatch.slow_log import SlowCallLog, call_stats
from kvorum.node.links import ops
from kvorum.node.links.frames import FORWARD, HEADER_BYTES, Kind, Process
from kvorum.node.links.ops import REQUEST_TYPES, UNARY_RPCS
from kvorum.node.links.requests import (
    ACCESS,
    ACCESS_SEQUENCE,
    ACTIVE,
    AUTHENTICATED,
    DEFERRABLE,
    DEFERRED,
    FIRST_CHANGE_SEQUENCE,
    FIRST_READ_SEQUENCE,
    IN_KEYSPACE,
    MORE,
    NEVER_PROPOSED,
    OP_OFFSET,
    PIECE,
    READ,
    RECORD,
    REJECTIONS,
    REPLY,
    SHARED_BODY,
    SHARED_REPLY,
    STREAM_CREDIT,
    URGENT,
    USER,
    V2_EVENTS_SEQUENCE,
    AuthMethod,
    Op,
    pack_batch,
    pack_read,
    pack_record,
)
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.links.stats import Histograms
from kvorum.node.slow_log import MAX_LINES_PER_S, SlowLog

PUT: Final = Op.PUT
REJECTED: Final = int(AuthMethod.REJECTED)

MAX_PROPOSALS: Final = 20_000
MAX_PROPOSAL_BYTES: Final = 64 << 20
MAX_READS: Final = 100_000
MAX_CHANGES: Final = 100
"""Limits on requests in flight to raft and apply; further calls are rejected immediately."""

BATCH_BYTES: Final = 1 << 20
"""A proposal batch is closed at this size, the target limit of a log entry."""

REJECTION_WAIT_S: Final = 1.0
"""Only raft knows that it has not proposed a request. Without a leader, a front waits this long beyond the request
timeout for that rejection, and then reports an unknown outcome."""

NO_TIMEOUT_OPS: Final = ops.having(ops.NO_TIMEOUT)


class ClientSink(Sink, Protocol):
    """The Sink of a client's unary call."""

    def on_abandon(self, token: int, callback: Callable[[], None], /) -> None:
        """Calls `callback()` if the call is cancelled, times out or is disconnected before its response."""


Send = Callable[[int, int, bytes], None]


def null_slow_call_log() -> SlowCallLog:
    return SlowCallLog(SlowLog(lambda _message, **_fields: None, inf))


class PendingCalls:
    """The table of requests in flight, by sequence number.

    `send(process, kind, payload)` writes a batch to a link; `call_soon` and `call_later` come from the event loop.
    `flush` writes pending responses, as the caller of `on_replies` also does. `timeout_error(sent_at)` returns the
    error for a request that timed out (P12).
    """

    def __init__(
        self,
        *,
        origin: int,
        member: int,
        incarnation: int,
        send: Send,
        indexes: SharedIndexes,
        call_soon: CallSoon,
        call_later: CallLater,
        now: Callable[[], float],
        timeout_s: float,
        timeout_error: Callable[[float], Status] = lambda _sent_at: errors.TIMEOUT,
        slow_calls: SlowCallLog | None = None,
        request_context: RequestContext | None = None,
        flush: Callable[[], None] = lambda: None,
        yield_cpu: Callable[[], None] = lambda: None,
        is_cpu_short: Callable[[], bool] = lambda: False,
    ) -> None:
        self._origin = origin
        self._member = member
        self._incarnation = incarnation
        self._send = send
        self.now = now
        self._timeout_s = timeout_s
        self._timeout_error = timeout_error
        self.slow_calls = slow_calls or null_slow_call_log()
        self.auth_enabled = False
        """Whether authentication is enabled. Apply reports a change before responding to its request."""
        self.rejection: Status | None = None
        """The error for clients while the keyspace is not active, reported in the same way."""
        self.on_rejection_change: Callable[[], None] = lambda: None
        self.on_keyspace_access: Callable[[bytes], None] = lambda _notice: None
        """Receives the ACCESS and ADDRESS of a named keyspace."""
        self.on_v2_event: Callable[[bytes], None] = lambda _event: None
        self._auth_reported = False
        self.has_tenants = False
        """Whether named keyspaces exist. The default keyspace is then a tenant like them."""
        self.admission = Admission(self, is_cpu_short)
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
        self._request_context = request_context if request_context is not None else RequestContext()
        self._proposal_batcher = Batcher(
            self._send_proposals, call_soon, call_later, yield_cpu, MIN_PIPELINED_PROPOSALS
        )
        self._read_routing = ReadRouting(indexes, origin, send)
        self._apply_stall = ApplyStall(indexes, timeout_s)
        self._read_batcher = Batcher(
            self._send_reads,
            call_soon,
            call_later,
            yield_cpu,
            MIN_PIPELINED_READS,
            lambda: self._read_routing.has_peers and is_cpu_short(),
        )
        self._proposals_at = self._reads_at = 0.0  # arrival time of each pending batch's first request
        self._in_flight: dict[int, Call] = {}  # the oldest first
        self._large_replies = LargeReplies(ReplyBudget(call_later, now), self._resend, lambda: self.has_tenants)
        self._next_slow_check_at = 0.0  # no call in flight can be slow before this time
        self._records: list[bytes] = []
        self._records_bytes = 0
        self._non_put_ops: list[int] = []  # the ops of the records other than puts
        self.request_s = Histograms("etcd_server_request_duration_seconds")
        self._put_s = self.request_s.labels(REQUEST_TYPES[PUT], "true")
        self._next_proposal = 1
        self._reads: list[bytes] = []
        self._next_read = FIRST_READ_SEQUENCE
        self._changes: dict[int, float] = {}  # sequence -> send time; responses arrive in any order
        self._next_change = FIRST_CHANGE_SEQUENCE
        # Batches in flight, oldest first: (send time, first sequence, end sequence, bytes, `_non_put_ops`).
        self._sent_proposals: deque[tuple[float, int, int, int, list[int]]] = deque()
        self._sent_reads: deque[tuple[float, int, int]] = deque()
        # Proposal batches overtaken by a later one; raft may have lost them.
        self._overtaken: deque[tuple[float, int, int]] = deque()
        self._last_parked = 0  # the highest sequence of a proposal that apply has accepted without a response
        self._parked: dict[int, Call] = {}  # such proposals, once their batches are no longer tracked
        self._sent_bytes = 0
        self.failed = 0

    @property
    def in_flight(self) -> int:
        return len(self._in_flight)

    @property
    def pending_proposals(self) -> int:
        """The number of proposals that are parked or were sent after the last completed one, for metrics."""
        sent = self._sent_proposals
        return len(self._parked) + (self._next_proposal - sent[0][1] if sent else len(self._records))

    def propose(self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"", address: bytes = b"") -> None:
        """Proposes a validated request for `user` (`pack_user`; empty: anonymous). The sink gets the response."""
        if user and user[0] == REJECTED:
            _fail_with_token_error(sink, token, user)
            return
        in_flight = self._in_flight
        batch_bytes = self._records_bytes
        # Where tenants exist, one's open reads must not use up the others' writes.
        is_full = len(in_flight) >= (MAX_PROPOSALS + MAX_READS if self.has_tenants else MAX_PROPOSALS)
        if is_full or self._sent_bytes + batch_bytes >= MAX_PROPOSAL_BYTES:
            self.failed += 1
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        if self.has_tenants and not self.admission.admit(
            self._next_proposal + len(self._records), sink, token, op, body, None, user, address
        ):
            return
        batcher = self._proposal_batcher
        if not batcher.is_scheduled:
            self._proposals_at = self.now()
        records = self._records
        size = len(body)
        if batch_bytes + size > BATCH_BYTES and records:
            self._send_proposals()
            self._proposals_at = self.now()
            records = self._records
            batch_bytes = 0
        if op is not PUT:  # identity check: comparing values would add 0.03 us to every put
            self._non_put_ops.append(op)
        if address:
            record = pack_record(op, body, user, address)
        elif user:
            record = RECORD.pack(len(user) + size, op, AUTHENTICATED, len(user)) + user + body
        else:
            record = RECORD.pack(size, op, 0, 0) + body
        in_flight[self._next_proposal + len(records)] = (sink, token, True, record, self._proposals_at)
        records.append(record)
        self._records_bytes = batch_bytes + size
        if not batcher.is_scheduled:
            batcher.schedule(
                self._proposals_at, is_only_request=len(in_flight) == 1 and not self._request_context.has_more
            )
        elif len(records) == batcher.target_size:
            self._send_proposals()

    def propose_urgently(
        self, sink: Sink, token: int, op: int, body: bytes, user: bytes = b"", address: bytes = b""
    ) -> None:
        """As `propose`, in a separate batch that raft accepts even under overload (P5)."""
        if user and user[0] == REJECTED:
            _fail_with_token_error(sink, token, user)
            return
        if len(self._in_flight) >= 2 * MAX_PROPOSALS:
            self.failed += 1
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        if self._records:
            self._send_proposals()
        self._proposals_at = self.now()
        record = pack_record(op, body, user, address)
        self._in_flight[self._next_proposal] = (sink, token, True, record, self._proposals_at)
        self._records.append(record)
        self._records_bytes = len(body)
        self._non_put_ops.append(op)
        self._send_proposals(URGENT)

    @property
    def oldest_proposal_s(self) -> float | None:
        sent = [batch[0][0] for batch in (self._overtaken, self._sent_proposals) if batch]
        return min(sent) if sent else None

    def read(
        self, sink: Sink, token: int, op: int, body: bytes, flags: int = 0, user: bytes = b"", address: bytes = b""
    ) -> None:
        """Sends apply a request that bypasses the Raft log, on behalf of `user`. The sink gets the response."""
        if len(self._in_flight) + self._apply_stall.abandoned >= MAX_READS:
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        sequence = self._next_read + len(self._reads)
        if self.has_tenants and not self.admission.admit(sequence, sink, token, op, body, flags, user, address):
            return
        batcher = self._read_batcher
        if not batcher.is_scheduled:
            self._reads_at = self.now()
        if user or address:
            if address:
                flags, user = flags | IN_KEYSPACE, address + user
            record = READ.pack(len(user) + len(body), op, flags, len(user), sequence) + user + body
        else:
            record = READ.pack(len(body), op, flags, 0, sequence) + body
        self._in_flight[sequence] = (sink, token, True, record, self._reads_at)
        self._reads.append(record)
        if not batcher.is_scheduled:
            batcher.schedule(
                self._reads_at, is_only_request=len(self._in_flight) == 1 and not self._request_context.has_more
            )
        elif len(self._reads) == batcher.target_size:
            self._send_reads()

    @property
    def next_read_sequence(self) -> int:
        return self._next_read + len(self._reads)

    def _resend(self, call: Call) -> int:
        sink, token, has_timeout, record, arrived_at = call
        length, op, flags, user_bytes, _ = READ.unpack_from(record)
        sequence = self.next_read_sequence
        record = READ.pack(length, op, flags & ~DEFERRABLE, user_bytes, sequence) + record[READ.size :]
        self._in_flight[sequence] = (sink, token, has_timeout, record, arrived_at)
        self._send_read(record)
        return sequence

    def credit_stream(self, sequence: int, *, keep_going: bool) -> None:
        """Lets a RangeStream send one more message, or cancels any read. This is never rejected."""
        if sequence in self._in_flight:
            self._send_credit(sequence, keep_going=keep_going)

    def _send_credit(self, sequence: int, *, keep_going: bool) -> None:
        self._send_read(pack_read(Op.STREAM_CREDIT, self.next_read_sequence, STREAM_CREDIT.pack(sequence, keep_going)))

    def _send_read(self, record: bytes) -> None:
        self._reads.append(record)
        if not self._read_batcher.is_scheduled:
            self._reads_at = self.now()
            self._read_batcher.schedule(self._reads_at, is_only_request=False)

    def send_change(self, sink: Sink, token: int, op: int, body: bytes) -> None:
        """Sends raft a membership change or leadership transfer immediately. The sink gets the response.

        Each is a separate batch, because they are rare and raft inspects each one.
        """
        if len(self._changes) >= MAX_CHANGES:
            sink.fail(token, *errors.REQUEST_TOO_MANY_REQUESTS)
            return
        sequence = self._next_change
        self._next_change += 1
        now = self.now()
        record = pack_record(op, body)
        self._in_flight[sequence] = (sink, token, True, record, now)
        self._changes[sequence] = now
        batch = pack_batch(self._origin, self._member, self._incarnation, sequence, [record])
        self._send(Process.RAFT, Kind.CHANGES, batch)

    def expect_reply(self, sequence: int, sink: Sink, token: int) -> None:
        self._in_flight[sequence] = (sink, token, False, b"", self.now())

    def cancel_expected(self, sequence: int) -> None:
        self._in_flight.pop(sequence, None)

    def _send_reads(self) -> None:
        reads = self._reads
        if not reads:  # already sent
            return
        self._reads = []
        first = self._next_read
        self._next_read += len(reads)
        self._sent_reads.append((self._reads_at, first, self._next_read))
        self._read_batcher.on_sent(self.now(), len(self._in_flight))
        self._read_routing.send(reads, first, self._reads_at)

    def _send_proposals(self, flags: int = 0) -> None:
        records = self._records
        if not records:  # already sent
            return
        self._records = []
        first = self._next_proposal
        self._next_proposal = first + len(records)
        self._sent_proposals.append(
            (self._proposals_at, first, self._next_proposal, self._records_bytes, self._non_put_ops)
        )
        self._non_put_ops = []
        self._sent_bytes += self._records_bytes
        self._records_bytes = 0
        self._proposal_batcher.on_sent(self.now(), len(self._in_flight))
        batch = pack_batch(self._origin, self._member, self._incarnation, first, records, flags)
        self._send(Process.RAFT, Kind.PROPOSALS, batch)

    def on_replies(self, data: bytes) -> None:
        """Handles a frame of replies. The caller then flushes the client connections once."""
        now = self.now()
        slow = self._find_slow_calls(now) if now > self._next_slow_check_at else None
        in_flight = self._in_flight
        unpack = REPLY.unpack_from
        header_bytes = REPLY.size
        offset = HEADER_BYTES
        end = len(data)
        last_proposal = last_read = 0
        finished: list[int] | None = [] if self.has_tenants or self._parked else None
        while offset < end:
            sequence, length, code = unpack(data, offset)
            offset += header_bytes
            body = data[offset : offset + length]
            offset += length
            if code == 0:
                call = in_flight.pop(sequence, None)
                if call is not None:  # otherwise it has already timed out
                    if length <= LARGE_REPLY_BYTES:
                        call[0].reply(call[1], body)
                    else:
                        self._large_replies.on_reply(sequence, call, body)
            elif code & MORE:
                call = in_flight.get(sequence)
                if code == SHARED_BODY:
                    self._large_replies.on_shared_body(sequence, body)
                elif sequence == ACCESS_SEQUENCE and length > ACCESS.size:
                    self.on_keyspace_access(body)
                elif sequence == ACCESS_SEQUENCE:
                    self._auth_reported = True
                    self._set_access(*ACCESS.unpack(body))
                elif sequence == V2_EVENTS_SEQUENCE:
                    self.on_v2_event(body)
                elif not body:  # accepted; the response may take long (C7)
                    if call is not None:
                        self._on_accepted(sequence, call)
                    if sequence < FIRST_CHANGE_SEQUENCE:
                        last_proposal = self._last_parked = max(sequence, last_proposal, self._last_parked)
                    elif sequence >= FIRST_READ_SEQUENCE:
                        last_read = max(sequence, last_read)
                elif call is not None:
                    call[0].partial_reply(call[1], body)  # the sink of a streamed read has this method
                else:  # the stream has timed out before it began, and would wait for credit for ever
                    self._send_credit(sequence, keep_going=False)
                continue
            elif code == NEVER_PROPOSED.code and sequence < FIRST_CHANGE_SEQUENCE:
                self._fail([sequence], NEVER_PROPOSED)  # a timeout, also in metrics and the slow call log
            else:
                call = in_flight.pop(sequence, None)
                if call is not None and code == DEFERRED:
                    self._large_replies.defer(sequence, call)
                elif call is not None and code == SHARED_REPLY:
                    self._large_replies.on_shared_reply(sequence, call, body)
                elif call is not None:
                    self._large_replies.discard_pieces(sequence)
                    call[0].fail(call[1], code, body.decode())
            if finished is not None:
                finished.append(sequence)
            if sequence < FIRST_CHANGE_SEQUENCE:
                if sequence > last_proposal:
                    last_proposal = sequence
            elif sequence >= FIRST_READ_SEQUENCE:
                if sequence > last_read:
                    last_read = sequence
            else:
                self._changes.pop(sequence, None)
        if not in_flight:  # respond before the bookkeeping below
            self._flush()
        if last_proposal:
            sent = self._sent_proposals
            count = 0
            while sent and sent[0][2] <= last_proposal + 1:
                sent_at, first, end_sequence, size, non_put_ops = sent.popleft()
                self._sent_bytes -= size
                count += end_sequence - first
                if first <= self._last_parked:
                    self._split_off_parked(now, sent_at, range(first, end_sequence), non_put_ops)
                # The capability gate may split a batch that holds more than puts.
                elif first in in_flight or (
                    non_put_ops and not in_flight.keys().isdisjoint(range(first, end_sequence))
                ):
                    self._overtaken.append((sent_at, first, end_sequence))
                else:
                    self._observe_latency(now - sent_at, end_sequence - first, non_put_ops)
            if count and not sent:
                self._proposal_batcher.on_response(now, count, len(self._records))
        if last_read:
            reads = self._sent_reads
            count = 0
            while reads and reads[0][2] <= last_read + 1:
                _, first, end_sequence = reads.popleft()
                count += end_sequence - first
            if count and not reads:
                self._read_batcher.on_response(now, count, len(self._reads))
            if self._large_replies.admitted:
                self._large_replies.release_completed(in_flight)
        if finished:
            self._on_finished(finished, now)
        if slow:
            self._log_completed(slow, data, now)

    def _on_accepted(self, sequence: int, call: Call) -> None:
        """Lifts a call's timeout. Only now a read is worth cancelling, so other calls do not pay for that."""
        sink, token = call[:2]
        self._in_flight[sequence] = (sink, token, False, *call[3:])
        if sequence >= FIRST_READ_SEQUENCE and hasattr(sink, "on_abandon"):
            cancel = partial(self.credit_stream, sequence, keep_going=False)
            if is_call_closed(sink, token):
                cancel()
            else:
                sink.on_abandon(token, cancel)

    def _split_off_parked(self, now: float, sent_at: float, batch: range, non_put_ops: list[int]) -> None:
        """Completes a batch except for its parked proposals, which are counted and timed singly from now on."""
        calls = {sequence: self._in_flight[sequence] for sequence in self._in_flight.keys() & batch}
        parked = {sequence: call for sequence, call in calls.items() if not call[2]}
        self._parked |= parked
        for _, _, _, record, _ in parked.values():
            self._sent_bytes += len(record)
            if record[OP_OFFSET] in non_put_ops:
                non_put_ops.remove(record[OP_OFFSET])
        if len(parked) < len(calls):
            self._overtaken.append((sent_at, batch.start, batch.stop))
        else:
            self._observe_latency(now - sent_at, len(batch) - len(parked), non_put_ops)

    def _on_finished(self, sequences: list[int], now: float) -> None:
        for sequence in self._parked.keys() & sequences if self._parked else ():
            _, _, _, record, arrived_at = self._parked.pop(sequence)
            self._sent_bytes -= len(record)
            self._observe_latency(now - arrived_at, 1, [] if record[OP_OFFSET] == PUT else [record[OP_OFFSET]])
        self.admission.release(sequences)

    def on_leadership(self, *, single_voter: bool) -> None:
        """With other voters, each batch of reads costs a ReadIndex round, so large batches pay, above all while CPU is
        short. The leader batches the proposals of all members: holding them here too would only add latency."""
        self._read_routing.has_peers = not single_voter
        self._proposal_batcher.is_enabled = single_voter
        self._read_batcher.set_min_pipelined(MIN_PIPELINED_READS if single_voter else 0)

    def on_serving(self, auth_enabled: bool, state: int = ACTIVE) -> None:
        """Sets the initial ACCESS. One among apply's replies is at least as recent, whichever arrives first."""
        if not self._auth_reported:
            self._set_access(auth_enabled, state)

    def _set_access(self, auth_enabled: bool, state: int) -> None:
        self.auth_enabled = auth_enabled
        if self.rejection != REJECTIONS.get(state):
            self.rejection = REJECTIONS.get(state)
            self.on_rejection_change()

    def on_piece(self, data: bytes) -> None:
        sequence, size, offset = PIECE.unpack_from(data, HEADER_BYTES)
        call = self._in_flight.get(sequence)
        if call is None:
            return
        piece = memoryview(data)[HEADER_BYTES + PIECE.size :]
        if not offset:  # the reply has started, so the timeout no longer applies
            self._in_flight[sequence] = (call[0], call[1], False, *call[3:])
        is_last, now = offset + len(piece) == size, self.now()
        if is_last:
            del self._in_flight[sequence]
            if now - call[4] > self.slow_calls.limit_s:
                self._log_slow_call(sequence, call, bytes(piece), now, size)
        self._large_replies.on_piece(call[0], call[1], sequence, size, offset, piece)
        self._large_replies.release_completed(self._in_flight)
        if is_last:
            self._on_finished([sequence], now)

    def _observe_latency(self, took_s: float, count: int, non_put_ops: list[int]) -> None:
        """Records the latency of proposals that completed together, whatever their results."""
        if non_put_ops:
            for op in REQUEST_TYPES.keys() & non_put_ops:
                self.request_s.labels(REQUEST_TYPES[op], "true").observe(took_s, non_put_ops.count(op))
        if count > len(non_put_ops):
            self._put_s.observe(took_s, count - len(non_put_ops))

    def _find_slow_calls(self, now: float) -> dict[int, Call]:
        """The oldest slow calls by sequence, up to the log's rate limit.

        Calls are in arrival order, so while none is slow the oldest determines the next check.
        """
        limit_s = self.slow_calls.limit_s
        slow: dict[int, Call] = {}
        self._next_slow_check_at = now + limit_s
        for sequence, call in self._in_flight.items():
            if now - call[4] <= limit_s or len(slow) == MAX_LINES_PER_S:
                self._next_slow_check_at = call[4] + limit_s
                break
            slow[sequence] = call
        if slow:  # any frame may complete one
            self._next_slow_check_at = 0.0
        return slow

    def _log_completed(self, slow: dict[int, Call], data: bytes, now: float) -> None:
        completed = slow.keys() - self._in_flight.keys()
        offset = HEADER_BYTES
        while completed and offset < len(data):
            sequence, length, code = REPLY.unpack_from(data, offset)
            offset += REPLY.size
            if sequence in completed and not code & MORE and code not in (DEFERRED, NEVER_PROPOSED.code):
                completed.discard(sequence)
                reply = data[offset : offset + length] if code in (0, SHARED_REPLY) else b""
                if code == SHARED_REPLY:
                    reply = b"".join(self._large_replies.resolve(reply))
                self._log_slow_call(sequence, slow[sequence], reply, now)
            offset += length

    def _log_slow_call(self, sequence: int, call: Call, reply: bytes, now: float, size_bytes: int = 0) -> None:
        """Logs a slow call. `reply` is empty for an error, and only the tail for a large reply."""
        sink, _, _, record, started = call
        method = UNARY_RPCS.get(record[OP_OFFSET]) if record else None  # no record: a forwarded or internal request
        if method is not None:
            head = READ if sequence >= FIRST_READ_SEQUENCE else RECORD
            body = record[head.size + head.unpack_from(record)[3] :]
            stats = partial(call_stats, record[OP_OFFSET], body, reply, size_bytes)
            self.slow_calls.on_call_finished(sink, method, now - started, stats)

    def tick(self) -> None:
        self.expire()
        self.admission.tick(self._next_proposal - 1 + self._next_read - FIRST_READ_SEQUENCE)

    def expire(self) -> None:
        """Fails the calls that exceeded the request timeout; their outcome is unknown (P12)."""
        cutoff = self.now() - self._timeout_s
        self.admission.reject_queued(cutoff)
        while self._sent_proposals and self._is_overdue(self._sent_proposals[0][0], cutoff):
            sent_at, first, end_sequence, size, _ = self._sent_proposals.popleft()
            self._sent_bytes -= size
            self._time_out(range(first, end_sequence), self._timeout_error(sent_at))
        while self._overtaken and self._is_overdue(self._overtaken[0][0], cutoff):
            sent_at, first, end_sequence = self._overtaken.popleft()
            self._time_out(range(first, end_sequence), self._timeout_error(sent_at))
        while self._sent_reads and self._sent_reads[0][0] < cutoff:
            _, first, end_sequence = self._sent_reads.popleft()
            self._time_out(range(first, end_sequence), errors.TIMEOUT)
        if held := [n for n in self._read_routing.overdue(cutoff) if n in self._in_flight]:
            self._fail(held, errors.TIMEOUT)
        if stalled := self._apply_stall.take_overdue(self._in_flight, self.now()):
            for sequence in stalled:
                self.credit_stream(sequence, keep_going=False)
                self._large_replies.discard_pieces(sequence)
            self._fail(stalled, errors.TIMEOUT)
        overdue = [n for n, sent_at in self._changes.items() if sent_at < cutoff and self._has_timeout(n)]
        for sequence in overdue:
            self._time_out((sequence,), self._timeout_error(self._changes.pop(sequence)))
        self.leader_reads.expire()
        self._large_replies.release_completed(self._in_flight)

    def _is_overdue(self, sent_at: float, cutoff: float) -> bool:
        return sent_at < cutoff and (
            sent_at < cutoff - REJECTION_WAIT_S or self._timeout_error(sent_at) != NEVER_PROPOSED
        )

    def _time_out(self, sequences: Iterable[int], status: Status) -> None:
        if status == NEVER_PROPOSED:  # raft has not confirmed it
            status = errors.TIMEOUT
        self._fail([n for n in sequences if n in self._in_flight and self._has_timeout(n)], status)

    def _has_timeout(self, sequence: int) -> bool:
        _, _, has_timeout, record, _ = self._in_flight[sequence]
        return has_timeout and record[OP_OFFSET] not in NO_TIMEOUT_OPS

    def fail_all(self, status: Status = errors.STOPPED) -> None:
        self._changes.clear()
        self.admission.reject_queued(inf, status)
        self._large_replies.fail_deferred(status)
        self.leader_reads.fail_all(status)
        self._fail(list(self._in_flight), status)

    def _fail(self, sequences: list[int], status: Status) -> None:
        now = self.now()
        for sequence in sequences:
            call = self._in_flight.pop(sequence, None)
            if call is not None:
                self.failed += 1
                call[0].fail(call[1], *status)
                self._log_slow_call(sequence, call, b"", now)
                if sequence < FIRST_CHANGE_SEQUENCE and call[3][OP_OFFSET] in REQUEST_TYPES:
                    self.request_s.labels(REQUEST_TYPES[call[3][OP_OFFSET]], "false").observe(now - call[4])
        self._on_finished(sequences, now)


def _fail_with_token_error(sink: Sink, token: int, user: bytes) -> None:
    sink.fail(token, USER.unpack_from(user)[1], user[USER.size :].decode())
