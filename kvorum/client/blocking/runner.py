"""The life cycle of a blocking client's event loop: started on demand, stopped on close, replaced after a fork."""

from __future__ import annotations

import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from kvorum.client import forks
from kvorum.client.exceptions import Closed, Unavailable
from kvorum.client.interrupts import Undo
from kvorum.errors import Code

if TYPE_CHECKING:
    from kvorum.client.blocking.green_loop import GreenLoop
    from kvorum.client.blocking.loop_thread import LoopThread


class Forked(Unavailable):
    """A greenlet was waiting for a call when the process forked. The call continues only in the parent."""


class Runner:
    def __init__(self, close: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """`close` runs before the loop stops."""
        self._close = close
        self._lock = threading.RLock()  # a signal handler may use the client
        self._thread: LoopThread | GreenLoop | None = None
        self._finalizer: weakref.finalize[[], Runner] | None = None
        self.closed = False
        forks.register(self)

    @property
    def in_loop_thread(self) -> bool:
        forks.check()
        return self._thread is not None and self._thread.ident == threading.get_ident()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. Raises Closed after `close`."""
        forks.check()
        thread = self._thread
        if thread is None or self.closed:
            try:
                thread = self._ensure_started()
            except BaseException:
                coroutine.close()
                raise
        return thread.run(coroutine)

    def acquire[T](self, start: Callable[[Undo], Coroutine[Any, Any, T]]) -> T:
        """Run an operation that takes resources. They are given back unless this method returns."""
        undo = Undo()
        try:
            return self.run(start(undo))
        except BaseException:
            self.undo(undo)
            raise

    def undo(self, undo: Undo, *, wait: bool = True) -> None:
        """Run its steps in the loop. `wait` gives their requests a moment, since the program may be about to exit."""
        forks.check()
        if not undo.is_inherited and (self._thread is not None or undo.has_steps):
            with suppress(Closed):  # a closed client renews nothing
                (self._thread or self._ensure_started()).undo(undo, wait=wait)

    def iterate[T](self, items: AsyncIterator[T]) -> Iterator[T]:
        try:
            while not isinstance(item := self.run(_next_or_end(items)), _EndOfIteration):
                yield item
        finally:
            aclose = getattr(items, "aclose", None)
            if aclose is not None and not self.closed:
                self.run(aclose())

    def close(self) -> None:
        """Stop the thread. Closing again does nothing."""
        forks.check()
        with self._lock:
            self.closed = True
            thread = self._thread
        if thread is not None:
            try:
                with suppress(Closed):  # another call has stopped the loop
                    thread.run(self._close())
            finally:
                thread.stop()
            self._thread = None  # last, so that an interrupted call can be repeated
            if self._finalizer is not None:
                self._finalizer.detach()

    def _ensure_started(self) -> LoopThread | GreenLoop:
        with self._lock:
            if self.closed:
                raise Closed("the client is closed", Code.CANCELLED)
            if self._thread is None:
                self._thread = _start_loop()
                # This also stops an unclosed client, when it is collected or the interpreter exits.
                self._finalizer = weakref.finalize(self, self._thread.stop)
            return self._thread

    def _after_fork(self) -> object:
        thread, self._thread = self._thread, None
        self._lock = threading.RLock()
        if self._finalizer is not None:
            self._finalizer.detach()
        if thread is not None:
            thread.fail_waiting_jobs(Forked("the call continues in the parent process", Code.UNAVAILABLE, "", True))
        return thread


def run_across_forks[T](run: Callable[[Coroutine[Any, Any, T]], T], start: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Runs a wait that changes nothing. A greenlet that a forked child inherits starts it again there."""
    while True:
        try:
            return run(start())
        except Forked:
            continue


def _start_loop() -> LoopThread | GreenLoop:
    if forks.uses_gevent():
        from kvorum.client.blocking.gevent_loop import GeventLoop

        return GeventLoop()
    if forks.uses_eventlet():
        from kvorum.client.blocking.green_loop import eventlet_loop

        return eventlet_loop()
    from kvorum.client.blocking.loop_thread import LoopThread

    return LoopThread()


class _EndOfIteration:
    """Marks the end of an iteration."""


async def _next_or_end[T](items: AsyncIterator[T]) -> T | _EndOfIteration:
    return await anext(items, _EndOfIteration())
