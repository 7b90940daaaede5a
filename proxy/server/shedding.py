"""Closes the connections of a worker that reaches no member, so that its clients move to another proxy.

A load balancer cannot detect that state, because the proxy still accepts connections.

New connections are rejected in two ways, in turns. A failed handshake makes a gRPC client try its next address, but
each one lengthens its backoff, up to two minutes. A handshake that completes and is followed by a GOAWAY resets the
backoff, but some clients then dial the same address again.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.base.upstream.prober import HealthProber
from kvorum.base.upstream.stall import TICK_S
from kvorum.base.wire.server import Server

FAILING_S: Final = 2.0
"""gRPC backs off for 1 s and then for 1.6 s, give or take a fifth. So at most two handshakes in a row fail."""
PERIOD_S: Final = 6.0
"""The rest of the period is longer than such a backoff, so that no client misses it."""


async def shed_while_unreachable(
    server: Server, probers: Callable[[], Sequence[HealthProber]], after_s: float, logger: Logger
) -> None:
    """Runs until it is cancelled. One reachable cluster suffices, even without a quorum: it serves some reads."""
    shed_s = 0.0
    while True:
        await asyncio.sleep(TICK_S)
        is_unreachable = all(prober.unreachable_ticks * TICK_S >= after_s for prober in probers())
        shed_s = shed_s + TICK_S if server.is_shedding else 0.0
        server.resets_backoff = shed_s % PERIOD_S >= FAILING_S
        if is_unreachable and not server.is_shedding:
            logger.error("no member is reachable; closing client connections", connections=server.connections_open)
            server.shed()
        elif server.is_shedding and not is_unreachable:
            logger.info("a member is reachable; accepting clients again")
            server.is_shedding = False
