"""A worker thread for building the few responses that would otherwise block a server's event loop."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, NoReturn, Protocol

SWITCH_INTERVAL_S: Final = 0.0002
"""How long the thread may hold the GIL while the event loop waits. Python's default would delay every loop iteration by
5 ms while the thread is busy."""


class RunInThread(Protocol):
    """Runs `work` in a thread, then calls `on_done` with its result in the event loop."""

    def __call__[T](self, work: Callable[[], T], on_done: Callable[[T], None]) -> None:
        """`work` must not touch state that the loop changes. An exception in it is fatal, as in the loop itself."""


class SideThread:
    """One thread, started on demand, that runs jobs in order.

    Its queue is unbounded: each user must limit itself to one job at a time, per connection or in total.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._executor: ThreadPoolExecutor | None = None
        self._closed = False

    def run[T](self, work: Callable[[], T], on_done: Callable[[T], None]) -> None:
        """See RunInThread. Does nothing after `close`, when the requesting clients are disconnected."""
        if self._closed:
            return
        if self._executor is None:
            sys.setswitchinterval(SWITCH_INTERVAL_S)
            self._executor = ThreadPoolExecutor(1, "side")
        # Not loop.run_in_executor: its two futures form a reference cycle that holds the result (200 KiB for a metrics
        # scrape), and servers must create none.
        self._executor.submit(self._run, work, on_done)

    def close(self) -> None:
        """Cancels queued work and waits for running work, so that nothing calls a closed loop."""
        self._closed = True
        if self._executor is not None:
            self._executor.shutdown(cancel_futures=True)
            self._executor = None

    def _run(self, work: Callable[[], Any], on_done: Callable[[Any], None]) -> None:
        try:
            result = work()
        except BaseException as error:
            self._loop.call_soon_threadsafe(_raise, error)
        else:
            self._loop.call_soon_threadsafe(on_done, result)


def _raise(error: BaseException) -> NoReturn:
    raise error
