"""An iterator that survives the cancellation of a wait. A generator would end there, as if it had no more items."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import suppress

from kvorum.client import forks


class Feed[T](AsyncIterator[T], forks.Checked):
    """Advances a generator in a task of its own. `start` creates the generator, and again after an error or a fork."""

    _step: asyncio.Task[Exception | None] | None = None

    def __init__(self, start: Callable[[], AsyncGenerator[T]]) -> None:
        self._start = start
        self._source: AsyncGenerator[T] | None = None
        self._has_ended = False
        self.ready: deque[T] = deque()
        """The next item, once it has arrived."""
        forks.register(self)

    async def __anext__(self) -> T:
        if not await self.fill():
            raise StopAsyncIteration
        return self.ready.popleft()

    async def fill(self) -> bool:
        """Waits until `ready` has an item. Returns False at the end."""
        while not self.ready and not self._has_ended:
            self._source = self._source or self._start()
            step = self._step = self._step or asyncio.create_task(_advance(self._source, self.ready))
            await asyncio.wait([step])
            if self._step is not step:
                continue
            self._step = None
            if step.cancelled():
                self._source = None
            elif isinstance(error := step.result(), StopAsyncIteration):
                self._has_ended = True
            elif error is not None:
                self._source = None
                raise error
        return bool(self.ready)

    async def aclose(self) -> None:
        self._has_ended = True
        self.ready.clear()
        if self._step is not None and self._step.cancel():
            await asyncio.wait([self._step])
        if self._source is not None:
            await self._source.aclose()

    def _after_fork(self) -> object:
        if self.ready or self._step is None:
            step, self._step = self._step, None
            return step, self._source  # it rests at a yield, and its watch reconnects
        inherited, self._source, self._step = (self._source, self._step), None, None
        return inherited

    def __del__(self) -> None:
        if self._step is not None:
            with suppress(RuntimeError):  # the loop has closed
                self._step.get_loop().call_soon_threadsafe(self._step.cancel)


async def _advance[T](source: AsyncGenerator[T], ready: deque[T]) -> Exception | None:
    """Returns the error instead of raising it, because the feed may be dropped before it asks."""
    try:
        ready.append(await anext(source))
    except Exception as error:
        return error
    return None
