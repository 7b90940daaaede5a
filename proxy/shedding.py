"""Closes the connections of a worker that reaches no member, so that its clients move to another proxy.

A load balancer cannot detect that state, because the proxy still accepts connections.
"""

import asyncio
from collections.abc import Callable, Sequence

from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.stall import TICK_S
from kvorum.base.wire.server import Server


async def shed_while_unreachable(
    server: Server, probers: Callable[[], Sequence[HealthProber]], after_s: float, logger: Logger
) -> None:
    """Runs until it is cancelled. One reachable cluster suffices, even without a quorum: it serves some reads."""
    while True:
        await asyncio.sleep(TICK_S)
        is_unreachable = all(prober.unreachable_ticks * TICK_S >= after_s for prober in probers())
        if is_unreachable and not server.is_shedding:
            logger.error("no member is reachable; closing client connections", connections=server.connections_open)
            server.shed()
        elif server.is_shedding and not is_unreachable:
            logger.info("a member is reachable; accepting clients again")
            server.is_shedding = False
