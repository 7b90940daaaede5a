"""Announces leadership from raft to the member's other processes, and maintains the leader lease.

Raft issues its own ReadIndex requests for two purposes: once at startup, to find the index that the member must apply
before serving, and at every tick on the leader, to confirm leadership (`LEADER_CONFIRMED`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.links.frames import LEADER_CONFIRMED, LEADERSHIP, READ_INDEX, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.raft.core import NO_MEMBER, RawNode
from kvorum.node.raft.read_context import INTERNAL, ReadContext

NEVER: Final = (1 << 64) - 1
"""An index that is never reached."""

MAX_INTERNAL_READS: Final = 64
"""Limit on internal ReadIndex requests in flight; without a quorum the oldest is dropped."""

NEAR_RTT_S: Final = 0.0015
NEAR_TTL_S: Final = 600.0
"""A quorum is near if it has recently confirmed the leader this fast. Slower samples show load rather than distance."""


class Leadership:
    """The leadership state last announced to apply and the fronts, and the read grant.

    In a single-member cluster the read grant lets apply serve linearizable reads without ReadIndex. It is revoked, and
    apply acknowledges that, before another member can vote.
    """

    def __init__(
        self,
        context: ReadContext,
        config: Config,
        links: Streams,
        fronts: Sequence[int],
        now: Callable[[], float],
        logger: Logger,
    ) -> None:
        self._context = context
        self._heartbeat_interval_s = config.heartbeat_interval_s
        self._links = links
        self._receivers = (Process.APPLY, *fronts)
        self._now = now
        self._logger = logger
        # A follower's timeout starts when it hears from the leader, but counts whole ticks on a possibly fast clock.
        self._lease_s = config.election_timeout_s - 2 * config.heartbeat_interval_s
        self._announced: tuple[int, int, int, bool] | None = None  # term, leader, catch_up_to, solo
        self._catch_up_to: int | None = None
        self._pending_reads: dict[int, tuple[float, int]] = {}  # request number -> (send time, term as leader)
        self._last_read_id = 0
        self._read_grant_from = 0  # no read grant before this entry is released to apply
        self.has_granted_reads = False
        self._leaders_seen = 0
        self._late_heartbeats = 0
        self.leader_since = 0.0
        self._near_until = 0.0
        self._outage_until: dict[int, float] = {}

    def is_quorum_near(self) -> bool:
        return self._now() < self._near_until

    def on_unreachable(self, member: int) -> None:
        """The quorum may now consist of other members. A member that stays down is reported at every heartbeat; only
        the first report counts."""
        now = self._now()
        if now >= self._outage_until.get(member, now):
            self._near_until = 0.0
        self._outage_until[member] = now + self._lease_s

    def on_heartbeat_late(self, node: RawNode, late_s: float) -> None:
        if node.is_leader and not node.is_singleton():
            self._late_heartbeats += 1
            self._logger.warn(
                "leader failed to send out heartbeat on time; took too long, leader is overloaded",
                heartbeat_interval=f"{self._heartbeat_interval_s:g}s",
                exceeded_duration=f"{late_s:.3f}s",
            )

    def metrics(self) -> dict[str, int]:
        return {
            "etcd_server_leader_changes_seen_total": self._leaders_seen,
            "etcd_server_heartbeat_send_failures_total": self._late_heartbeats,
        }

    def needs_catch_up_index(self, node: RawNode) -> bool:
        return self._catch_up_to is None and node.lead != NO_MEMBER and not self._pending_reads

    def tick(self, node: RawNode) -> None:
        """Retries, because earlier requests may be lost."""
        if node.lead != NO_MEMBER and (self._catch_up_to is None or (node.is_leader and not node.is_single_member())):
            self.send_read_index(node)

    def send_read_index(self, node: RawNode) -> None:
        """Sends a ReadIndex request that serves both purposes."""
        self._last_read_id += 1
        if len(self._pending_reads) >= MAX_INTERNAL_READS:
            del self._pending_reads[next(iter(self._pending_reads))]
        self._pending_reads[self._last_read_id] = (self._now(), node.term if node.is_leader else 0)
        node.read_index(self._context.pack(self._last_read_id | INTERNAL))

    def on_read_index(self, node: RawNode, index: int, context: bytes) -> None:
        """Handles a ReadIndex response: `index` covers every entry that was committed before the request."""
        read_id = self._context.read_id_of(context)
        if read_id is None:
            return  # from an earlier generation
        if not read_id & INTERNAL:
            self._links.send_control(Process.APPLY, Kind.READ_INDEX, READ_INDEX.pack(read_id, index))
            return
        pending_read = self._pending_reads.pop(read_id & ~INTERNAL, None)
        if pending_read is None:
            return
        sent_at, term = pending_read
        if self._catch_up_to is None:
            self._catch_up_to = index
        if node.is_leader and term == node.term and node.lead_transferee == NO_MEMBER and not node.is_single_member():
            if self._now() - sent_at < NEAR_RTT_S:
                self._near_until = sent_at + NEAR_TTL_S
            lease_expiry = sent_at + self._lease_s
            self._links.send_control(Process.APPLY, Kind.LEADER_CONFIRMED, LEADER_CONFIRMED.pack(term, lease_expiry))

    def announce(self, node: RawNode, released_index: int) -> bool:
        """Announces any change; `released_index` is the last index released to apply. Returns True for a new leader or
        term."""
        lead = node.lead
        previous = self._announced
        if previous is None and lead == NO_MEMBER:
            return False
        if previous == (node.term, lead, self._catch_up_to, False) and len(node.progress) > 1:
            return False
        is_single_member = (
            node.is_leader
            and released_index >= self._read_grant_from
            and node.is_single_member()
            and node.committed_in_term
        )
        if is_single_member and not self.has_granted_reads and self._catch_up_to is not None:
            # A removed voter may have responded to clients for entries that apply has not executed yet.
            self._catch_up_to = max(self._catch_up_to, released_index)
        catch_up_to = NEVER if self._catch_up_to is None else self._catch_up_to
        current = (node.term if lead != NO_MEMBER else 0, lead, catch_up_to, is_single_member)
        if current == previous:
            return False
        self._announced = current
        payload = LEADERSHIP.pack(node.term, lead, catch_up_to, is_single_member)
        for process in self._receivers:
            self._links.send_control(process, Kind.LEADERSHIP, payload)
        if is_single_member and not self.has_granted_reads:
            self.has_granted_reads = True
            self._links.send_control(
                Process.APPLY, Kind.LEADER_CONFIRMED, LEADER_CONFIRMED.pack(node.term, float("inf"))
            )
        if previous is not None and previous[:2] == current[:2]:
            return False
        if lead == NO_MEMBER:
            assert previous is not None
            self._logger.info(f"raft.node: {node.id:x} lost leader {previous[1]:x} at term {node.term}")
        else:
            self._leaders_seen += 1
            self.leader_since = self._now()
            self._logger.info(f"raft.node: {node.id:x} elected leader {lead:x} at term {node.term}")
        return True

    def revoke_read_grant(self) -> None:
        """Revokes the read grant at the next `announce`. Dependent work waits for `on_read_grant_returned`."""
        self._read_grant_from = NEVER

    def on_read_grant_returned(self) -> None:
        """Apply has acknowledged the latest revocation."""
        if self._announced is not None and not self._announced[3]:  # otherwise it was granted again meanwhile
            self.has_granted_reads = False

    def allow_read_grant(self, node: RawNode) -> None:
        """No change is pending, so a new read grant is allowed once the last entry is released to apply."""
        if self._read_grant_from == NEVER and not self.has_granted_reads:
            self._read_grant_from = node.last_index
