"""The life cycle of a blocking client's event loop: started on demand, stopped on close, replaced after a fork."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

from kvorum.client.exceptions import Closed
from kvorum.errors import Code
from kvorum.runtime.platforms import after_fork

if TYPE_CHECKING:
    from kvorum.client.blocking.gevent_loop import GeventLoop
    from kvorum.client.blocking.loop_thread import LoopThread

T = TypeVar("T")


class Runner:
    """Runs coroutines for any number of threads."""

    def __init__(self, close: Callable[[], Coroutine[Any, Any, None]], forget: Callable[[], object]) -> None:
        """`close` runs before the loop stops. `forget` is called in a forked child, and returns the objects that must
        not be garbage-collected there."""
        self._close = close
        self._forget = forget
        self._lock = threading.Lock()
        self._thread: LoopThread | GeventLoop | None = None
        self._end: weakref.finalize[[], Runner] | None = None
        self.closed = False
        _RUNNERS.add(self)

    @property
    def here(self) -> bool:
        """Whether the caller runs in the loop's thread."""
        return self._thread is not None and self._thread.ident == threading.get_ident()

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. Raises Closed after `close`."""
        thread = self._thread
        if thread is None:
            try:
                thread = self._started()
            except BaseException:
                coroutine.close()
                raise
        return thread.run(coroutine)

    def each(self, items: AsyncIterator[T]) -> Iterator[T]:
        """Iterate over an asynchronous iterator."""
        try:
            while not isinstance(item := self.run(_next(items)), _End):
                yield item
        finally:
            aclose = getattr(items, "aclose", None)
            if aclose is not None and not self.closed:
                self.run(aclose())

    def close(self) -> None:
        """Stop the thread. Closing again does nothing."""
        with self._lock:
            self.closed = True
            thread, self._thread = self._thread, None
        if thread is not None:
            try:
                thread.run(self._close())
            finally:
                assert self._end is not None
                self._end()

    def _started(self) -> LoopThread | GeventLoop:
        with self._lock:
            if self.closed:
                raise Closed("the client is closed", Code.CANCELLED)
            if self._thread is None:
                self._thread = _start_loop()
                # This also stops an unclosed client, when it is collected or the interpreter exits.
                self._end = weakref.finalize(self, self._thread.stop)
            return self._thread

    def forked(self) -> None:
        """Reset in a forked child."""
        _FORSAKEN.append((self._thread, self._end, self._forget()))
        self._thread = self._end = None
        self._lock = threading.Lock()


def _start_loop() -> LoopThread | GeventLoop:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        from kvorum.client.blocking.gevent_loop import GeventLoop

        return GeventLoop()
    from kvorum.client.blocking.loop_thread import LoopThread

    return LoopThread()


class _End:
    """Marks the end of an iteration."""


async def _next(items: AsyncIterator[T]) -> T | _End:
    return await anext(items, _End())


_RUNNERS: Final[weakref.WeakSet[Runner]] = weakref.WeakSet()
_FORSAKEN: Final[list[object]] = []
"""Objects that a forked child must not use or collect: their sockets are shared with the parent."""


def _after_fork() -> None:
    for runner in list(_RUNNERS):
        runner.forked()


after_fork(_after_fork)
