"""Watches of threads that wait for each change, on connections of their own: no event loop, no other thread.

An event takes a third of the time that it takes by way of the loop's thread. The watch itself is the same, see
`watching`: its coroutines run in the caller's thread, which waits in the kernel where others would wait for the loop.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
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
"""Watches of one client that have connections of their own. Further ones share that of the event loop: who has so many
does not wait for each."""

TICK_S: Final = 1.0
"""So often a connection on which nothing comes is looked at."""

CONNECT_S: Final = 5.0
"""To a member that is the only one. Where there are more, the next is tried after `SILENCE_S`."""

MAX_TIMEOUT_S: Final = 16 * SILENCE_S


class WaitExpired(BaseException):
    """What is awaited has taken as long as it may, see `within`: nobody between here and there is to catch it."""


class WatchConnections:
    """Those of one client."""

    def __init__(self, settings: Settings, core: FastPathCore, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        """`run` gives what a single call does."""
        self.settings = settings
        self.core = core
        self.run = run
        self._open: WeakSet[BlockingStreams] = WeakSet()
        self._lock = threading.RLock()
        self.closed = False

    def begin(self) -> BlockingStreams | None:
        """For one more watch; None when that is to go the usual way."""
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
        """A member has fallen silent: its watches go on elsewhere."""
        for streams in self._all():
            streams.leave(address)

    def forget(self) -> object:
        """Begin anew in a forked child. Gives what must not be collected there."""
        self._lock = threading.RLock()
        return [streams.forget() for streams in self._all()]

    def _all(self) -> list[BlockingStreams]:
        with self._lock:
            return list(self._open)


class BlockingStreams:
    """What one watch asks for, see `kvorum.client.interfaces.StreamingCore`; and what runs its coroutines, in the
    thread that waits for it."""

    def __init__(self, lines: WatchConnections) -> None:
        self._lines = lines
        self._settings = lines.settings
        self.timeout_s = lines.settings.timeout_s
        self._endpoints = lines.core.direct.endpoints
        self.until: float | None = None
        """When what is awaited is to raise Expired, by the monotonic clock."""
        self.silent_at: float | None = None
        """When the member in use has been silent for too long, if it is to say something."""
        self._patience_s = SILENCE_S
        self._ended = threading.Event()
        self._ready: deque[Change] | None = None
        # Both lead here: were they held, who drops a watch would leave its connection to the garbage collector.
        self._replies: ref[AsyncWatchReplies] | None = None
        self._call: ref[BlockingStreamCall] | None = None

    # For who waits.

    def serve(self, replies: AsyncWatchReplies, ready: deque[Change] | None = None) -> None:
        """This is the watch, and where its changes go."""
        self._replies = ref(replies)
        self._ready = ready

    @property
    def closed(self) -> bool:
        """Whether the client is."""
        return self._lines.closed

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """What the coroutine returns or raises. If a signal's handler raises something meanwhile, what has come and did
        not reach the caller comes again."""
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
        """Go on elsewhere if it is at this member."""
        call = self._call() if self._call is not None else None
        if call is not None and call.address == address:
            call.interrupt()

    def forget(self) -> object:
        """Begin anew in a forked child."""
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
        """The member is to answer soon, if there is another."""
        if len(self._endpoints) > 1:
            self.silent_at = time.monotonic() + self._patience_s

    def expect_nothing(self) -> None:
        """It has, or was given up. Each time it may take longer: perhaps all are slow."""
        if self.silent_at is not None:
            is_late = time.monotonic() >= self.silent_at
            self._patience_s = min(2 * self._patience_s, MAX_TIMEOUT_S) if is_late else SILENCE_S
            self.silent_at = None

    def within(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return _Within(self, seconds)

    async def pause(self, seconds: float) -> None:
        from random import uniform

        self._ended.wait(self._left_s(seconds * uniform(0.5, 1.0)))
        self.check()

    def end(self) -> None:
        self._ended.set()
        self._lines.remove(self)

    def check(self) -> None:
        """Raises Expired when that is due."""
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
    """What has come of a call. It knows nothing of the connection, so that both go when nobody wants them any more."""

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
    """A streaming call on a line of its own; see `OpenCall`. One thread reads; any may send, or
    end it, also the handler of a signal that has interrupted the reader."""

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
            self._inbox.end = (Code.UNAVAILABLE, "the server takes no calls", grpc.NO_METADATA)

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
                self._line.connection.lost(str(error))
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

    def take(self) -> bytes:
        return self.pending.popleft()

    def take_all(self) -> None:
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
        """Wait for something to come, or for a moment."""
        line, streams = self._line, self._streams
        until, silent_at = streams.until, streams.silent_at
        wait_s = TICK_S
        if until is not None or silent_at is not None:
            now = time.monotonic()
            wait_s = min(wait_s, *(max(0.0, at - now) for at in (until, silent_at) if at is not None))
            if not wait_s and not line.has_more:
                streams.check()
                self._lose("the server has fallen silent")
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
                # At once: its time counts from now.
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
            self._line.connection.lost(reason)
