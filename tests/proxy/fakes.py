"""An upstream without I/O: tests inspect its calls and respond to them."""

import asyncio
import contextvars
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from google.protobuf.message import Message

from kvorum.base.upstream.endpoints import Endpoints, parse_endpoint
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import CallHandler, Fields, UnaryDone
from tests.fakes import Clock


class FakeStream:
    """A stream to a member."""

    def __init__(self, path: str, handler: CallHandler, metadata: Fields | None) -> None:
        self.path = path
        self.handler = handler
        self.metadata = metadata
        self.closed = False
        self._sent: list[bytes] = []

    def send(self, message: bytes) -> None:
        assert not self.closed
        self._sent.append(message)

    def half_close(self) -> None:
        pass

    def cancel(self) -> None:
        self.end(1, "context canceled")

    def take(self) -> list[bytes]:
        """Returns and clears the sent messages."""
        sent, self._sent = self._sent, []
        return sent

    def end(self, code: int, text: str) -> None:
        if not self.closed:
            self.closed = True
            self.handler.on_end(code, text, codec.NO_METADATA)


class FakeUpstream:
    """Holds calls until the test responds, to the oldest of a path first."""

    def __init__(self) -> None:
        self.calls: list[tuple[str, bytes, UnaryDone, Fields | None]] = []
        self.streams: list[FakeStream] = []

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: Fields | None = None,
        timeout_s: float | None = None,
    ) -> object:
        assert timeout_s is not None
        self.calls.append((path, message, done, metadata))
        return None

    def open(self, path: str, handler: CallHandler, metadata: Fields | None = None) -> FakeStream:
        self.streams.append(FakeStream(path, handler, metadata))
        return self.streams[-1]

    def pending_count(self, path: str) -> int:
        return sum(call[0] == path for call in self.calls)

    def respond(self, path: str, reply: Message) -> bytes:
        """Returns the call's request."""
        return self._end(path, 0, "", reply.SerializeToString())

    def respond_to_last(self, path: str, reply: Message) -> bytes:
        index = max(index for index, call in enumerate(self.calls) if call[0] == path)
        self.calls.insert(0, self.calls.pop(index))
        return self.respond(path, reply)

    def reject(self, path: str, code: int, text: str) -> bytes:
        """Fails the call and returns its request."""
        return self._end(path, code, text, b"")

    def _end(self, path: str, code: int, text: str, reply: bytes) -> bytes:
        index = next(index for index, call in enumerate(self.calls) if call[0] == path)
        _, message, done, _ = self.calls.pop(index)
        done(code, text, reply)
        return message


class _ClockLoop(asyncio.AbstractEventLoop):
    """Runs tasks whenever the test advances its clock, also by zero."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.tasks: list[asyncio.Task[Any]] = []

    def time(self) -> float:
        return self._clock.now

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        context = contextvars.copy_context() if context is None else context
        return self._clock.call_later(max(0.0, delay), lambda: context.run(callback, *args))

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_later(0, callback, *args, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        self.tasks.append(asyncio.Task(coro, loop=self, **options))
        return self.tasks[-1]

    def get_debug(self) -> bool:
        return False


class _AwaitedCall(asyncio.Future[None]):
    head = None
    sent = True
    channel = SimpleNamespace(address="member:1")

    def finish(self, code: int, text: str, reply: bytes) -> None:
        self.code, self.text, self.reply_bytes = code, text, reply
        if not self.done():
            self.set_result(None)


class CoreUpstream(FakeUpstream):
    """A `FakeUpstream` for a client core. After each response, the core's tasks run until they wait again."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock, self.now, self.loop = clock, clock.time, _ClockLoop(clock)
        self.endpoints = Endpoints([parse_endpoint("member:1")], lambda endpoints: endpoints[0])
        self._listeners: list[Callable[[], None]] = []

    def call_awaitable(self, path: str, message: bytes, fields: Fields, now: float, deadline_at: float) -> _AwaitedCall:
        call = _AwaitedCall(loop=self.loop)
        self.call(path, message, call.finish, fields, deadline_at - now)
        return call

    def notify_retry(self, path: str, reason: str) -> None:
        pass

    def add_change_listener(self, listener: Callable[[], None]) -> None:
        self._listeners.append(listener)

    def change_endpoint(self) -> None:
        for listener in self._listeners:
            listener()
        self.settle()

    def spawn(self, coroutine: Any) -> asyncio.Task[Any]:
        return self.loop.create_task(coroutine)

    def settle(self) -> None:
        self.clock.advance(0)

    def _end(self, path: str, code: int, text: str, reply: bytes) -> bytes:
        self.settle()
        message = super()._end(path, code, text, reply)
        self.settle()
        return message


@contextmanager
def running_upstream(clock: Clock) -> Iterator[CoreUpstream]:
    """Its event loop is the running one within the block. An unexpected exception in a task fails the test."""
    upstream = CoreUpstream(clock)
    asyncio._set_running_loop(upstream.loop)
    try:
        yield upstream
    finally:
        try:
            upstream.settle()
            while pending := [task for task in upstream.loop.tasks if not task.done()]:
                for task in pending:
                    task.cancel()
                upstream.settle()
        finally:
            asyncio._set_running_loop(None)
    for task in upstream.loop.tasks:
        if not task.cancelled() and task._log_traceback:  # nothing has retrieved its exception
            task.result()
