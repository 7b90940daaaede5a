"""Dedicated connections for the blocking client's watches, which the waiting thread reads itself.

An event takes a third of the time that it takes through the loop's thread. The logic is that of `client/watch.py`: its
coroutines run in the caller's thread, and block in the kernel instead of yielding to a loop.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar
from weakref import WeakSet, ref

from google.protobuf.message import Message

from kvorum.client.blocking.connection import SILENCE_S, BlockingConnection
from kvorum.client.exceptions import Closed, EtcdError, Unavailable, needs_failover
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import Code
from kvorum.wire import grpc
from kvorum.wire.calls import ClientStream, Fields, RpcError

if TYPE_CHECKING:
    from kvorum.client.api import Method
    from kvorum.client.blocking.fast_path import FastPathCore
    from kvorum.client.interfaces import OpenCall
    from kvorum.client.settings import Settings
    from kvorum.client.values import Change
    from kvorum.pb import rpc_pb2 as rpc

Q = TypeVar("Q", bound=Message)
R = TypeVar("R", bound=Message)
T = TypeVar("T")

MOST: Final = 16
"""The most dedicated watch connections per client. Further watches share the event loop's connection."""

TICK_S: Final = 1.0
"""The interval at which an idle connection's timers are checked."""

CONNECT_S: Final = 5.0
"""The connect timeout with a single endpoint. With several, the next is tried after `SILENCE_S`."""

MAX_TIMEOUT_S: Final = 16 * SILENCE_S


class WaitExpired(BaseException):
    """The timeout of `within` has passed. A BaseException, so that no handler in between catches it."""


