"""A client's work that must finish even if its caller is cancelled, such as revoking the lease of a lock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from kvorum.client.exceptions import Closed, EtcdError
from kvorum.client.interfaces import Deadline
from kvorum.client.settings import log
from kvorum.errors import Code

CLEANUP_TIMEOUT_S: Final = 2.0
"""How long closing a client waits for its cleanup."""


class Cleanup:
    """The layers of a client share one. A forked child gets a new one."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self.on_close: set[Callable[[], object]] = set()
        """Called when the client starts to close, while it can still send requests."""
        self.is_closing = False

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs it in a task of its own. To wait without cancelling that, use `result_of`."""
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        try:
            if not task.cancelled():
                task.result()
        except (EtcdError, TypeError, ValueError) as error:  # a caller that still waits gets it too
            log().info("a background request failed: %s", error)

    async def finish(self) -> None:
        """Waits for all tasks, including those that start meanwhile, and cancels the late ones."""
        self.is_closing = True
        while self.on_close:
            self.on_close.pop()()
        deadline = Deadline(CLEANUP_TIMEOUT_S)
        while self._tasks and not deadline.is_expired:
            await asyncio.wait(self._tasks, timeout=deadline.remaining_s)
        for task in self._tasks:
            task.cancel()


async def result_of[T](task: asyncio.Task[T]) -> T:
    """The result of a task that continues if the caller is cancelled. Raises Closed if the task was cancelled."""
    if not task.done():
        await asyncio.wait([task])
    if task.cancelled():
        raise Closed("the client is closed", Code.CANCELLED, maybe_applied=True)
    return task.result()


async def defer_cancellation(coroutine: Coroutine[Any, Any, None]) -> None:
    """Runs a bounded coroutine to its end, and only then raises a cancellation. anyio repeats one at every await."""
    if asyncio._get_running_loop() is None:  # a forked child unwinds its parent's stack
        return await coroutine
    task = asyncio.get_running_loop().create_task(coroutine)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation
    return task.result()
