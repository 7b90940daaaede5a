"""Routes each response of raft and apply to its caller, and fails the calls that get none.

`Proposals`, `Reads` and `LeaseForwarder` send the requests, and enter them in one table. A response carries the
request's sequence and goes to its call.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from functools import partial
from itertools import chain
from math import inf

from kvorum import errors
from kvorum.base.timers import CallLater, CallSoon
from kvorum.base.wire.admission.output import Output
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.grpc.reply_budget import ReplyBudget
from kvorum.base.wire.routes import RequestContext
from kvorum.errors import Status
from kvorum.node.front.blob_files import BlobFiles
from kvorum.node.front.dispatch.batching import MIN_PIPELINED_READS, Batcher
from kvorum.node.front.dispatch.large_replies import LargeReplies
from kvorum.node.front.dispatch.lease_forwarding import LeaseForwarder
from kvorum.node.front.dispatch.notices import NOTICE_SEQUENCES, Notices
from kvorum.node.front.dispatch.proposals import Proposals
from kvorum.node.front.dispatch.reads import Reads
from kvorum.node.front.dispatch.slow_log import SlowCallLog
from kvorum.node.front.dispatch.table import CallTable, Pending, Send
from kvorum.node.front.dispatch.transfers import Transfers
from kvorum.node.front.dispatch.values import ValueReader
from kvorum.node.front.dispatch.windows import KeyspaceWindows
from kvorum.node.links.frames import FORWARD, HEADER_BYTES
from kvorum.node.links.references import References, unpack_pieces
from kvorum.node.links.requests import (
    BY_REFERENCE,
    DEFERRED,
    FIRST_CHANGE_SEQUENCE,
    FIRST_READ_SEQUENCE,
    MORE,
    NEVER_PROPOSED,
    PIECE,
    REPLY,
    SHARED_BODY,
    SHARED_REPLY,
    pack_batch,
)
from kvorum.node.links.shared_indexes import SharedIndexes


class PendingCalls:
    """The requests in flight of all keyspaces. `flush` writes the pending responses to the clients."""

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
        timeout_error: Callable[[float], Status],
        slow_calls: SlowCallLog,
        flush: Callable[[], None],
        yield_cpu: Callable[[], None],
        is_cpu_short: Callable[[], bool],
        output: Output,
        blob_files: BlobFiles,
    ) -> None:
        self.now = now
        self.timeout_s = timeout_s
        self.slow_calls = slow_calls
        self._flush = flush
        self.table: CallTable = {}
        self.request_context = RequestContext()
        self.notices = Notices()
        self.windows = windows = KeyspaceWindows(self, is_cpu_short)
        new_batcher = partial(Batcher, call_soon, call_later, yield_cpu)
        self.proposals = Proposals(
            self.table,
            windows,
            send=send,
            pack_batch=partial(pack_batch, origin, member, incarnation),
            new_batcher=new_batcher,
            now=now,
            timeout_s=timeout_s,
            timeout_error=timeout_error,
            request_context=self.request_context,
        )
        self.reads = Reads(
            self.table,
            windows,
            send=send,
            indexes=indexes,
            new_batcher=new_batcher,
            now=now,
            is_cpu_short=is_cpu_short,
            request_context=self.request_context,
        )
        self.leader_reads = LeaseForwarder(self, member, FORWARD.pack(member, incarnation, origin), send, call_soon)
        self.output = output
        self._budget = ReplyBudget(call_later, output)
        self.values = ValueReader(blob_files, self.reads)
        self._transfers = Transfers(self.reads, self.values, output, call_soon, self._fail)
        self._large = LargeReplies(self._budget, self.reads, self._transfers, lambda: windows.has_tenants)

    def on_leadership(self, *, single_voter: bool) -> None:
        """With other voters, each batch of reads costs a ReadIndex round, so large batches pay, above all while CPU is
        short. The leader batches the proposals of all members: holding them here too would only add latency."""
        self.proposals.batcher.is_enabled = single_voter
        self.reads.has_peers = not single_voter
        self.reads.batcher.set_min_pipelined(MIN_PIPELINED_READS if single_voter else 0)

    def on_replies(self, data: bytes) -> None:
        """Handles a frame of replies, in order. The caller then flushes the client connections once."""
        table, unpack, header_bytes = self.table, REPLY.unpack_from, REPLY.size
        now = self.now()
        slow_before = self.slow_calls.slow_before(now)
        max_bytes = self._budget.max_unchecked_bytes
        acknowledged: list[int] = []
        offset, end = HEADER_BYTES, len(data)
        while offset < end:
            sequence, length, code = unpack(data, offset)
            start = offset + header_bytes
            offset = start + length
            pending = table.get(sequence)
            if not code and pending is not None and length <= max_bytes and pending.arrived_at >= slow_before:
                del table[sequence]  # For a small, timely success, `_on_reply` would do exactly this.
                pending.call.reply(data[start:offset])
            elif not self._on_reply(sequence, code, data[start:offset], now):
                continue
            acknowledged.append(sequence)
        if not table:  # A single client gets its response before the bookkeeping.
            self._flush()
        if acknowledged:
            self._on_acknowledged(acknowledged, now)

    def _on_reply(self, sequence: int, code: int, body: bytes, now: float) -> bool:
        """Handles any reply. Returns whether it completes or accepts a request, even one that has timed out."""
        if code == SHARED_BODY:
            self._large.on_shared_body(sequence, body)
        elif sequence in NOTICE_SEQUENCES:
            self.notices.on_notice(sequence, body)
        elif not code & MORE:
            self._complete(sequence, code, body, now)
            return True
        elif not body:
            if sequence in self.table:
                self._on_accepted(sequence, self.table[sequence])
            return True
        elif (pending := self.table.get(sequence)) is not None:
            pending.call.partial_reply(body)  # The call of a streamed read has this method.
        else:  # The stream has timed out before it began, and would wait for credit for ever.
            self.reads.send_credit(sequence, keep_going=False)
        return False

    def _complete(self, sequence: int, code: int, body: bytes, now: float) -> None:
        if code == NEVER_PROPOSED.code and sequence < FIRST_CHANGE_SEQUENCE:
            self._fail([sequence], NEVER_PROPOSED)  # The metrics count it as a timeout.
            return
        if (pending := self.table.pop(sequence, None)) is None:
            return
        if code == DEFERRED:
            self._large.defer(pending, int(body) if body else inf, needs_slot=True)
        elif code == SHARED_REPLY:
            self._large.on_shared_reply(sequence, pending, body)
            self.slow_calls.on_reply(sequence, pending, now, self._large.resolve(body))
        elif code == BY_REFERENCE:
            pieces = list(unpack_pieces(body))
            self._large.on_references(sequence, pending, pieces)
            self.slow_calls.on_reply(sequence, pending, now, _inline(pieces[-1]), sum(map(len, pieces)))
        elif code:
            self._transfers.close(sequence)
            if (text := body.decode()) == errors.REQUEST_TOO_MANY_REQUESTS.message:
                reject(Reason.BACKLOG)
            pending.call.fail(code, text)
            self.slow_calls.on_reply(sequence, pending, now)
        else:
            self._large.on_reply(sequence, pending, body)
            self.slow_calls.on_reply(sequence, pending, now, [body])

    def _on_accepted(self, sequence: int, pending: Pending) -> None:
        """Lifts a call's timeout (C7). Only now a read is worth cancelling, so other calls do not pay for that."""
        pending.is_accepted = True
        if sequence >= FIRST_READ_SEQUENCE:
            cancel = partial(self.reads.credit_stream, sequence, keep_going=False)
            pending.call.on_abandon(cancel)

    def _on_acknowledged(self, sequences: list[int], now: float) -> None:
        sequences.sort()  # Proposals have the lowest sequences, and reads the highest.
        if proposal_count := bisect_left(sequences, FIRST_CHANGE_SEQUENCE):
            self.proposals.on_acknowledged(sequences[proposal_count - 1], now)
        if sequences[-1] >= FIRST_READ_SEQUENCE:
            self.reads.on_acknowledged(sequences[-1], now)
        self._release(sequences, now)

    def _release(self, sequences: list[int], now: float) -> None:
        """Frees the pool of those among these calls that have left the table."""
        if self._large.admitted:
            self._large.release_completed(self.table)
        if self.windows.has_tenants or self.proposals.parked_calls:
            finished = [sequence for sequence in sequences if sequence not in self.table]
            if self.proposals.parked_calls:
                self.proposals.release_parked_requests(finished, now)
            self.windows.release(finished)
        self.proposals.resume_waiting()

    def on_piece(self, data: bytes) -> None:
        """Handles a frame with one chunk of a large reply."""
        sequence, size_bytes, offset, has_references = PIECE.unpack_from(data, HEADER_BYTES)
        if (pending := self.table.get(sequence)) is None:
            self.reads.send_credit(sequence, keep_going=False)  # the call has timed out
            return
        pending.is_accepted = True
        start, now = HEADER_BYTES + PIECE.size, self.now()
        piece = next(unpack_pieces(data, start)) if has_references else memoryview(data)[start:]
        if offset + len(piece) == size_bytes:
            del self.table[sequence]
            self.slow_calls.on_reply(sequence, pending, now, _inline(piece), size_bytes)
        self._large.on_piece(sequence, pending, size_bytes, offset, piece)
        self._release([sequence], now)

    def tick(self) -> None:
        self.expire()
        self.reads.report_abandoned()
        self._transfers.tick(self.timeout_s)
        self.windows.tick(self.proposals.next_sequence - 1 + self.reads.next_sequence - FIRST_READ_SEQUENCE)

    def expire(self) -> None:
        """Fails the calls that have exceeded the request timeout."""
        now = self.now()
        cutoff = now - self.timeout_s
        self.proposals.expire_waiting(now)
        self.windows.expire(now)
        for sequences, status in chain(self.proposals.take_overdue(cutoff), self.reads.take_overdue(cutoff)):
            self._fail(sequences, status)
        self.leader_reads.expire()

    def fail_all(self, status: Status = errors.STOPPED) -> None:
        self.windows.fail_all(status)
        self.proposals.fail_waiting(status)
        self._large.fail_deferred(status)
        self.leader_reads.fail_all(status)
        self._fail(list(self.table), status)
        self._transfers.fail_all(status)

    def _fail(self, sequences: list[int], status: Status) -> None:
        now = self.now()
        for sequence in sequences:
            if (pending := self.table.pop(sequence, None)) is not None:
                self._transfers.close(sequence)
                pending.call.fail(*status)
                self.proposals.count_failure(sequence, pending, now)
                self.slow_calls.on_reply(sequence, pending, now)
        self._release(sequences, now)


def _inline(piece: bytes | memoryview | References) -> list[bytes | memoryview]:
    return [] if isinstance(piece, References) else [piece]
