"""An asyncio event loop in a background thread, which runs coroutines for the blocking client."""

from __future__ import annotations

import asyncio
import os
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from typing import Any, Final

from kvorum.base.runtime.platforms import WAIT_SLICE_S, new_background_loop
from kvorum.client.exceptions import Closed
from kvorum.client.interrupts import Undo
from kvorum.errors import Code

CANCEL_TIMEOUT_S: Final = 1.0
"""How long an interrupted caller waits for its call to be cancelled."""

STOP_TIMEOUT_S: Final = 2.0
"""How long tasks may take to clean up when the loop stops."""


class _Job[T]:
    __slots__ = ("_coroutine", "_done", "_error", "_result", "_task", "is_finished")

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine
        self._done = threading.Lock()
        self._done.acquire()
        self._task: asyncio.Task[T] | None = None
        self._result: T | None = None
        self._error: BaseException | None = None
        self.is_finished = False

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._coroutine)
        self._task.add_done_callback(self._on_task_done)

    def fail_as_closed(self) -> None:
        self._coroutine.close()
        self.finish(Closed("the client was closed", Code.CANCELLED))

    def cancel(self) -> None:
        if self._task is None:
            self.fail_as_closed()
        else:
            # After its first step, so that an interrupted release has at least begun.
            self._task.get_loop().call_soon(self._task.cancel)

    def _on_task_done(self, task: asyncio.Task[T]) -> None:
        error = Closed("the client was closed", Code.CANCELLED) if task.cancelled() else task.exception()
        if error is None:
            self._result = task.result()
        self.finish(error)

    def finish(self, error: BaseException | None) -> None:
        if not self.is_finished:
            self._error = error
            self.is_finished = True
            self._done.release()

    def wait(self) -> T:
        """Wait for the result. A signal can interrupt the wait."""
        while not self._done.acquire(True, WAIT_SLICE_S or -1):
            pass
        if self._error is not None:
            raise self._error
        return self._result  # type: ignore[return-value]

    def wait_briefly(self) -> None:
        if not self.is_finished:
            self._done.acquire(timeout=CANCEL_TIMEOUT_S)


async def _run_undo(undo: Undo) -> None:
    if tasks := [result for result in undo.run() if isinstance(result, asyncio.Task)]:
        await asyncio.wait(tasks)


class LoopRunner:
    """Runs coroutines in an event loop, for threads that wait for them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, context: Context | None = None) -> None:
        self._loop: Final = loop
        self._context: Final = context
        self._jobs: deque[_Job[Any]] = deque()
        self._wake_scheduled = False
        """Whether a wake-up is already scheduled: many threads share one."""
        self._stopped = False
        self._waiting: set[_Job[Any]] = set()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. It is cancelled if the caller is interrupted."""
        job = _Job(coroutine)
        try:
            self._waiting.add(job)
            self._jobs.append(job)
            if self._stopped or not self._wake_scheduled:
                self._wake_scheduled = True
                self._schedule(self._start_jobs)
            return job.wait()
        except BaseException:
            # The exception may have come between setting `_wake_scheduled` and the wake-up.
            if self._schedule(self._start_jobs) and not job.is_finished and self._schedule(job.cancel):
                job.wait_briefly()
            raise
        finally:
            self._waiting.discard(job)

    def undo(self, undo: Undo, *, wait: bool) -> None:
        job = _Job(_run_undo(undo))
        self._jobs.append(job)
        if self._schedule(self._start_jobs) and wait:
            job.wait_briefly()

    def fail_waiting_jobs(self, error: Exception) -> None:
        """For a forked child, in which this loop never runs again."""
        self._stopped = True
        for job in list(self._waiting):
            job.finish(error)

    def _schedule(self, callback: Callable[[], None]) -> bool:
        """Returns False if the loop has stopped."""
        try:
            if not self._stopped:
                self._loop.call_soon_threadsafe(callback, context=self._context)
                return True
        except RuntimeError:
            if not self._loop.is_closed():
                raise
        self._fail_queued_jobs()
        return False

    def _start_jobs(self) -> None:
        self._wake_scheduled = False  # first: a thread that still sees it set has already added its job
        while self._jobs:
            self._jobs.popleft().start()

    def _fail_queued_jobs(self) -> None:
        """Fail the jobs that have not started. Thread-safe."""
        while True:
            try:
                job = self._jobs.popleft()
            except IndexError:
                return
            job.fail_as_closed()


class TransientExecutor(ThreadPoolExecutor):
    """Resolves names. When a forked child exits, it would wait for the idle threads of asyncio's executor."""

    def __init__(self, spawn: Callable[[Callable[[], None]], object]) -> None:
        super().__init__()
        self._spawn = spawn

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        outcome: Future[Any] = Future()
        outcome.set_running_or_notify_cancel()

        def run() -> None:
            try:
                outcome.set_result(function(*args, **kwargs))
            except Exception as error:
                outcome.set_exception(error)

        self._spawn(run)
        return outcome


class LoopThread(LoopRunner):
    def __init__(self) -> None:
        super().__init__(new_background_loop())
        self._loop.set_default_executor(
            TransientExecutor(lambda run: threading.Thread(target=run, daemon=True).start())
        )
        self._pid = os.getpid()
        self._thread = threading.Thread(target=self._run, name="kvorum-client", daemon=True)
        self._thread.start()

    @property
    def ident(self) -> int | None:
        return self._thread.ident

    def stop(self) -> None:
        """Stop the loop after its tasks have had time to clean up. Idempotent."""
        if self._pid == os.getpid() and self._thread.is_alive() and not self._stopped:
            try:
                self._loop.call_soon_threadsafe(self._stop_once)
            except RuntimeError:
                return  # it has just been closed
            if threading.current_thread() is not self._thread:
                self._thread.join(STOP_TIMEOUT_S + 1.0)

    def _stop_once(self) -> None:
        if not self._stopped:  # a second stop would end the wait for the cancelled tasks
            self._loop.stop()

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        try:
            self._loop.run_forever()
        finally:
            self._stopped = True
            self._fail_queued_jobs()
            self._cancel_tasks_and_close()

    def _cancel_tasks_and_close(self) -> None:
        loop = self._loop
        try:
            tasks = asyncio.all_tasks(loop)
            for task in tasks:
                task.cancel()
            if tasks:
                loop.run_until_complete(asyncio.wait(tasks, timeout=STOP_TIMEOUT_S))
        finally:
            loop.close()
