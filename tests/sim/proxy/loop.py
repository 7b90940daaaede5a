"""The asyncio event loop of one simulated process, and the patches that make asyncio code repeat exactly."""

from __future__ import annotations

import asyncio
import random
import secrets
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.wire.accepted_protocol import AcceptedProtocol
from kvorum.base.wire.admission.accounts import Account
from kvorum.base.wire.client import Channel
from kvorum.base.wire.grpc.client_protocol import ClientProtocol
from kvorum.base.wire.grpc.server_protocol import GrpcProtocol
from kvorum.proxy.forward.calls import Relay
from tests.sim.clock import MemberClock, Scheduler
from tests.sim.proxy.sockets import Host
from tests.sim.worker import Worker


class SimulatedLoop(asyncio.AbstractEventLoop):
    """Runs callbacks in the iterations of a `Worker`. Exceptions that nothing handles go to `on_error`."""

    def __init__(self, worker: Worker, clock: MemberClock, host: Host, on_error: Callable[[BaseException], None]):
        self.worker, self.host = worker, host
        self.time = worker.now
        self.getaddrinfo, self.create_connection = host.getaddrinfo, host.create_connection
        self._clock = clock
        self._on_error = on_error
        self._ready: list[asyncio.Handle] = []
        self._tasks: dict[asyncio.Task, None] = {}
        self._is_killed = False
        self.check_step: Callable[[], None] = lambda: None
        """Called after each iteration."""
        worker.iterate = partial(self._step, worker.iterate)

    def _step(self, iterate: Callable[[], None]) -> None:
        if not self._is_killed:
            self.run(iterate)
            try:
                self.check_step()
            except AssertionError as error:
                self.call_exception_handler({"exception": error})

    def run(self, function, *args):
        """Calls the function now, with this as the running loop."""
        previous = asyncio._get_running_loop()
        # From Python 3.14 on, a thread has one current task for all its loops, and no other task can run inside it.
        if task := previous and asyncio.current_task(previous):
            asyncio._leave_task(previous, task)
        asyncio._set_running_loop(self)
        try:
            return function(*args)
        finally:
            asyncio._set_running_loop(previous)
            if task:
                asyncio._enter_task(previous, task)

    def spawn(self, coroutine) -> asyncio.Task:
        """Starts a task that nothing awaits."""
        task = self.create_task(coroutine)
        task.add_done_callback(lambda _: task.cancelled() or task.result())
        return task

    def kill(self) -> None:
        """The process dies. Its tasks are unwound now, without a network: the garbage collector would do that at a
        time that the seed does not decide."""
        self._is_killed = True
        self.host.disconnect()
        while self._tasks:
            for task in list(self._tasks):
                task.cancel()
            self.run(self._run_ready)

    def _run_ready(self) -> None:
        ready, self._ready = self._ready, []
        for handle in ready:
            if not handle.cancelled():
                handle._run()

    def _enqueue(self, handle: asyncio.Handle) -> asyncio.Handle:
        if not handle.cancelled():
            if not self._ready and not self._is_killed:
                self.worker.post(self._run_ready)
            self._ready.append(handle)
        return handle

    # asyncio.AbstractEventLoop

    def call_soon(self, callback, *args, context=None):
        return self._enqueue(asyncio.Handle(callback, args, self, context))

    def call_later(self, delay, callback, *args, context=None):
        return self.call_at(self._clock() + delay, callback, *args, context=context)

    def call_at(self, when, callback, *args, context=None):
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._clock.call_after(max(0.0, when - self._clock()), partial(self._enqueue, handle))
        return handle

    def _timer_handle_cancelled(self, handle) -> None:
        """The timer stays in the scheduler's queue, and `_enqueue` skips it."""

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, **options):
        task = _Task(coro, loop=self, **options)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, executor, func, *args):
        future = self.create_future()
        future.set_result(func(*args))
        return future

    def call_exception_handler(self, context) -> None:
        if not self._is_killed:
            self._on_error(context.get("exception") or RuntimeError(context["message"]))

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False


class _Task(asyncio.Task):
    def __init__(self, coro, **options) -> None:
        self._hash = random.getrandbits(60)
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._hash


_IN_SETS = (AcceptedProtocol, GrpcProtocol, ClientProtocol, Channel, Account, Relay)
"""The product iterates over sets of these, whose order would otherwise depend on their addresses."""


@contextmanager
def deterministic(scheduler: Scheduler) -> Iterator[None]:
    """Derives the global clock, random numbers and the order of sets from the scheduler."""
    hashes: dict[int, tuple[int, object]] = {}  # retains the objects, so that no address is reused

    def stable_hash(item: object) -> int:
        return (hashes.get(id(item)) or hashes.setdefault(id(item), (len(hashes), item)))[0]

    def monotonic() -> float:
        loop = asyncio._get_running_loop()
        return scheduler.now_s if loop is None else loop.time()

    with ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        random.seed(scheduler.random.getrandbits(64))
        stack.enter_context(patch.object(secrets, "randbits", random.getrandbits))
        stack.enter_context(patch.object(time, "monotonic", monotonic))
        # The hash of None, which an endpoint may contain, differs between processes whatever PYTHONHASHSEED is.
        stack.enter_context(patch.object(Endpoint, "__hash__", lambda self: zlib.crc32(self.address.encode())))
        for kind in _IN_SETS:
            stack.enter_context(patch.object(kind, "__hash__", stable_hash))
        yield
