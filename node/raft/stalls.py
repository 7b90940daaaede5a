"""Transfers leadership away from a leader whose WAL is full or hangs, or whose apply process makes no progress.

A transfer helps only if other members do better. If all disks are slow, or all members execute the same long request,
an election would only interrupt reads and renew every lease. So a quorum must have committed entries that this WAL
lacks, or another member must have applied more; unless the WAL is full, that must have lasted for an election timeout.

A sync that blocks the event loop needs no transfer: heartbeats stop, and the followers elect another leader.
"""

from __future__ import annotations

from collections.abc import Callable

from kvorum.node.config import Config
from kvorum.node.raft.core import NOBODY, RawNode
from kvorum.node.raft.delivery import Delivery
from kvorum.node.raft.reconfiguration import Reconfiguration
from kvorum.node.raft.wal.log import WriteAheadLog
from kvorum.node.raft.writer import LogWriter
from kvorum.telemetry.log import Logger


class StallDetector:
    """The leader's stall monitor. `ask` queries a peer's applied index; `on_executed` receives the response."""

    def __init__(
        self,
        config: Config,
        delivery: Delivery,
        writer: LogWriter,
        log: WriteAheadLog,
        members: Reconfiguration,
        now: Callable[[], float],
        logger: Logger,
        ask: Callable[[int], None],
    ) -> None:
        self._patience_s = config.election_timeout_s
        self._delivery = delivery
        self._writer = writer
        self._log = log
        self._members = members
        self._now = now
        self._logger = logger
        self._ask = ask
        self._stalled_at = 0  # the applied index when the peers were queried
        self._ahead: dict[int, float] = {}  # since when each peer is known to be ahead
        self._wal_behind = (0, 0, 0.0)  # term, last synced index, and since when a quorum has synced more

    def tick(self, node: RawNode) -> None:
        """Called once per heartbeat interval on the leader."""
        delivery = self._delivery
        if self._writer.stalled and node.commit > self._log.last_index:
            why = "no disk space for the WAL"
            to = self._members.successor(node)
        elif self._sync_hangs(node):
            why = "WAL sync is stalled"
            to = self._members.successor(node)
        elif delivery.is_stalled(self._patience_s):
            why = "apply makes no progress"
            to = self._members.successor(node, self._overtaken_by(node))
        else:
            return
        if to is not None and node.lead_transferee == NOBODY:
            delivery.reset_stall_timer()
            self._logger.warn(f"{why}; transferring leadership", to=f"{to:x}", applied=delivery.executed)
            node.transfer_leader(to)

    def on_executed(self, member: int, index: int) -> None:
        """A peer has applied at least `index`."""
        if index > self._stalled_at:
            self._ahead.setdefault(member, self._now())

    def _sync_hangs(self, node: RawNode) -> bool:
        own = node.progress.get(node.id)
        if not self._writer.syncing or own is None or node.commit <= own.match:
            return False
        if self._wal_behind[:2] != (node.term, own.match):
            self._wal_behind = (node.term, own.match, self._now())
        return self._now() - self._wal_behind[2] >= self._patience_s

    def _overtaken_by(self, node: RawNode) -> set[int]:
        executed = self._delivery.executed
        if executed != self._stalled_at:
            self._stalled_at = executed
            self._ahead.clear()
        for member, progress in node.progress.items():
            if member != node.id and not progress.is_learner:
                self._ask(member)
        before = self._now() - self._patience_s
        return {member for member, since in self._ahead.items() if since <= before}
