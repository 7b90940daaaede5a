"""Batches a front's reads for the apply process, limits them and times them out.

Once apply has responded to a read, the timeouts of all earlier batches are apply's. The front then times a read out
only while apply is blocked, as when a disk hangs (P13).
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final

from kvorum import errors
from kvorum.base.wire.admission.call_window import CallWindow
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import RequestContext
from kvorum.node.front.dispatch.apply_stall import ApplyStall
from kvorum.node.front.dispatch.batching import MIN_PIPELINED_READS, Batcher
from kvorum.node.front.dispatch.table import CallTable, Pending, Send, Timeouts, with_timeout
from kvorum.node.front.dispatch.windows import KeyspaceWindows
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.requests import (
    DEFERRABLE,
    FIRST_READ_SEQUENCE,
    READ,
    STREAM_CREDIT,
    Op,
    overtakes_queue,
    pack_read,
)
from kvorum.node.links.shared_indexes import SharedIndexes

MAX_READS: Final = 100_000
"""The limit on requests in flight; further reads are rejected. Logins, tokens and health checks have twice that."""


@dataclass(slots=True)
class ReadBatch:
    """`opened_at` is the arrival time of its first request."""

    opened_at: float
    sequences: range


@dataclass(eq=False)
class Reads:
    table: CallTable
    windows: KeyspaceWindows
    _: KW_ONLY
    send: Send
    indexes: SharedIndexes
    new_batcher: Callable[..., Batcher]
    now: Callable[[], float]
    is_cpu_short: Callable[[], bool]
    request_context: RequestContext

    def __post_init__(self) -> None:
        self.has_peers = False
        """A single voter needs no read index."""
        self.batcher = self.new_batcher(
            self._send_batch, MIN_PIPELINED_READS, lambda: self.has_peers and self.is_cpu_short()
        )
        self.next_sequence = FIRST_READ_SEQUENCE
        self._records: list[bytes] = []
        self._opened_at = 0.0
        self._sent: deque[ReadBatch] = deque()
        self._reported_tick = 0
        self._has_abandoned = False
        self._apply_stall = ApplyStall(self.indexes)

    def read(
        self,
        call: ServerCall,
        op: int,
        body: bytes,
        flags: int = 0,
        user: bytes = b"",
        address: bytes = b"",
        window: CallWindow | None = None,
    ) -> None:
        """Sends apply a request that bypasses the Raft log, on behalf of `user`. The call gets the response."""
        if window is None and self.windows.has_tenants:
            window = self.windows.enter(call, op, body, flags, user, address)
            if not window:
                return
        table, batcher, sequence = self.table, self.batcher, self.next_sequence
        in_flight = len(table) + self._apply_stall.abandoned
        if in_flight >= MAX_READS and (in_flight >= 2 * MAX_READS or not overtakes_queue(op, flags, body)):
            if window is not None:
                window.leave(len(body))
            call.fail(*reject(Reason.CALL_LIMIT))
            return
        if window is not None:
            self.windows.on_sent(sequence, window, len(body))
        if not batcher.is_scheduled:
            self._opened_at = self.now()
        record = pack_read(op, sequence, body, flags, user, address)
        table[sequence] = Pending(call, record, self._opened_at)
        self._records.append(record)
        self.next_sequence = sequence + 1
        if not batcher.is_scheduled:
            batcher.schedule(self._opened_at, is_only_request=len(table) == 1 and not self.request_context.has_more)
        elif len(self._records) == batcher.target_size:
            self._send_batch()

    def resend(self, pending: Pending, *, is_deferrable: bool) -> int:
        """Sends a deferred read again. Returns its new sequence."""
        length, op, flags, user_bytes, _ = READ.unpack_from(pending.record)
        sequence = self.next_sequence
        flags = flags if is_deferrable else flags & ~DEFERRABLE
        pending.record = READ.pack(length, op, flags, user_bytes, sequence) + pending.record[READ.size :]
        self.table[sequence] = pending
        self._append(pending.record)
        return sequence

    def credit_stream(self, sequence: int, *, keep_going: bool, credits: int = 1) -> None:
        """Lets a RangeStream or a reply in pieces continue, or cancels any read. This is never rejected."""
        if sequence in self.table:
            self.send_credit(sequence, keep_going=keep_going, credits=credits)

    def send_credit(self, sequence: int, *, keep_going: bool, credits: int = 1) -> None:
        body = STREAM_CREDIT.pack(sequence, credits if keep_going else 0)
        self._append(pack_read(Op.STREAM_CREDIT, self.next_sequence, body))

    def _append(self, record: bytes) -> None:
        self._records.append(record)
        self.next_sequence += 1
        if not self.batcher.is_scheduled:
            self._opened_at = self.now()
            self.batcher.schedule(self._opened_at, is_only_request=False)

    def _send_batch(self) -> None:
        records, self._records = self._records, []
        if not records:
            return
        batch = ReadBatch(self._opened_at, range(self.next_sequence - len(records), self.next_sequence))
        self._sent.append(batch)
        self.batcher.on_sent(self.now(), len(self.table))
        self.send(Process.APPLY, Kind.READS, b"".join(records))

    def on_acknowledged(self, last_sequence: int, now: float) -> None:
        """Apply has completed or accepted this read."""
        sent, count = self._sent, 0
        while sent and sent[0].sequences.stop <= last_sequence + 1:
            count += len(sent.popleft().sequences)
        if count and not sent:
            self.batcher.on_response(now, count, len(self._records))

    def report_abandoned(self) -> None:
        """Lets apply skip the queued reads that have no client. They would prolong an overload by several times its
        length. Call it on every tick."""
        if self._reported_tick == self.indexes.apply_ticks:  # the reports would pile up at a blocked process
            return
        self._reported_tick, reads = self.indexes.apply_ticks, self.table.items()
        sequences = array("Q", (n for n, read in reads if n >= FIRST_READ_SEQUENCE and _is_abandoned(read)))
        if sequences or self._has_abandoned:
            self._has_abandoned = bool(sequences)
            self.send(Process.APPLY, Kind.ABANDONED_READS, sequences.tobytes())

    def take_overdue(self, cutoff: float) -> Timeouts:
        """The reads that arrived before `cutoff`, and that apply cannot time out. Call it on every tick."""
        while self._sent and self._sent[0].opened_at < cutoff:
            yield with_timeout(self.table, self._sent.popleft().sequences), errors.TIMEOUT
        if stalled := self._apply_stall.take_overdue(self.table, cutoff, self.now()):
            for sequence in stalled:
                self.send_credit(sequence, keep_going=False)
            yield stalled, errors.TIMEOUT


def _is_abandoned(read: Pending) -> bool:
    return read.op in (Op.RANGE, Op.TXN_READ) and read.call.is_closed
