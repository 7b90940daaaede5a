"""Batches a front's writes for the raft process, limits them, measures them and times them out.

Invariants:

- Sequences have no gaps, because a batch stores only its first.
- A batch is open, sent, overtaken or finished, in that order. Raft may lose a batch, so a response to a later one
  proves nothing about it: it keeps its timeout while any of its calls is neither completed nor parked.
- The limits count only sent batches. A parked proposal must not make other keyspaces wait, so only its keyspace's
  window and the memory pool bound those.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import KW_ONLY, dataclass
from functools import partial
from math import inf
from typing import Final

from kvorum import errors
from kvorum.base.runtime.memory import shares
from kvorum.base.wire.admission.accounts import SMALL_BYTES
from kvorum.base.wire.admission.call_window import CallWindow
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import WaitQueue
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.routes import RequestContext
from kvorum.errors import Status
from kvorum.node.front.dispatch.batching import MIN_PIPELINED_PROPOSALS, Batcher
from kvorum.node.front.dispatch.table import CallTable, Pending, Send, Timeouts, with_timeout
from kvorum.node.front.dispatch.windows import NO_WINDOW, KeyspaceWindows
from kvorum.node.links.frames import Kind, Process
from kvorum.node.links.ops import REQUEST_TYPES, Op, is_release_op
from kvorum.node.links.requests import FIRST_CHANGE_SEQUENCE, NEVER_PROPOSED, USER, AuthMethod, pack_record
from kvorum.node.links.stats import Histograms

MAX_PROPOSALS: Final = 20_000
MAX_PROPOSAL_BYTES: Final = 64 << 20
MAX_CHANGES: Final = 100
"""Limits on requests in flight. Further writes wait, and further changes are rejected."""

BATCH_BYTES: Final = 1 << 20
"""A batch is closed at this size, the target limit of a log entry."""

REJECTION_WAIT_S: Final = 1.0
"""Only raft knows that it has not proposed a request. Without a leader, a front waits this long beyond the request
timeout for that rejection, and then reports an unknown outcome."""

_PUT: Final = Op.PUT
_REJECTED: Final = int(AuthMethod.REJECTED)


@dataclass(slots=True)
class ProposalBatch:
    """`opened_at` is the arrival time of its first request."""

    opened_at: float
    sequences: range
    size_bytes: int
    non_put_ops: list[int]


@dataclass(eq=False)
class Proposals:
    """`pack_batch` takes the first sequence and the records. `timeout_error` takes an arrival time (P12)."""

    table: CallTable
    windows: KeyspaceWindows
    _: KW_ONLY
    send: Send
    pack_batch: Callable[[int, list[bytes]], bytes]
    new_batcher: Callable[..., Batcher]
    now: Callable[[], float]
    timeout_s: float
    timeout_error: Callable[[float], Status]
    request_context: RequestContext

    def __post_init__(self) -> None:
        self.batcher = self.new_batcher(self._send_batch, MIN_PIPELINED_PROPOSALS)
        self.next_sequence = 1
        self._max_bytes = min(MAX_PROPOSAL_BYTES, shares.clients // 4)
        self._sent_bytes = self._sent_count = 0
        self._waiting = (WaitQueue(), WaitQueue())
        """The small and the large writes beyond those that raft can take."""
        self._is_resuming = False
        self._acknowledged_at = -inf
        self.failed = 0
        self.request_s = Histograms("etcd_server_request_duration_seconds")
        self._put_s = self.request_s.labels(REQUEST_TYPES[_PUT], "true")
        # These four are the open batch.
        self._records: list[bytes] = []
        self._opened_at = 0.0
        self._size_bytes = 0
        self._non_put_ops: list[int] = []
        self._sent: deque[ProposalBatch] = deque()
        self._overtaken: deque[ProposalBatch] = deque()
        self.parked_calls: CallTable = {}
        """The proposals that apply has accepted without a response, once their batches are no longer sent ones."""
        self._changes: list[int] = []
        self._next_change = FIRST_CHANGE_SEQUENCE

    @property
    def pending(self) -> int:
        """The number of proposals that are parked or arrived after the last completed one."""
        return len(self.parked_calls) + len(self._records) + self._sent_count

    @property
    def oldest_at(self) -> float | None:
        return min((batches[0].opened_at for batches in (self._overtaken, self._sent) if batches), default=None)

    def propose(
        self,
        call: ServerCall,
        op: int,
        body: bytes,
        user: bytes = b"",
        address: bytes = b"",
        window: CallWindow | None = None,
    ) -> None:
        """Proposes a validated request for `user` (`pack_user`; empty: anonymous). The call gets the response."""
        batcher, is_large = self.batcher, len(body) > SMALL_BYTES
        if user and user[0] == _REJECTED:
            if window is not None:
                window.leave(len(body))
            call.fail(USER.unpack_from(user)[1], user[USER.size :].decode())
            return
        if (
            window is None
            and self.windows.has_tenants
            and (window := self.windows.enter(call, op, body, None, user, address)) is None
        ):
            return
        # Below these sizes there is always capacity, which saves most writes a call.
        is_busy = self._sent_bytes + self._size_bytes >= self._max_bytes >> 1 or len(self.table) >= MAX_PROPOSALS
        if (self._waiting[is_large] and not self._is_resuming) or (is_busy and not self._has_capacity(is_large)):
            resume = partial(self._resume, call, op, body, user, address, window)
            self._waiting[is_large].add(resume, self.now() + self.timeout_s, call, is_release=is_release_op(op, body))
            return
        if window is not None:
            self.windows.on_sent(self.next_sequence, window, len(body))
        if self._size_bytes + len(body) > BATCH_BYTES:
            self._send_batch()
        self._append(call, op, len(body), pack_record(op, body, user, address))
        if not batcher.is_scheduled:
            batcher.schedule(
                self._opened_at, is_only_request=len(self.table) == 1 and not self.request_context.has_more
            )
        elif len(self._records) == batcher.target_size:
            self._send_batch()

    def _has_capacity(self, is_large: bool) -> bool:
        """Small writes have a reserve, so that they never wait behind a burst of large ones."""
        max_bytes = self._max_bytes >> is_large
        return self._sent_bytes + self._size_bytes < max_bytes and len(self._records) + self._sent_count < MAX_PROPOSALS

    def _resume(
        self,
        call: ServerCall,
        op: int,
        body: bytes,
        user: bytes,
        address: bytes,
        window: CallWindow | None,
        error: Status | None,
    ) -> None:
        if error is None:
            self._is_resuming = True
            self.propose(call, op, body, user, address, window or NO_WINDOW)
            self._is_resuming = False
            return
        if window is not None:
            window.leave(len(body))
        self.failed += not call.is_closed
        call.fail(*error)

    def resume_waiting(self) -> None:
        for is_large, queue in enumerate(self._waiting):
            if queue:
                queue.resume_while(partial(self._has_capacity, bool(is_large)))

    def expire_waiting(self, now: float) -> None:
        """A write waits for as long as the cluster makes progress, and its client has not left."""
        for queue in self._waiting:
            queue.expire(now if self._acknowledged_at + self.timeout_s <= now else -inf)

    def fail_waiting(self, status: Status) -> None:
        for queue in self._waiting:
            queue.resume_all(status)

    def propose_urgently(self, call: ServerCall, op: int, body: bytes, user: bytes = b"", address: bytes = b"") -> None:
        """As `propose`, but ahead of the writes that wait (P5)."""
        if self._sent_count >= 2 * MAX_PROPOSALS or (user and user[0] == _REJECTED):
            self.propose(call, op, body, user, address)
            return
        self._send_batch()
        self._append(call, op, len(body), pack_record(op, body, user, address))
        self._send_batch()

    def send_change(self, call: ServerCall, op: int, body: bytes) -> None:
        """Sends a membership change or leadership transfer in a batch of its own, because raft inspects each one."""
        self._changes = [sequence for sequence in self._changes if sequence in self.table]
        if len(self._changes) >= MAX_CHANGES:
            call.fail(*reject(Reason.CALL_LIMIT))
            return
        sequence, record = self._next_change, pack_record(op, body)
        self._next_change += 1
        self._changes.append(sequence)
        self.table[sequence] = Pending(call, record, self.now())
        self.send(Process.RAFT, Kind.CHANGES, self.pack_batch(sequence, [record]))

    def _append(self, call: ServerCall, op: int, size_bytes: int, record: bytes) -> None:
        if not self._records:
            self._opened_at = self.now()
        if op is not _PUT:
            self._non_put_ops.append(op)
        self._records.append(record)
        self.table[self.next_sequence] = Pending(call, record, self._opened_at)
        self.next_sequence += 1
        self._size_bytes += size_bytes

    def _send_batch(self) -> None:
        if records := self._records:
            sequences = range(self.next_sequence - len(records), self.next_sequence)
            self._sent.append(ProposalBatch(self._opened_at, sequences, self._size_bytes, self._non_put_ops))
            self._sent_bytes += self._size_bytes
            self._sent_count += len(records)
            self._records, self._size_bytes, self._non_put_ops = [], 0, []
            self.batcher.on_sent(self.now(), len(self.table))
            self.send(Process.RAFT, Kind.PROPOSALS, self.pack_batch(sequences.start, records))

    def on_acknowledged(self, last_sequence: int, now: float) -> None:
        """This proposal has completed or was parked, so no batch up to it is ahead of the open one any more."""
        sent, count = self._sent, 0
        while sent and sent[0].sequences.stop <= last_sequence + 1:
            batch = sent.popleft()
            self._sent_bytes -= batch.size_bytes
            count += len(batch.sequences)
            if self.table and not self.table.keys().isdisjoint(batch.sequences):
                self._keep_unfinished(batch, now)
            else:
                self._observe_latency(now - batch.opened_at, len(batch.sequences), batch.non_put_ops)
        self._sent_count, self._acknowledged_at = self._sent_count - count, now
        if count and not sent:
            self.batcher.on_response(now, count, len(self._records))

    def _keep_unfinished(self, batch: ProposalBatch, now: float) -> None:
        """Parked proposals are counted and timed singly from now on. Raft has lost or delayed any others."""
        calls = {sequence: self.table[sequence] for sequence in self.table.keys() & batch.sequences}
        parked = {sequence: pending for sequence, pending in calls.items() if pending.is_accepted}
        self.parked_calls |= parked
        for pending in parked.values():
            if pending.op in batch.non_put_ops:
                batch.non_put_ops.remove(pending.op)
        if len(parked) < len(calls):
            self._overtaken.append(batch)
        else:
            self._observe_latency(now - batch.opened_at, len(batch.sequences) - len(parked), batch.non_put_ops)

    def release_parked_requests(self, finished: Iterable[int], now: float) -> None:
        for sequence in self.parked_calls.keys() & finished:
            pending = self.parked_calls.pop(sequence)
            self._observe_latency(now - pending.arrived_at, 1, [pending.op])

    def _observe_latency(self, took_s: float, count: int, non_put_ops: list[int]) -> None:
        """Records the latency of proposals that completed together, whatever their results."""
        if non_put_ops:
            for op in REQUEST_TYPES.keys() & non_put_ops:
                self.request_s.labels(REQUEST_TYPES[op], "true").observe(took_s, non_put_ops.count(op))
        if count > len(non_put_ops):
            self._put_s.observe(took_s, count - len(non_put_ops))

    def count_failure(self, sequence: int, pending: Pending, now: float) -> None:
        self.failed += 1
        if sequence < FIRST_CHANGE_SEQUENCE and pending.op in REQUEST_TYPES:
            self.request_s.labels(REQUEST_TYPES[pending.op], "false").observe(now - pending.arrived_at)

    def take_overdue(self, cutoff: float) -> Timeouts:
        """The proposals that arrived before `cutoff`. Their outcome is unknown (P12)."""
        for batches in (self._sent, self._overtaken):
            while batches and self._is_overdue(batches[0].opened_at, cutoff):
                batch = batches.popleft()
                if batches is self._sent:
                    self._sent_bytes -= batch.size_bytes
                    self._sent_count -= len(batch.sequences)
                yield with_timeout(self.table, batch.sequences), self._unknown_outcome(batch.opened_at)
        for sequence in with_timeout(self.table, self._changes):
            if (arrived_at := self.table[sequence].arrived_at) < cutoff:
                yield [sequence], self._unknown_outcome(arrived_at)

    def _is_overdue(self, opened_at: float, cutoff: float) -> bool:
        return opened_at < cutoff and (
            opened_at < cutoff - REJECTION_WAIT_S or self.timeout_error(opened_at) != NEVER_PROPOSED
        )

    def _unknown_outcome(self, arrived_at: float) -> Status:
        status = self.timeout_error(arrived_at)
        return errors.TIMEOUT if status == NEVER_PROPOSED else status  # raft has not confirmed it
