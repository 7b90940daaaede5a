"""Admits proposals in the raft process: writes them directly, passes them to the core, queues or rejects them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum import errors
from kvorum.base.telemetry.log import Logger
from kvorum.errors import Status
from kvorum.node.links.frames import Process
from kvorum.node.links.ops import is_release_op
from kvorum.node.links.requests import BATCH, NEVER_PROPOSED, RECORD, Op, iter_batches
from kvorum.node.raft.batching import Batching
from kvorum.node.raft.core import NO_MEMBER, Entry, ProposalDropped, RawNode
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.proposals import STEP_BYTES, ProposalQueue, QueuedBatch, pack_into_entries, split
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.writer import LogWriter

MAX_BACKLOG_BYTES: Final = 256 << 20
"""Limit on committed entries that apply has no credit for. Above it proposals are rejected, because their clients would
time out and a restart would have to replay them all. Releases have twice the limit."""

MAX_UNCOMMITTED_BYTES: Final = 64 << 20
"""Above it a leader's proposals wait for its followers."""

ENTRY_OVERHEAD_BYTES: Final = 128
"""The WAL overhead of an entry, including a possible hard state record."""

MAX_SPECULATIVE_BYTES: Final = 4096
"""A batch up to this size is executed speculatively during its sync, since its few clients wait for both. Larger
batches already overlap with the next sync, and apply should stay free for reads."""


