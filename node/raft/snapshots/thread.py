"""The worker thread that keeps blocking snapshot I/O out of raft's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from kvorum.node.raft.snapshots.receiver import DoneCallback


class WorkerThread:
    """A single worker thread that runs jobs in order and calls `done` in the event loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._executor = ThreadPoolExecutor(1, name)

    def __call__(self, work: Callable[[], None], done: DoneCallback) -> None:
        def on_finished(future: Future[None]) -> None:
            if not future.cancelled():
                self._loop.call_soon_threadsafe(done, future.exception())

        self._executor.submit(work).add_done_callback(on_finished)

    def close(self) -> None:
        """Waits for the running job and drops queued ones without callbacks. Call it in the event loop."""
        self._executor.shutdown(cancel_futures=True)
