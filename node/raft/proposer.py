"""Admits proposals in the raft process: writes them directly, passes them to the core, queues or rejects them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum import errors
from kvorum.errors import Status
from kvorum.node.links.frames import Process
from kvorum.node.links.requests import BATCH, NEVER_PROPOSED, RECORD, Op, is_urgent, iter_batches
from kvorum.node.raft.batching import Batching
from kvorum.node.raft.core import NOBODY, Entry, ProposalDropped, RawNode
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.proposals import HeldBatch, Proposals, entries_of
from kvorum.node.raft.transport import Transport
from kvorum.node.raft.wal.errors import LogFull
from kvorum.node.raft.writer import LogWriter
from kvorum.telemetry.log import Logger

MAX_BACKLOG_BYTES: Final = 64 << 20
"""Limit on committed entries that apply has no credit for. Above it proposals are rejected, because their clients would
time out and a restart would have to replay them all. Urgent proposals have twice the limit."""

ENTRY_OVERHEAD_BYTES: Final = 128
"""The WAL overhead of an entry, including a possible hard state record."""

AHEAD_BYTES: Final = 4096
"""A batch up to this size is executed speculatively during its sync, since its few clients wait for both. Larger
batches already overlap with the next sync, and apply should stay free for reads."""


class Proposer:
    """The proposal path. `refuse(process, first sequence, requests, status)` fails local requests."""

    def __init__(
        self,
        writer: LogWriter,
        delivery: Delivery,
        transport: Transport,
        now: Callable[[], float],
        logger: Logger,
        refuse: Callable[[int, int, int, Status], None],
        batching: Batching,
    ) -> None:
        self._writer = writer
        self._delivery = delivery
        self._transport = transport
        self._now = now
        self._logger = logger
        self._answer_refused = refuse
        self._held = Proposals()
        self._batching = batching

    @property
    def holds_any(self) -> bool:
        """Whether proposals wait here."""
        return bool(self._held)

    def forget(self, sender: int) -> None:
        """Drops all queued batches of this process."""
        self._held.forget(sender)

    def reject_expired(self) -> None:
        """Fails the fronts' requests that have waited for a leader until the request timeout (P11)."""
        expired = self._held.take_expired(self._now())
        self._refuse([batch for batch in expired if batch.sender != Process.APPLY], NEVER_PROPOSED)

    def must_retry(self, node: RawNode) -> bool:
        """Whether queued proposals can proceed now."""
        return (
            self._held.held_bytes > 0
            and node.lead != NOBODY
            and node.lead_transferee == NOBODY
            and not self._must_wait(node)
        )

    def _must_wait(self, node: RawNode) -> bool:
        """A leader waits for its disk and for a larger batch, a follower for a connection to the leader."""
        if not node.leads:
            return self._transport.connected_since(node.lead) is None
        writer = self._writer
        if writer.syncing:
            return True
        return not (writer.waits_inline or writer.stalled) and self._batching.must_wait(node.commit, self._held)

    def on_commit(self, commit: int) -> None:
        """The leader's commit index has advanced."""
        self._batching.on_commit(commit, self._held)

    def propose(self, node: RawNode | None, fresh: list[HeldBatch], *, ahead: bool = False) -> bool:
        """Proposes the queued batches and then `fresh`, or queues them. Returns True if a single voter has already
        committed them all, so that the core has no work.

        `ahead` allows speculative execution before the sync.
        """
        held = self._held
        if node is None or node.lead == NOBODY or node.lead_transferee != NOBODY:
            # Apply's proposals are valid only under this leader: the next may have renewed the lease.
            self._hold([batch for batch in fresh if batch.sender != Process.APPLY])
            return False
        if not node.leads:
            fresh = [batch for batch in fresh if not _is_leader_only(batch)]
        if self._must_wait(node):
            self._hold(fresh)
            return False
        if held:
            fresh = [batch for batch in held.take(self._now()) if node.leads or not _is_leader_only(batch)] + fresh
        backlog_bytes = self._delivery.backlog_bytes
        if node.leads and backlog_bytes > MAX_BACKLOG_BYTES:
            urgent = [batch for batch in fresh if is_urgent(batch.data) and backlog_bytes < 2 * MAX_BACKLOG_BYTES]
            self._refuse([batch for batch in fresh if batch not in urgent], errors.REQUEST_TOO_MANY_REQUESTS)
            fresh = urgent
        if not fresh:
            return False
        data = [batch.data for batch in fresh]
        if self._writer.waits_inline and not self._writer.stalled:
            entries = node.stamp_alone(entries_of(data))
            if entries is not None:
                self._commit_alone(node, entries, fresh, ahead=ahead)
                return True
        if (
            node.leads
            # In a cluster, propose once despite a full disk: if the followers commit it, one of them should lead.
            and (self._writer.stalled or node.is_singleton())
            and not self._writer.has_space_for(sum(map(len, data)) + ENTRY_OVERHEAD_BYTES * len(data))
        ):
            self._refuse(fresh, errors.NO_SPACE)
            return False
        try:
            node.propose(*entries_of(data))
        except ProposalDropped:
            self._hold(fresh)
        else:
            if node.leads:
                self._batching.on_proposed(node.last_index, fresh)
        return False

    def _commit_alone(self, node: RawNode, entries: list[Entry], proposed: Sequence[HeldBatch], *, ahead: bool) -> None:
        is_small = len(proposed) == 1 and len(proposed[0].data) <= AHEAD_BYTES
        is_ahead = ahead and is_small and self._writer.syncs_fast
        try:
            self._writer.write_alone(entries, begin_sync=is_ahead)
        except LogFull as error:
            self._logger.error("rejected proposals: no disk space for the WAL", error=str(error))
            self._refuse(proposed, errors.NO_SPACE)
            return
        delivery = self._delivery
        is_ahead = is_ahead and delivery.hand_ahead(entries)
        node.kept_alone(entries)  # synced before any other input; a failed sync terminates the process
        self._writer.sync_alone()
        if is_ahead:
            delivery.confirm(entries)
        else:
            delivery.hand_out(entries)

    def _hold(self, batches_: Sequence[HeldBatch]) -> None:
        for batch in batches_:
            if not self._held.hold(batch):
                self._refuse([batch], errors.REQUEST_TOO_MANY_REQUESTS)

    def _refuse(self, refused: Sequence[HeldBatch], status: Status) -> None:
        """Fails proposals that were not logged. Those of peers are dropped and time out at their fronts."""
        for held in refused:
            if held.sender:
                for batch in iter_batches(held.data):
                    self._answer_refused(held.sender, batch.first_sequence, batch.size, status)


def _is_leader_only(batch: HeldBatch) -> bool:
    """Apply decides revokes, checkpoints and compactions as the leader; only an alarm may be forwarded to another."""
    return batch.sender == Process.APPLY and RECORD.unpack_from(batch.data, BATCH.size)[1] != Op.ALARM
