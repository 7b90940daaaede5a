"""The event loop of blocking clients in a program that gevent or eventlet has patched.

There a thread is a greenlet, and asyncio allows one running loop per OS thread, so all clients share one loop.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Callable
from contextvars import Context, ContextVar
from importlib import import_module
from typing import Any, Final, NamedTuple, cast
from weakref import WeakSet

from kvorum.client import forks
from kvorum.client.blocking.loop_thread import STOP_TIMEOUT_S, LoopRunner, TransientExecutor

_client_tasks: Final[ContextVar[WeakSet[asyncio.Task[Any]]]] = ContextVar("client_tasks")
"""The tasks of the client whose code is running. Closing a client cancels only these."""


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> asyncio.Task[Any]:
    task: asyncio.Task[Any] = asyncio.Task(coroutine, loop=loop, **options)
    if (tasks := _client_tasks.get(None)) is not None:  # the garbage collector closes generators in any context
        tasks.add(task)
    return task


class GreenLibrary(NamedTuple):
    name: str
    selector: Callable[[], selectors.BaseSelector]
    spawn: Callable[[Callable[[], None]], object]
    current: Callable[[], object]
    hub: Callable[[], Any]
    """Returns the greenlet that schedules the others."""
    raise_in_main: Callable[[BaseException], object]


class _Selector:
    """A forked child inherits the loop's greenlet, which waits here. It must neither continue nor unwind."""

    def __init__(self, library: GreenLibrary) -> None:
        self._selector, self._hub = library.selector(), library.hub
        self.is_inherited = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._selector, name)

    def select(self, timeout: float | None = None) -> Any:
        ready = self._selector.select(timeout)
        while self.is_inherited:
            self._hub().switch()
        return ready


class _SharedLoop:
    def __init__(self, library: GreenLibrary) -> None:
        if asyncio._get_running_loop() is not None:
            raise RuntimeError(
                f"under {library.name}, Client cannot run beside another asyncio event loop: use AsyncClient"
            )
        self.clients = 0
        self.library = library
        self._selector = _Selector(library)
        self.loop = asyncio.SelectorEventLoop(cast("selectors.BaseSelector", self._selector))
        self.loop.set_default_executor(TransientExecutor(library.spawn))
        self.loop.set_task_factory(_create_task)
        self._thread_id = threading.get_native_id()
        forks.register(self)
        self.greenlet = library.spawn(self._run)
        _loops_by_thread[self._thread_id] = self

    def _after_fork(self) -> object:
        _loops_by_thread.clear()
        self._selector.is_inherited = True
        for descriptor in list(self._selector.get_map() or ()):
            self._selector.unregister(descriptor)
        return self

    def _run(self) -> None:
        try:
            while self.clients and not self._selector.is_inherited:
                try:
                    self.loop.run_forever()
                except (KeyboardInterrupt, SystemExit) as error:
                    # A signal handler has run in this greenlet. The program gets the error, and can still release.
                    self.library.raise_in_main(error)
        finally:
            if _loops_by_thread.get(self._thread_id) is self:
                del _loops_by_thread[self._thread_id]
            self.loop.close()


_loops_by_thread: Final[dict[int, _SharedLoop]] = {}


class GreenLoop(LoopRunner):
    """One client's use of the shared loop; the counterpart of `LoopThread`."""

    def __init__(self, library: GreenLibrary) -> None:
        self._shared = _loops_by_thread.get(threading.get_native_id()) or _SharedLoop(library)
        self._shared.clients += 1
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        context = Context()
        context.run(_client_tasks.set, self._tasks)
        super().__init__(self._shared.loop, context)

    @property
    def ident(self) -> int:
        """What the patched `threading.get_ident` returns inside the loop."""
        return id(self._shared.greenlet)

    def stop(self) -> None:
        """Cancel this client's tasks. The loop exits with its last client."""
        if self._stopped or self._loop.is_closed():
            return
        self._stopped = True
        detached = threading.Event()
        self._loop.call_soon_threadsafe(self._loop.create_task, self._detach(detached), context=self._context)
        # The garbage collector may call this in a greenlet that must not block.
        if self._shared.library.current() not in (self._shared.greenlet, self._shared.library.hub()):
            detached.wait(STOP_TIMEOUT_S + 1.0)

    async def _detach(self, detached: threading.Event) -> None:
        self._fail_queued_jobs()
        cancelled = [task for task in self._tasks if task is not asyncio.current_task() and task.cancel()]
        if cancelled:
            await asyncio.wait(cancelled, timeout=STOP_TIMEOUT_S)
        self._shared.clients -= 1
        self._loop.stop()  # it is run again if clients remain
        detached.set()


def eventlet_loop() -> GreenLoop:
    eventlet, hubs = import_module("eventlet"), import_module("eventlet.hubs")

    def raise_in_main(error: BaseException) -> None:
        hub = hubs.get_hub()
        hub.schedule_call_global(0, hub.greenlet.parent.throw, error)

    selector = import_module("eventlet.green.selectors").SelectSelector
    return GreenLoop(
        GreenLibrary(
            "eventlet", selector, eventlet.spawn, eventlet.getcurrent, lambda: hubs.get_hub().greenlet, raise_in_main
        )
    )
