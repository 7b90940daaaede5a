"""--drain-period=auto: a stopping worker drains only while its clients move to another proxy.

It cannot know whether a client can reach another proxy, so it accepts connections until it stops, and serves those who
return. Refusing them would also make gRPC back off for longer than the restart takes, and so miss this proxy when the
next one stops. Gateways learn from their pings to prefer another proxy, and load balancers from the health check.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Hashable
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.pb.clients_pb2 import ServerProcess
from kvorum.proxy.operator.siblings import DRAINING, LACKS_HOST, Siblings
from kvorum.server.clients.merge import UNRESPONSIVE_S

CONNECTION_S: Final = 0.025
"""Clients that wait for their turn are still served, whereas those that queue at a busy proxy can lose leases."""
POLL_S: Final = 0.25
RESTART_S: Final = 10.0
"""A proxy that has reported this recently may be back, and about to report again."""
NOTICE_S: Final = 1.5
"""From the signal to the first retirement. A gateway needs a ping, and a probe of a proxy that has just restarted."""
TRIAL_S: Final = 8.0
"""The interval at which returning clients are counted. It outlasts three health checks of a load balancer, and the
backoff of gRPC clients from the previous proxy of a rolling restart."""
FUTILE_FRACTION: Final = 0.9
"""If this many of the retired clients return, the drain only adds a reconnect."""
STORM_WINDOW_S: Final = 4.0
STORM_CONNECTIONS: Final = 40
"""The other proxies are in a reconnect storm if they have gained more connections than this in that time."""

Clients = Callable[[], Collection[Hashable]]
"""Returns the open connections of clients."""


async def drain_if_replaceable(
    siblings: Siblings | None,
    clients: Clients,
    drain: Callable[[float], asyncio.Future[None]],
    max_s: float,
    now: Callable[[], float],
    logger: Logger,
) -> None:
    """Returns when the worker should stop, within `max_s`. `drain` retires the connections over a period."""
    signaled_at = now()
    if siblings is None or not clients():
        logger.info("stopping without a drain", reason="no --credentials" if clients() else "no clients")
        return
    if (other := await _find_serving(siblings, now)) is None:
        logger.info("stopping without a drain", reason="the members list no other proxy that serves")
        return
    logger.info("another proxy serves", name=other.name, address=other.address)
    await asyncio.sleep(signaled_at + NOTICE_S - now())
    started_at = now()
    period_s = min(max(1, len(clients())) * CONNECTION_S, signaled_at + max_s - started_at)
    returns = _Returns(clients, period_s, started_at)
    arrivals = _Arrivals()
    draining = drain(period_s)
    try:
        # Clients that have returned may still be backing off from the other proxy, if that has just restarted.
        while not draining.done() or (clients() and now() < started_at + TRIAL_S):
            if not (others := _serving_workers(siblings, now())):
                logger.warn("ending the drain early: no other proxy serves")
                return
            arrivals.record(others, now())
            if returns.is_futile(now()):
                logger.info("ending the drain early: the clients return to this proxy")
                break
            siblings.poll()
            await asyncio.sleep(POLL_S)
    finally:
        draining.cancel()
    if clients() and arrivals.is_storm:
        logger.info("serving until the reconnect storm at another proxy is over")
    # The clients that remain here may still wait for their handshakes there, and would have no connection at all.
    while clients() and arrivals.is_storm and now() < signaled_at + max_s:
        siblings.poll()
        await asyncio.sleep(POLL_S)
        if not (others := _serving_workers(siblings, now())):
            return
        arrivals.record(others, now())


def _serving_workers(siblings: Siblings, now: float) -> list[ServerProcess]:
    """The other workers that serve. One that is not ready counts, so that an election does not end a drain."""
    recent = siblings.workers_since(now - UNRESPONSIVE_S)
    return [worker for worker in recent if not worker.has_stopped and worker.problem != DRAINING]


class _Arrivals:
    """The recent growth of the other proxies' connections."""

    def __init__(self) -> None:
        self._totals: deque[tuple[float, int]] = deque()

    def record(self, workers: list[ServerProcess], now: float) -> None:
        self._totals.append((now, sum(worker.connections for worker in workers)))
        while self._totals[0][0] < now - STORM_WINDOW_S:
            self._totals.popleft()

    @property
    def is_storm(self) -> bool:
        return bool(self._totals) and self._totals[-1][1] - self._totals[0][1] > STORM_CONNECTIONS


class _Returns:
    """Compares the new connections with those that a drain has retired in the same interval."""

    def __init__(self, clients: Clients, period_s: float, now: float) -> None:
        self._clients = clients
        self._period_s = period_s
        self._known = set(clients())
        self._total = len(self._known)
        self._counted_at = now

    def is_futile(self, now: float) -> bool:
        """Returns whether an interval has just ended in which nearly all retired clients came back."""
        elapsed_s = now - self._counted_at
        if elapsed_s < TRIAL_S:
            return False
        present = set(self._clients())
        returned = len(present - self._known)
        retired = self._total * elapsed_s / self._period_s
        self._known = present
        self._counted_at = now
        return returned >= FUTILE_FRACTION * retired


async def _find_serving(siblings: Siblings, now: Callable[[], float]) -> ServerProcess | None:
    """Only a new report counts: since an earlier one, that proxy may have been killed, or signaled with this one."""
    started_at, first_poll = now(), siblings.poll()
    await asyncio.wait([first_poll], timeout=POLL_S)
    while now() < started_at + UNRESPONSIVE_S:
        for worker in siblings.workers_since(started_at):
            if not worker.has_stopped and (not worker.problem or worker.problem.startswith(LACKS_HOST)):
                return worker
        recent = siblings.workers_since(started_at - RESTART_S)
        if first_poll.done() and all(worker.problem == DRAINING and not worker.has_stopped for worker in recent):
            break
        siblings.poll()
        await asyncio.sleep(POLL_S)
    return None
