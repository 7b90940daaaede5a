"""Announces leadership from raft to the member's other processes, and maintains the leader lease.

Raft issues its own ReadIndex requests for two purposes: once at startup, to find the index that the member must apply
before serving, and at every tick on the leader, to confirm leadership (`LEADER_CONFIRMED`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvorum.node.config import Config
from kvorum.node.links.frames import LEADER_CONFIRMED, LEADERSHIP, READ_INDEX, Kind, Process
from kvorum.node.links.link import Streams
from kvorum.node.raft.core import NOBODY, RawNode
from kvorum.node.raft.read_context import OWN, ReadContext
from kvorum.telemetry.log import Logger

NEVER: Final = (1 << 64) - 1
"""An index that is never reached."""

MAX_OWN_READS: Final = 64
"""Limit on internal ReadIndex requests in flight; without a quorum the oldest is dropped."""

NEAR_S: Final = 0.0015
NEAR_MEMORY_S: Final = 600.0
"""A quorum is near if it has recently confirmed the leader this fast. Slower samples show load rather than distance."""


class Leadership:
    """The leadership state last announced to apply and the fronts, and the grant of local reads.

    In a single-member cluster the grant lets apply serve linearizable reads without ReadIndex. It is revoked, and apply
    acknowledges that, before another member can vote.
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
        self._links = links
        self._receivers = (Process.APPLY, *fronts)
        self._now = now
        self._logger = logger
        # A follower's timeout starts when it hears from the leader, but counts whole ticks on a possibly fast clock.
        self._lease_s = config.election_timeout_s - 2 * config.heartbeat_interval_s
        self._told: tuple[int, int, int, bool] | None = None  # term, leader, catch_up_to, solo
        self._catch_up_to: int | None = None
        self._asked: dict[int, tuple[float, int]] = {}  # request number -> (send time, term as leader)
        self._number = 0
        self._grant_from = 0  # no grant before this entry is released to apply
        self.granted = False
        """Apply holds the grant."""
        self.leaders_seen = 0
        self.leader_since = 0.0
        self._near_until = 0.0
        self._outage_until: dict[int, float] = {}

    def is_quorum_near(self) -> bool:
        """Whether the network round trip from this leader to a quorum is short."""
        return self._now() < self._near_until

    def on_unreachable(self, member: int) -> None:
        """The quorum may consist of other members now. A member that stays down is reported at every heartbeat, and
        only the first report is news."""
        now = self._now()
        if now >= self._outage_until.get(member, now):
            self._near_until = 0.0
        self._outage_until[member] = now + self._lease_s

    def must_ask(self, node: RawNode) -> bool:
        """Whether there is a leader but the catch-up index is still unknown."""
        return self._catch_up_to is None and node.lead != NOBODY and not self._asked

    def tick(self, node: RawNode) -> None:
        """Retries, because earlier requests may be lost."""
        if node.lead != NOBODY and (self._catch_up_to is None or (node.leads and not node.is_alone())):
            self.ask(node)

    def ask(self, node: RawNode) -> None:
        """Sends a ReadIndex request that serves both purposes."""
        self._number += 1
        if len(self._asked) >= MAX_OWN_READS:
            del self._asked[next(iter(self._asked))]
        self._asked[self._number] = (self._now(), node.term if node.leads else 0)
        node.read_index(self._context.pack(self._number | OWN))

    def on_read_index(self, node: RawNode, index: int, context: bytes) -> None:
        """Handles a ReadIndex response: `index` covers every entry that was committed before the request."""
        number = self._context.number(context)
        if number is None:
            return  # from an earlier generation
        if not number & OWN:
            self._links.send_control(Process.APPLY, Kind.READ_INDEX, READ_INDEX.pack(number, index))
            return
        asked = self._asked.pop(number & ~OWN, None)
        if asked is None:
            return
        asked_at, term = asked
        if self._catch_up_to is None:
            self._catch_up_to = index
        if node.leads and term == node.term and node.lead_transferee == NOBODY and not node.is_alone():
            if self._now() - asked_at < NEAR_S:
                self._near_until = asked_at + NEAR_MEMORY_S
            until = asked_at + self._lease_s
            self._links.send_control(Process.APPLY, Kind.LEADER_CONFIRMED, LEADER_CONFIRMED.pack(term, until))

    def announce(self, node: RawNode, handed: int) -> bool:
        """Announces any change; `handed` is the last index released to apply. Returns True for a new leader or term."""
        lead = node.lead
        before = self._told
        if before is None and lead == NOBODY:
            return False
        if before == (node.term, lead, self._catch_up_to, False) and len(node.progress) > 1:
            return False
        solo = node.leads and handed >= self._grant_from and node.is_alone() and node.committed_in_term
        if solo and not self.granted and self._catch_up_to is not None:
            # A removed voter may have responded to clients for entries that apply has not executed yet.
            self._catch_up_to = max(self._catch_up_to, handed)
        catch_up_to = NEVER if self._catch_up_to is None else self._catch_up_to
        now = (node.term if lead != NOBODY else 0, lead, catch_up_to, solo)
        if now == before:
            return False
        self._told = now
        payload = LEADERSHIP.pack(node.term, lead, catch_up_to, solo)
        for process in self._receivers:
            self._links.send_control(process, Kind.LEADERSHIP, payload)
        if solo and not self.granted:
            self.granted = True
            self._links.send_control(
                Process.APPLY, Kind.LEADER_CONFIRMED, LEADER_CONFIRMED.pack(node.term, float("inf"))
            )
        if before is not None and before[:2] == now[:2]:
            return False
        if lead == NOBODY:
            assert before is not None
            self._logger.info(f"raft.node: {node.id:x} lost leader {before[1]:x} at term {node.term}")
        else:
            self.leaders_seen += 1
            self.leader_since = self._now()
            self._logger.info(f"raft.node: {node.id:x} elected leader {lead:x} at term {node.term}")
        return True

    def take_grant_back(self) -> None:
        """Revokes the grant at the next `announce`. Dependent work waits for `grant_returned`."""
        self._grant_from = NEVER

    def grant_returned(self) -> None:
        """Apply has acknowledged the latest revocation."""
        if self._told is not None and not self._told[3]:  # otherwise it was granted again meanwhile
            self.granted = False

    def allow_grant(self, node: RawNode) -> None:
        """No change is pending, so a new grant is allowed once the last entry is released to apply."""
        if self._grant_from == NEVER and not self.granted:
            self._grant_from = node.last_index
