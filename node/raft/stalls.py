"""Transfers leadership away from a leader whose WAL is full or hangs, or whose apply process makes no progress.

A transfer helps only if other members do better. If all disks are slow, or all members execute the same long request,
an election would only interrupt reads and renew every lease. So a quorum must have committed entries that this WAL
lacks, or another member must have applied all the entries that were pending here when the stall was noticed. Unless the
WAL is full, that must have lasted for an election timeout. A merely higher applied index proves nothing: members form
different batches, so a peer may have reported the entries before the long request, while this member has not.

If clients only renew leases, there are no entries to compare. So a leader whose apply process has stopped counting its
ticks proposes an empty one.

A sync that blocks the event loop needs no transfer: heartbeats stop, and the followers elect another leader.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.links.shared_indexes import SharedIndexes
from kvorum.node.raft.core import NO_MEMBER, RawNode
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.forwarding import Forwarder
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import LogWriter

BLOCKED_TIMEOUTS: Final = 0.6
MIN_BLOCKED_S: Final = 0.6
"""Apply counts as blocked after so many election timeouts without a tick. It ticks at least every 0.5 s."""


class StallDetector:
    def __init__(
        self,
        config: Config,
        delivery: Delivery,
        indexes: SharedIndexes,
        writer: LogWriter,
        log: WriteAheadLog,
        reconfiguration: Reconfiguration,
        forwarder: Forwarder,
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._timeout_s = config.election_timeout_s
        self._delivery = delivery
        self._indexes = indexes
        self._writer = writer
        self._log = log
        self._reconfiguration = reconfiguration
        self._now = now
        self._logger = logger
        self._forwarder = forwarder
        self._stalled_index = -1  # the applied index when the peers were queried
        self._pending_index = 0  # the last entry released to apply when that stall was noticed
        self._ahead_since: dict[int, float] = {}  # since when each peer is known to be ahead
        self._wal_behind = (0, 0, 0.0)  # term, last synced index, and since when a quorum has synced more
        self._apply_ticks = (0, 0, 0.0)  # term, apply's count of ticks, and since when it has had that count
        self._probe_index = 0  # the empty entry that a blocked apply has not executed

    def tick(self, node: RawNode) -> None:
        """Called once per heartbeat interval on the leader."""
        delivery = self._delivery
        self._probe_if_blocked(node)
        if self._writer.is_blocked and node.commit > self._log.last_index:
            reason = "no disk space for the WAL"
            to = self._reconfiguration.best_transferee(node)
        elif self._is_sync_stalled(node):
            reason = "WAL sync is stalled"
            to = self._reconfiguration.best_transferee(node)
        elif delivery.is_stalled(self._timeout_s) or self._is_probe_pending():
            reason = "apply makes no progress"
            to = self._reconfiguration.best_transferee(node, self._peers_ahead(node))
        else:
            return
        if to is not None and node.lead_transferee == NO_MEMBER:
            delivery.reset_stall_timer()
            self._probe_index = 0
            self._logger.warn(f"{reason}; transferring leadership", to=f"{to:x}", applied=delivery.applied_index)
            node.transfer_leader(to)

    def on_peer_applied(self, member: int, index: int) -> None:
        if index >= self._pending_index:
            self._ahead_since.setdefault(member, self._now())

    def _probe_if_blocked(self, node: RawNode) -> None:
        """Proposes an empty entry if apply is blocked while it has no entry to execute."""
        ticks, now = self._indexes.apply_ticks, self._now()
        if self._apply_ticks[:2] != (node.term, ticks) or not ticks:  # without a tick, apply is still starting
            self._apply_ticks, self._probe_index = (node.term, ticks, now), 0
        is_blocked = now - self._apply_ticks[2] >= max(MIN_BLOCKED_S, BLOCKED_TIMEOUTS * self._timeout_s)
        is_idle = self._delivery.applied_index == node.last_index
        may_propose = node.lead_transferee == NO_MEMBER and node.id in node.progress and not self._writer.is_blocked
        if is_blocked and is_idle and may_propose and not node.is_singleton():
            node.propose(b"")
            self._probe_index = node.last_index

    def _is_probe_pending(self) -> bool:
        return self._delivery.applied_index < self._probe_index <= self._delivery.released_index

    def _is_sync_stalled(self, node: RawNode) -> bool:
        own_progress = node.progress.get(node.id)
        if not self._writer.is_syncing or own_progress is None or node.commit <= own_progress.match:
            return False
        if self._wal_behind[:2] != (node.term, own_progress.match):
            self._wal_behind = (node.term, own_progress.match, self._now())
        return self._now() - self._wal_behind[2] >= self._timeout_s

    def _peers_ahead(self, node: RawNode) -> set[int]:
        applied_index = self._delivery.applied_index
        if applied_index != self._stalled_index:
            self._stalled_index, self._pending_index = applied_index, self._delivery.released_index
            self._ahead_since.clear()
        for member, progress in node.progress.items():
            if member != node.id and not progress.is_learner:
                self._forwarder.query_applied(member)
        cutoff = self._now() - self._timeout_s
        return {member for member, since in self._ahead_since.items() if since <= cutoff}
