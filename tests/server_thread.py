"""Runs an in-process server on an event loop in a thread of its own."""

import asyncio
import contextlib
import threading
import traceback
from concurrent.futures import FIRST_COMPLETED, Future, InvalidStateError, wait

import uvloop

from kvorum.base.telemetry.log import Logger
from tests.waiting import DEADLINE_S


class ServerThread:
    """An unhandled exception stops the server, and is raised by `stop`."""

    loop: asyncio.AbstractEventLoop

    def __init__(self, logger: Logger) -> None:
        self.ready: Future[None] = Future()
        """The server sets it."""
        self._exited: Future[None] = Future()
        self._stop_requested: Future[None] = Future()
        self._logger = logger
        self._failures: list[BaseException] = []

    def start(self, serving: contextlib.AbstractAsyncContextManager[None], timeout: float) -> bool:
        """Returns whether the server is ready."""
        threading.Thread(target=self._run, args=(serving,), name="server", daemon=True).start()
        wait((self.ready, self._exited), timeout, FIRST_COMPLETED)
        return self.ready.done()

    def stop(self) -> None:
        self._request_stop()
        self._exited.result(DEADLINE_S)
        if self._failures:
            raise self._failures[0]

    def fail(self, error: BaseException) -> None:
        self._failures.append(error)
        self._logger.error("process failed", stacktrace="".join(traceback.format_exception(error)))
        self._request_stop()

    def _request_stop(self) -> None:
        with contextlib.suppress(InvalidStateError):  # a failure has requested it already
            self._stop_requested.set_result(None)

    def _run(self, serving: contextlib.AbstractAsyncContextManager[None]) -> None:
        try:
            uvloop.run(self.serve(serving))
        except BaseException as error:
            self._failures.append(error)
        self._exited.set_result(None)

    async def serve(self, serving: contextlib.AbstractAsyncContextManager[None]) -> None:
        self.loop = asyncio.get_running_loop()
        self.loop.set_exception_handler(
            lambda _loop, context: self.fail(context.get("exception") or RuntimeError(context["message"]))
        )
        async with serving:
            await asyncio.wrap_future(self._stop_requested)
