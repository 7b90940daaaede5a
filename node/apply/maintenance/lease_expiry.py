"""Proposes the revocations and checkpoints of all keyspaces' leases, and the sweeps of expired v2 keys.

A keep-alive can wait for a parked request, and hold up the renewals that follow it on the same stream. So a lease that
comes due while its keyspace has parked requests expires only after those, and after a grace period in which such
renewals arrive. Its revocation would have been parked behind them anyway.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from kvorum.node.apply.host.host import Host
from kvorum.node.apply.leadership import Leadership
from kvorum.node.apply.machine.keyspace_machine import KeyspaceMachine
from kvorum.node.apply.machine.named import NamedKeyspace
from kvorum.node.apply.machine.state_machine import StateMachine
from kvorum.node.apply.maintenance.internal_proposals import InternalProposals
from kvorum.node.apply.maintenance.scheduler import BackgroundJob
from kvorum.node.apply.metrics import ApplyMetrics

MAX_EXPIRING_KEYSPACES: Final = 64

MAX_GRACE_S: Final = 2.0
"""The grace period is as long as the request was parked, up to this limit. A client reopens a stream within 1 s."""


@dataclass(eq=False)
class LeaseExpiry(BackgroundJob):
    """The loop calls `expire` itself, because it knows whether keep-alives are waiting."""

    machine: StateMachine
    leadership: Leadership
    proposals: InternalProposals
    metrics: ApplyMetrics
    host: Host

    def __post_init__(self) -> None:
        self._deadlines: dict[NamedKeyspace, float] = {}  # `Lessor.due_s`
        self._recently_parked: dict[KeyspaceMachine, dict[float, float]] = {}  # time of parking -> end of its grace

    def on_keyspace_changed(self, keyspace: NamedKeyspace, now: float) -> None:
        self.update_deadline(keyspace, now)

    def on_keyspace_deleted(self, keyspace: NamedKeyspace) -> None:
        self._deadlines.pop(keyspace, None)

    def update_deadline(self, keyspace: NamedKeyspace, now: float) -> None:
        keyspace.lessor.advance_clock(now)
        self._deadlines.pop(keyspace, None)
        if (due_s := keyspace.lessor.due_s) != inf:
            self._deadlines[keyspace] = due_s

    def expire(self, now: float) -> None:
        """Proposes what is due. The responses trigger the next call."""
        machine = self.machine
        if machine.parking.queues or self._recently_parked:
            self._track_parked(now)
        self._propose(machine.default, now)
        if machine.keyspaces.named:
            self._expire_named(now)
        v2 = machine.cluster.v2
        if v2 is not None and self.leadership.is_primary and (body := v2.sweep_request(self.host.wall_ns())):
            self.proposals.sweep_v2(body, now)

    def _track_parked(self, now: float) -> None:
        """Extends the grace period of each keyspace's first parked request, and forgets the periods that are over."""
        tracked = self._recently_parked
        for keyspace, queue in self.machine.parking.queues.items():
            parked_at = queue.requests[0].parked_at
            tracked.setdefault(keyspace, {})[parked_at] = now + min(MAX_GRACE_S, now - parked_at)
        for keyspace, periods in list(tracked.items()):
            tracked[keyspace] = {parked_at: until for parked_at, until in periods.items() if until >= now}
            if not tracked[keyspace]:
                del tracked[keyspace]

    def _expire_named(self, now: float) -> None:
        for keyspace in self.machine.keyspaces.take_renewed():
            self.update_deadline(keyspace, now)
        lease_time = self.machine.default.lessor.lease_time()
        budget = MAX_EXPIRING_KEYSPACES
        for keyspace in [keyspace for keyspace, due_s in self._deadlines.items() if due_s <= lease_time]:
            budget -= self._propose(keyspace, now)
            self.update_deadline(keyspace, now)
            if not budget:
                break

    def _propose(self, keyspace: KeyspaceMachine, now: float) -> bool:
        """Returns whether a lease has expired."""
        delay_s = now - min(self._recently_parked.get(keyspace, ()), default=now)
        if expired := keyspace.lessor.take_expired(now, keyspace.has_parked_change_of, delay_s):
            self.proposals.revoke_leases(expired, keyspace.address)
            self.metrics.expired_leases += len(expired)
        if checkpoints := keyspace.lessor.checkpoints(now):
            self.proposals.checkpoint_leases(checkpoints, keyspace.address)
        return bool(expired)
