"""Aggregates metrics across proxy workers, since a scrape or health check reaches only one of them.

Each worker listens on a Unix socket in the run directory and sends its metrics as JSON on every connection.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import orjson

from kvorum.base.telemetry.series import MetricValues, sum_metrics
from kvorum.proxy.metrics.definitions import Measure

TIMEOUT_S: Final = 2.0
MAX_RESPONSE_BYTES: Final = 16 * 1024 * 1024

READY_WORKERS: Final = "kvorum_grpc_proxy_ready_workers"
READY_POLL_S: Final = 0.1
READY_WAIT_S: Final = 0.8
"""Less than the usual timeout of a health check."""


class WorkerMetrics:
    """The metrics exchange of worker `index` of `count`. `run_dir` is None with a single worker."""

    def __init__(self, run_dir: str | None, index: int, count: int, measure: Measure) -> None:
        self._run_dir = run_dir
        self._index = index
        self._count = count
        self._measure = measure
        self._server: asyncio.Server | None = None
        self.all_ready = False
        """It stays set: calls wait for a worker that restarts."""

    async def open(self) -> None:
        if self._run_dir is not None:
            path = Path(self._path(self._index))
            path.unlink(missing_ok=True)  # left by this worker's predecessor
            self._server = await asyncio.start_unix_server(self._serve, str(path))

    def close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def metrics(self) -> MetricValues:
        """The sums over all workers that respond in time."""
        others = [self._fetch(index) for index in range(self._count) if index != self._index]
        responses = await asyncio.gather(*others)
        parts = [self._measure(), *(part for part in responses if part is not None)]
        return {**sum_metrics(parts), "kvorum_grpc_proxy_workers": len(parts)}

    async def wait_until_ready(self) -> bool:
        """Waits briefly, and returns whether all workers have become ready."""
        now = asyncio.get_running_loop().time
        deadline = now() + READY_WAIT_S
        while (await self.metrics())[READY_WORKERS] < self._count:
            if now() >= deadline:
                return False
            await asyncio.sleep(READY_POLL_S)
        self.all_ready = True
        return True

    def _path(self, index: int) -> str:
        return f"{self._run_dir}/figures-{index}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(orjson.dumps(self._measure()))
        writer.close()

    async def _fetch(self, index: int) -> MetricValues | None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reader, writer = await asyncio.open_unix_connection(self._path(index), limit=MAX_RESPONSE_BYTES)
                try:
                    values: MetricValues = orjson.loads(await reader.read())
                finally:
                    writer.close()
        except OSError, TimeoutError, orjson.JSONDecodeError:
            return None  # it is restarting; a metric shows how many workers reported
        return values
