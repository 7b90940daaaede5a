"""The pure core of the gateway's failure detection: decides when to probe an address, and when to move its clients.

Relayed data and the response to any probe show that a server is alive. The gateway closes its connections early only
while another server does better, because a reconnect does not help if all are slow or the gateway itself is cut off.
Time is counted in ticks, so that a pause of the gateway is not held against the servers.
"""

import math
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Final, Protocol

from kvorum.gateway.relay import Traffic

TICK_S: Final = 0.25

PING_TICKS: Final = 2
QUIET_TICKS: Final = 3
"""A server with clients is pinged at the first interval. After the second without a response or data, it is also probed
with a new connection, which works with any server."""

UNUSED_TICKS: Final = 20
"""Both intervals for a server without clients, unless it may be needed for a failover."""

SUSPECT_TICKS: Final = 3
UNRESPONSIVE_TICKS: Final = 7
GIVE_UP_TICKS: Final = 40
"""While a probe has no response: new clients prefer other servers, then the connections are closed if another server
responds, and finally they are closed in any case. The second step allows for a lost SYN, which costs a second."""

CONFIRM_TICKS: Final = 4
"""Another server must do better for this many consecutive ticks."""

SETTLE_TICKS: Final = 12
"""A server that was not ready must be ready for this long before it takes another's clients. After an election or an
outage, the others are about to recover too."""


class Rank(IntEnum):
    """The order in which addresses are tried for a new client."""

    HEALTHY = 0
    FULL = 1
    SUSPECT = 2
    NOT_READY = 3
    INACTIVE = 4
    UNRESPONSIVE = 5


class Target:
    """One address of the endpoint with this index."""

    def __init__(self, index: int, address: str) -> None:
        self.index = index
        self.address = address
        self.traffic = Traffic()
        self.dialing_clients = 0
        self.is_listed = True
        """Whether DNS still has the address. Otherwise it only serves the clients that it has."""
        self.is_active = True
        self.is_ready: bool | None = None
        """From the last response to a ping; None if the server does not support pings."""
        self.is_full = False
        self.seen_bytes = 0
        self.quiet_ticks = 0
        self.unanswered_ticks = 0
        self.worse_ticks = 0
        # These are tick numbers.
        self.pinged_at = 0
        self.retry_at = 0
        self.settled_at = 0

    @property
    def has_clients(self) -> bool:
        return bool(self.traffic.connections or self.dialing_clients)

    @property
    def rank(self) -> Rank:
        is_suspect = self.unanswered_ticks >= SUSPECT_TICKS
        if not self.is_active:
            return Rank.UNRESPONSIVE if is_suspect else Rank.INACTIVE
        if self.is_ready is False:
            return Rank.NOT_READY
        return Rank.SUSPECT if is_suspect else Rank.FULL if self.is_ready and self.is_full else Rank.HEALTHY


class Actions(Protocol):
    def ping(self, target: Target) -> None:
        """Sends a ping, unless one is in flight or the server does not support it."""

    def probe(self, target: Target) -> None:
        """Probes with a new connection, unless such a probe is in flight."""

    def evict(self, target: Target, reason: str) -> None:
        """Closes the target's connections, and sends the clients that are still dialing it elsewhere."""

    def report(self, target: Target, error: str) -> None:
        """The target was activated, was deactivated, or has failed a retry."""


