"""Determines whether all workers have become ready, since a health check reaches only one of them."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from kvorum.base.telemetry.series import MetricValues

READY_WORKERS: Final = "kvorum_grpc_proxy_ready_workers"
POLL_S: Final = 0.1
WAIT_S: Final = 0.8
"""Less than the usual timeout of a health check."""


class Readiness:
    """`metrics` returns the sums over all workers."""

    def __init__(self, workers: int, metrics: Callable[[], Awaitable[MetricValues]]) -> None:
        self._workers = workers
        self._metrics = metrics
        self.is_reached = False
        """It stays set: calls wait for a worker that restarts."""

    async def wait(self) -> bool:
        """Waits briefly, and returns whether the proxy is ready."""
        now = asyncio.get_running_loop().time
        deadline = now() + WAIT_S
        while (await self._metrics())[READY_WORKERS] < self._workers:
            if now() >= deadline:
                return False
            await asyncio.sleep(POLL_S)
        self.is_reached = True
        return True