class Proposer:
    """The proposal path. `reject(process, first sequence, requests, status)` fails local requests."""

    def __init__(
        self,
        writer: LogWriter,
        delivery: Delivery,
        transport: Transport,
        now: Callable[[], float],
        logger: Logger,
        reject: Callable[[int, int, int, Status], None],
        batching: Batching,
    ) -> None:
        self._writer = writer
        self._delivery = delivery
        self._transport = transport
        self._now = now
        self._logger = logger
        self._send_rejection = reject
        self._queue = ProposalQueue()
        self._batching = batching

    @property
    def has_queued(self) -> bool:
        return bool(self._queue)

    def drop_from(self, sender: int) -> None:
        self._queue.drop_from(sender)

    def reject_expired(self) -> None:
        """Fails the fronts' requests that have waited for a leader until the request timeout (P11)."""
        expired = self._queue.take_expired(self._now())
        self._reject([batch for batch in expired if batch.sender != Process.APPLY], NEVER_PROPOSED)

    def can_propose_queued(self, node: RawNode) -> bool:
        return (
            self._queue.queued_bytes > 0
            and node.lead != NO_MEMBER
            and node.lead_transferee == NO_MEMBER
            and not self._must_wait(node)
        )

    def _must_wait(self, node: RawNode) -> bool:
        """A leader waits for its disk, a quorum and a larger batch, a follower for a connection to the leader."""
        if not node.is_leader:
            return self._transport.connected_since(node.lead) is None
        writer = self._writer
        if writer.is_syncing:
            return True
        if writer.is_single_voter or writer.is_blocked:
            return False
        return node.uncommitted_bytes >= MAX_UNCOMMITTED_BYTES or self._batching.must_wait(node.commit, self._queue)

    def on_commit(self, commit: int) -> None:
        self._batching.on_commit(commit, self._queue)

    def propose(self, node: RawNode | None, proposals: list[QueuedBatch], *, may_speculate: bool = False) -> bool:
        """Proposes the queued batches and then `proposals`, or queues them. Returns True if a single voter has already
        committed them all, so that the core has no work.

        `may_speculate` allows speculative execution before the sync.
        """
        queue = self._queue
        if node is None or node.lead == NO_MEMBER or node.lead_transferee != NO_MEMBER:
            # Apply's proposals are valid only under this leader: the next may have renewed the lease.
            self._enqueue([batch for batch in proposals if batch.sender != Process.APPLY])
            return False
        if not node.is_leader:
            proposals = _forwardable(proposals)
        if self._must_wait(node):
            self._enqueue(proposals)
            return False
        if queue or (len(proposals) > 1 and _size_bytes(proposals) > STEP_BYTES):
            self._enqueue(proposals)
            step = queue.take(self._now())
            proposals = step if node.is_leader else _forwardable(step)
        if node.is_leader and self._delivery.backlog_bytes > MAX_BACKLOG_BYTES:
            proposals = self._reject_for_backlog(proposals)
        if not proposals:
            return False
        data = [batch.data for batch in proposals]
        if self._writer.is_single_voter and not self._writer.is_blocked:
            entries = node.prepare_single_member(pack_into_entries(data))
            if entries is not None:
                self._commit_single_member(node, entries, proposals, may_speculate=may_speculate)
                return not queue.queued_bytes
        self._propose_to_core(node, proposals, data)
        return False

    def _reject_for_backlog(self, proposals: list[QueuedBatch]) -> list[QueuedBatch]:
        """Rejects requests because apply is far behind. Returns the releases, which pass up to twice the limit."""
        admits_releases = self._delivery.backlog_bytes < 2 * MAX_BACKLOG_BYTES
        parts = list(split(proposals, lambda record: admits_releases and _is_release(record)))
        self._reject([part for passes, part in parts if not passes], errors.REQUEST_TOO_MANY_REQUESTS)
        return [part for passes, part in parts if passes]

    def _propose_to_core(self, node: RawNode, proposals: list[QueuedBatch], data: list[bytes]) -> None:
        """Appends or forwards the batches, unless the WAL's disk is full. Queues them if the core drops them."""
        # In a cluster, propose once despite a full disk: if the followers commit it, one of them should lead.
        needs_space = node.is_leader and (self._writer.is_blocked or node.is_singleton())
        if needs_space and not self._writer.has_space_for(sum(map(len, data)) + ENTRY_OVERHEAD_BYTES * len(data)):
            self._reject(proposals, errors.NO_SPACE)
            return
        try:
            node.propose(*pack_into_entries(data))
        except ProposalDropped:
            self._enqueue(proposals)
        else:
            if node.is_leader:
                self._batching.on_proposed(node.last_index, proposals)

    def _commit_single_member(
        self, node: RawNode, entries: list[Entry], proposed: Sequence[QueuedBatch], *, may_speculate: bool
    ) -> None:
        is_small = len(proposed) == 1 and len(proposed[0].data) <= MAX_SPECULATIVE_BYTES
        is_speculative = may_speculate and is_small and self._writer.is_sync_fast
        try:
            self._writer.write_single_member(entries, begin_sync=is_speculative)
        except LogFull as error:
            self._logger.error("rejected proposals: no disk space for the WAL", error=str(error))
            self._reject(proposed, errors.NO_SPACE)
            return
        delivery = self._delivery
        is_speculative = is_speculative and delivery.deliver_speculative(entries)
        node.commit_single_member(entries)  # synced before any other input; a failed sync terminates the process
        self._writer.sync_single_member()
        if is_speculative:
            delivery.confirm_synced(entries)
        else:
            delivery.deliver(entries)

    def _enqueue(self, proposals: Sequence[QueuedBatch]) -> None:
        for batch in proposals:
            if not self._queue.enqueue(batch):
                self._reject([batch], errors.REQUEST_TOO_MANY_REQUESTS)

    def _reject(self, rejected: Sequence[QueuedBatch], status: Status) -> None:
        """Fails proposals that were not logged. Those of peers are dropped and time out at their fronts."""
        for queued in rejected:
            if queued.sender:
                for batch in iter_batches(queued.data):
                    self._send_rejection(queued.sender, batch.first_sequence, batch.size, status)


def _is_release(record: bytes) -> bool:
    _, op, _, user_bytes = RECORD.unpack_from(record)
    return is_release_op(op, record[RECORD.size + user_bytes :])


def _size_bytes(proposals: list[QueuedBatch]) -> int:
    return sum([len(batch.data) for batch in proposals])


def _forwardable(proposals: list[QueuedBatch]) -> list[QueuedBatch]:
    return [batch for batch in proposals if not _is_leader_only(batch)]


def _is_leader_only(batch: QueuedBatch) -> bool:
    """Apply decides revokes, checkpoints and compactions as the leader; only an alarm may be forwarded to another."""
    return batch.sender == Process.APPLY and RECORD.unpack_from(batch.data, BATCH.size)[1] != Op.ALARM