class WatchConnections:
    """The dedicated watch connections of one client."""

    def __init__(self, settings: Settings, core: FastPathCore, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        """`run` executes a unary call's coroutine."""
        self.settings = settings
        self.core = core
        self.run = run
        self._open: WeakSet[BlockingStreams] = WeakSet()
        self._lock = threading.RLock()
        self.closed = False

    def begin(self) -> BlockingStreams | None:
        """Reserve a connection for a watch; None if the watch must use the event loop."""
        with self._lock:
            if len(self._open) >= MOST:
                return None
            streams = BlockingStreams(self)
            self._open.add(streams)
            return streams

    def remove(self, streams: BlockingStreams) -> None:
        """Its watch has ended."""
        with self._lock:
            self._open.discard(streams)

    def close(self) -> None:
        """End all watches, and begin no other."""
        self.closed = True
        for streams in self._all():
            streams.close()

    def leave(self, address: str) -> None:
        """Move the watches of an unresponsive member to another."""
        for streams in self._all():
            streams.leave(address)

    def forget(self) -> object:
        """Reset in a forked child. Returns the objects that must not be garbage-collected there."""
        self._lock = threading.RLock()
        return [streams.forget() for streams in self._all()]

    def _all(self) -> list[BlockingStreams]:
        with self._lock:
            return list(self._open)


class BlockingStreams:
    """The `StreamingCore` of one watch. It also runs the watch's coroutines in the waiting thread."""

    def __init__(self, lines: WatchConnections) -> None:
        self._lines = lines
        self._settings = lines.settings
        self.timeout_s = lines.settings.timeout_s
        self._endpoints = lines.core.direct.endpoints
        self.until: float | None = None
        """When a wait raises WaitExpired, by the monotonic clock."""
        self.silent_at: float | None = None
        """When the current member counts as unresponsive, if a response is expected."""
        self._patience_s = SILENCE_S
        self._ended = False
        # Not an Event, whose lock stays held if a signal handler raises inside it.
        self._wake = threading.Lock()
        self._wake.acquire()
        self._ready: deque[Change] | None = None
        # Weak, because both refer to this object: a cycle would keep a dropped watch's connection open.
        self._replies: ref[AsyncWatchReplies] | None = None
        self._call: ref[BlockingStreamCall] | None = None

    # For the waiting thread.

    def serve(self, replies: AsyncWatchReplies, ready: deque[Change] | None = None) -> None:
        """Attach the watch and its queue of changes."""
        self._replies = ref(replies)
        self._ready = ready

    @property
    def closed(self) -> bool:
        """Whether the client is closed."""
        return self._lines.closed

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. If a signal handler raises meanwhile, undelivered changes are
        fetched again."""
        replies = self._replies() if self._replies is not None else None
        assert replies is not None
        reached = replies.next_revision
        try:
            coroutine.send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        except (EtcdError, TimeoutError):
            raise
        except BaseException:
            coroutine.close()  # it may not have begun
            if self._ready is not None:
                self._ready.clear()
            replies.go_back(reached)
            raise
        raise AssertionError("a watch with a connection of its own waits for no event loop")

    def close(self) -> None:
        """End the watch, from any thread."""
        replies = self._replies() if self._replies is not None else None
        if replies is not None:
            replies.close()

    def leave(self, address: str) -> None:
        """Fail over if the watch is at this member."""
        call = self._call() if self._call is not None else None
        if call is not None and call.address == address:
            call.interrupt()

    def forget(self) -> object:
        """Reset in a forked child."""
        replies = self._replies() if self._replies is not None else None
        return replies.forget() if replies is not None else None

    # For the watch.

    @property
    def token(self) -> str | None:
        return self._settings.identity.token

    def log_in_again(self, token: str | None) -> bool:
        return self._settings.identity.forget(token)

    def to_watch(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        return request

    def from_watch(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return reply

    async def ask(self, method: Method[Q, R], request: Q) -> R:
        try:
            reply: R = self._lines.run(self._lines.core.ask(method, request, timeout=self._left_s(self.timeout_s)))
        except EtcdError:
            self.check()
            raise
        return reply

    async def stream(self, path: str) -> OpenCall:
        if self._lines.closed:
            raise Closed("the client is closed", Code.CANCELLED)
        settings = self._settings
        if settings.identity.must_log_in:
            self._lines.run(self._lines.core.log_in(self._left_s(self.timeout_s)))
        endpoint = self._endpoints[0]
        limit_s = self._left_s(SILENCE_S if len(self._endpoints) > 1 else CONNECT_S)
        try:
            line = BlockingConnection(endpoint, settings.context, settings.server_name, settings.limits, limit_s)
        except OSError as error:
            self.check()
            self.avoid(endpoint.address)
            raise Unavailable(str(error), Code.UNAVAILABLE, endpoint.address) from None
        call = BlockingStreamCall(line, path, settings.identity.fields, self)
        self._call = ref(call)
        return call

    def fails_over(self, code: int, text: str) -> bool:
        return needs_failover(code, text, len(self._endpoints))

    def avoid(self, address: str) -> None:
        if self._endpoints[0].address == address:
            self._endpoints.append(self._endpoints.pop(0))

    def expecting(self) -> AbstractContextManager[object]:
        return _Expecting(self)

    def expect(self) -> None:
        """Start the response timeout, if there is another endpoint."""
        if len(self._endpoints) > 1:
            self.silent_at = time.monotonic() + self._patience_s

    def expect_nothing(self) -> None:
        """Stop that timeout. It doubles after each expiry, since all members may be slow."""
        if self.silent_at is not None:
            is_late = time.monotonic() >= self.silent_at
            self._patience_s = min(2 * self._patience_s, MAX_TIMEOUT_S) if is_late else SILENCE_S
            self.silent_at = None

    def within(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return _Within(self, seconds)

    async def pause(self, seconds: float) -> None:
        from random import uniform

        if not self._ended:
            self._wake.acquire(timeout=self._left_s(seconds * uniform(0.5, 1.0)) or 0)
        self.check()

    def end(self) -> None:
        self._ended = True
        with suppress(RuntimeError):  # an earlier call has released it
            self._wake.release()
        self._lines.remove(self)

    def check(self) -> None:
        """Raises WaitExpired when that is due."""
        if self.until is not None and time.monotonic() >= self.until:
            raise WaitExpired

    def _left_s(self, limit_s: float | None) -> float | None:
        """What is left of a limit."""
        if self.until is None:
            return limit_s
        left_s = max(0.001, self.until - time.monotonic())
        return left_s if limit_s is None else min(limit_s, left_s)


class _Expecting:
    def __init__(self, streams: BlockingStreams) -> None:
        self._streams = streams

    def __enter__(self) -> None:
        self._streams.expect()

    def __exit__(self, *error: object) -> None:
        self._streams.expect_nothing()


class _Within:
    def __init__(self, streams: BlockingStreams, seconds: float | None) -> None:
        self._streams = streams
        self._seconds = seconds
        self._before: float | None = None
        self._is_sooner = False

    async def __aenter__(self) -> Self:
        streams = self._streams
        before = self._before = streams.until
        if self._seconds is not None:
            at = time.monotonic() + self._seconds
            if before is None or at < before:
                self._is_sooner = True
                streams.until = at
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        self._streams.until = self._before
        if kind is WaitExpired and self._is_sooner:
            raise TimeoutError from None


class _Inbox:
    """A call's received messages. It does not refer to the connection, so that there is no reference cycle."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        self.end: tuple[int, str, grpc.Metadata] | None = None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_end(self, code: int, text: str, trailers: grpc.Metadata) -> None:
        self.end = (code, text, trailers)

    def on_writable(self) -> None:
        """What is sent is small, and waits in the stream."""


class BlockingStreamCall:
    """An `OpenCall` on a dedicated connection. One thread reads. Any thread or signal handler may send or cancel."""

    def __init__(self, line: BlockingConnection, path: str, fields: Fields, streams: BlockingStreams) -> None:
        self._line = line
        self._streams = streams
        self._inbox = _Inbox()
        self.pending: Final = self._inbox.messages
        self._lock = threading.RLock()
        self._reading = False
        self._cancelled = False
        self._stream = ClientStream(path, fields, None, self._inbox)
        if not line.connection.start(self._stream, time.monotonic()):
            self._inbox.end = (Code.UNAVAILABLE, "the server accepts no new calls", grpc.NO_METADATA)

    @property
    def address(self) -> str:
        return self._line.endpoint.address

    async def send(self, message: bytes) -> None:
        with self._lock:
            if self._inbox.end is not None:
                raise RpcError(*self._inbox.end)
            self._stream.send(message)
            try:
                self._line.flush()
            except OSError as error:
                self._line.connection.on_connection_lost(str(error))
                raise RpcError(Code.UNAVAILABLE, str(error)) from None

    async def read(self, until: float | None = None) -> bytes | None:
        pending, inbox = self.pending, self._inbox
        while not pending:
            if inbox.end is not None:
                if inbox.end[0]:
                    raise RpcError(*inbox.end)
                return None
            if until is not None and time.monotonic() >= until:
                raise TimeoutError
            self._receive()
        return pending.popleft()

    def pop(self) -> bytes:
        return self.pending.popleft()

    def clear_pending(self) -> None:
        self.pending.clear()

    def cancel(self) -> None:
        with self._lock:
            self._cancelled = True
            if self._reading:
                self._line.interrupt()  # its reader closes it
            else:
                self._line.close()

    def interrupt(self) -> None:
        """Let it end as if its connection were lost."""
        self._line.interrupt()

    def __del__(self) -> None:
        self._line.close()

    def _receive(self) -> None:
        """Wait for data, for at most one tick."""
        line, streams = self._line, self._streams
        until, silent_at = streams.until, streams.silent_at
        wait_s = TICK_S
        if until is not None or silent_at is not None:
            now = time.monotonic()
            wait_s = min(wait_s, *(max(0.0, at - now) for at in (until, silent_at) if at is not None))
            if not wait_s and not line.has_more:
                streams.check()
                self._lose("the server is unresponsive")
                return
        try:
            with self._lock:
                if self._cancelled:
                    raise ConnectionAbortedError("the watch is closed")
                line.wait_for(wait_s)
                line.flush()
                self._reading = True
            try:
                data = line.read()
            finally:
                with self._lock:
                    self._reading = False
                    if self._cancelled:
                        line.close()
            with self._lock:
                line.take(data)
        except TimeoutError:
            with self._lock:
                line.connection.tick(time.monotonic())
                # Immediately, since a ping's timeout has started.
                self._flush()
        except OSError as error:
            self._lose(str(error))

    def _flush(self) -> None:
        try:
            self._line.flush()
        except OSError as error:
            self._lose(str(error))

    def _lose(self, reason: str) -> None:
        with self._lock:
            self._line.connection.on_connection_lost(reason)