class HealthMonitor:
    """`is_eligible` tests whether the endpoint with an index may get clients at all."""

    def __init__(self, actions: Actions, retry_delay_s: float, is_eligible: Callable[[int], bool]) -> None:
        self.targets: list[Target] = []
        self._actions = actions
        self._retry_ticks = math.ceil(retry_delay_s / TICK_S)
        self._is_eligible = is_eligible
        self._ticks = 0

    def set_addresses(self, index: int, addresses: Sequence[str]) -> None:
        known = {target.address: target for target in self.targets if target.index == index}
        for address, target in known.items():
            target.is_listed = address in addresses
        self.targets = [*self.targets, *(Target(index, address) for address in addresses if address not in known)]

    def candidates(self) -> list[Target]:
        """The targets that may get new clients."""
        return [target for target in self.targets if target.is_listed and self._is_eligible(target.index)]

    def on_ping_response(self, target: Target, is_ready: bool, is_full: bool = False) -> None:
        self.on_alive(target)
        target.is_ready, target.is_full = is_ready, is_full
        if not is_ready:
            target.settled_at = self._ticks + SETTLE_TICKS

    def on_alive(self, target: Target) -> None:
        target.quiet_ticks = target.unanswered_ticks = 0

    def on_probe_passed(self, target: Target) -> None:
        """Only this activates a target. Data does not, because a draining server accepts no new connections."""
        self.on_alive(target)
        if not target.is_active and self._may_retry(target):
            target.is_active = True
            self._actions.report(target, "")

    def on_dial_failed(self, target: Target, error: str) -> None:
        if target.is_active or self._ticks >= target.retry_at:
            target.is_active, target.retry_at = False, self._ticks + self._retry_ticks
            self._actions.report(target, error)

    def on_timeout(self, target: Target, error: str) -> None:
        """A busy server's accept queue may be full, so only `tick` deactivates a target for being unresponsive."""
        if not target.is_active:
            self.on_dial_failed(target, error)

    def tick(self) -> None:
        self._ticks += 1
        for target in self.targets:
            if target.seen_bytes != target.traffic.received_bytes:
                target.seen_bytes = target.traffic.received_bytes
                self.on_alive(target)
            target.quiet_ticks += 1
            target.unanswered_ticks += bool(target.unanswered_ticks)
        is_urgent = any(
            (target.unanswered_ticks and (target.is_active or target.has_clients))
            or (target.is_ready is False and target.has_clients)
            for target in self.targets
        )
        responsive = [other for other in self.candidates() if other.is_active and other.quiet_ticks <= QUIET_TICKS + 1]
        for target in self.targets:
            self._evict_if_failed(target, responsive)
            self._send_probes(target, is_urgent)

    def _may_retry(self, target: Target) -> bool:
        return self._ticks >= target.retry_at or all(other.rank is not Rank.HEALTHY for other in self.candidates())

    def _send_probes(self, target: Target, is_urgent: bool) -> None:
        if not target.is_active and self._may_retry(target):
            ping_ticks = quiet_ticks = PING_TICKS
            is_due = self._ticks >= target.retry_at
        elif not target.is_active and not target.has_clients:
            return
        elif is_urgent or target.has_clients or target.is_ready is False:
            ping_ticks, quiet_ticks, is_due = 1 if is_urgent else PING_TICKS, QUIET_TICKS, False
        else:
            ping_ticks, quiet_ticks, is_due = UNUSED_TICKS, UNUSED_TICKS + 1, False
        if self._ticks >= target.pinged_at + ping_ticks:
            target.pinged_at = self._ticks
            self._actions.ping(target)
        if is_due or target.quiet_ticks >= quiet_ticks:
            target.unanswered_ticks = target.unanswered_ticks or 1
            self._actions.probe(target)

    def _evict_if_failed(self, target: Target, responsive: Sequence[Target]) -> None:
        if target.unanswered_ticks >= SUSPECT_TICKS:
            is_worse = any(other is not target for other in responsive)
        else:
            is_worse = target.is_ready is False and any(
                other.is_ready and self._ticks >= other.settled_at for other in responsive
            )
        target.worse_ticks = target.worse_ticks + 1 if is_worse else 0
        is_confirmed = target.worse_ticks >= CONFIRM_TICKS
        if target.unanswered_ticks >= (UNRESPONSIVE_TICKS if is_confirmed else GIVE_UP_TICKS):
            reason = "no data and no response to probes"
            # A client that gets this target as the last resort has its own timeout.
            target.unanswered_ticks, target.worse_ticks = SUSPECT_TICKS, 0
            if target.is_active:
                self.on_dial_failed(target, reason)
        elif is_confirmed and target.is_ready is False:
            reason = "it cannot reach a leader, and another endpoint can"
        else:
            return
        if target.has_clients:
            self._actions.evict(target, reason)
