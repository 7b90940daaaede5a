"""A wire server on its own event loop in a thread and on virtual time, so that tests can use blocking clients."""

import asyncio
import socket
import ssl
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from types import TracebackType
from typing import Any, Self

from kvorum.base.net.listeners import bind_tcp, bind_unix
from kvorum.base.telemetry.log import Level, LogFormat, Logger
from kvorum.base.wire.grpc.head import Head
from kvorum.base.wire.grpc.server_calls import ServerStream
from kvorum.base.wire.limits import ServerLimits
from kvorum.base.wire.routes import CancelReason, StreamOpen, UnaryHandler
from kvorum.base.wire.server import Server
from kvorum.base.wire.tls import Reloadable
from kvorum.base.wire.transport.acceptor import Acceptor, ProtocolFactory, RejectionLog, Tls
from tests.virtual_time import virtual_runner
from tests.waiting import DEADLINE_S


class Echo:
    """Echoes every message, and ends the stream when the client half-closes."""

    def __init__(self, stream: ServerStream, head: Head) -> None:
        self.stream: ServerStream = stream
        self.head = head

    def on_message(self, message: bytes) -> None:
        self.stream.send(message)

    def on_half_close(self) -> None:
        self.stream.end()

    def on_cancel(self, reason: CancelReason) -> None:
        pass

    def on_writable(self) -> None:
        pass


def echo(call, head: Head, message: bytes) -> None:
    call.reply(message)


def accept(sock: socket.socket, protocol: ProtocolFactory, context: ssl.SSLContext | None, pool=None) -> Acceptor:
    """An acceptor without a log."""
    log = Logger((), Level.INFO, LogFormat.JSON)
    if context is None:
        return Acceptor(sock, log, plain=protocol, pool=pool)
    rejections = RejectionLog(log, "rejected", time.monotonic)
    return Acceptor(sock, log, tls=Tls(Reloadable((), lambda: context, log), protocol, rejections), pool=pool)


class Serving:
    """`with Serving(unary=…, streams=…) as serving:` a server on `serving.port`."""

    def __init__(
        self,
        *,
        unary: Mapping[str, UnaryHandler] | None = None,
        streams: Mapping[str, StreamOpen] | None = None,
        limits: ServerLimits | None = None,
        loop: str = "asyncio",
        ssl: Any = None,
        unix: str | None = None,
        port: int = 0,
        grace_s: float = 0.0,
        **options: Any,
    ) -> None:
        self._arguments: dict[str, Any] = {"unary": unary or {}, "streams": streams or {}, "limits": limits, **options}
        self._ssl = ssl
        self._unix = unix
        self._grace_s = grace_s
        self.port = port
        self._started: Future[None] = Future()
        self._thread = threading.Thread(target=self._run, args=(loop,))
        self.errors: list[dict[str, Any]] = []
        """The contexts passed to the loop's exception handler. Any of them fails the test."""

    def __enter__(self) -> Self:
        self._thread.start()
        self._started.result(DEADLINE_S)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive()
        if kind is None:
            assert not self.errors, self.errors

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Runs the function on the server's loop and returns its result."""

        async def run() -> Result:
            return function()

        return asyncio.run_coroutine_threadsafe(run(), self.loop).result(DEADLINE_S)

    @property
    def streams_open(self) -> int:
        return sum(len(protocol.connection.streams) for protocol in self.server._grpc_protocols())

    def wait(self, condition: Callable[[], bool]) -> None:
        """Waits until the condition, evaluated on the server's loop, holds."""

        async def poll() -> None:
            while not condition():
                await asyncio.sleep(0.005)

        asyncio.run_coroutine_threadsafe(asyncio.wait_for(poll(), DEADLINE_S), self.loop).result(DEADLINE_S + 1)

    def shutdown(self, grace_s: float) -> Future[None]:
        """Starts a graceful shutdown of the server."""
        return asyncio.run_coroutine_threadsafe(self.server.shutdown(grace_s), self.loop)

    def _run(self, loop: str) -> None:
        with virtual_runner(loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.loop.set_exception_handler(lambda _, context: self.errors.append(context))
        self._stop = asyncio.Event()
        try:
            self.server = Server(**self._arguments)
            sock = bind_tcp("127.0.0.1", self.port) if self._unix is None else bind_unix(self._unix)
            if self._unix is None:
                self.port = sock.getsockname()[1]
            listener = accept(sock, self.server.protocol_factory, self._ssl, self._arguments.get("pool"))
        except BaseException as error:
            self._started.set_exception(error)
            return
        self._started.set_result(None)
        await self._stop.wait()
        listener.close()
        await self.server.shutdown(self._grace_s)
