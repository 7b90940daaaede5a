"""Dedicated connections for the blocking client's busy watches, which the waiting thread reads itself.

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
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakSet, ref

from google.protobuf.message import Message

from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import ClientStream, Fields, RpcError
from kvorum.client import forks
from kvorum.client.blocking.connection import UNRESPONSIVE_AFTER_S, BlockingConnection, connect, would_block_gevent
from kvorum.client.exceptions import Closed, EtcdError, Refused, Unavailable, needs_failover
from kvorum.client.interrupts import reraise_from_signal
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import Code

if TYPE_CHECKING:
    from kvorum.client.api import Method
    from kvorum.client.blocking.fast_path import FastPathCore
    from kvorum.client.interfaces import OpenCall
    from kvorum.client.settings import Settings
    from kvorum.client.values import Change
    from kvorum.pb import rpc_pb2 as rpc


MAX_CONNECTIONS: Final = 16
"""Per client. Further watches share the event loop's connection."""

TICK_S: Final = 1.0
"""The interval at which an idle connection's timers are checked."""

CONNECT_TIMEOUT_S: Final = 5.0
"""The connect timeout with a single endpoint. With several, the next is tried after `UNRESPONSIVE_AFTER_S`."""

MAX_TIMEOUT_S: Final = 16 * UNRESPONSIVE_AFTER_S


class WaitExpired(BaseException):
    """The timeout of `timeout_after` has passed. A BaseException, so that no handler in between catches it."""


class WatchConnections(forks.Checked):
    def __init__(self, settings: Settings, core: FastPathCore, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        """`run` executes a unary call's coroutine."""
        self.settings = settings
        self.core = core
        self.run = run
        self._open: WeakSet[BlockingStreams] = WeakSet()
        self._lock = threading.RLock()
        self.closed = False
        forks.register(self)

    def reserve(self) -> BlockingStreams | None:
        """Reserve a connection for a watch; None if the watch must use the event loop."""
        with self._lock:
            if len(self._open) >= MAX_CONNECTIONS or would_block_gevent(self.settings.context):
                return None
            streams = BlockingStreams(self)
            self._open.add(streams)
            return streams

    def remove(self, streams: BlockingStreams) -> None:
        with self._lock:
            self._open.discard(streams)

    def close(self) -> None:
        """Closes all watches and rejects new ones."""
        self.closed = True
        for streams in self._open_streams():
            streams.close()

    def fail_over_from(self, address: str) -> None:
        for streams in self._open_streams():
            streams.fail_over_from(address)

    def _after_fork(self) -> None:
        self._lock = threading.RLock()
        if not forks.uses_gevent():  # the threads that were waiting no longer exist
            for streams in self._open_streams():
                streams.deadline_at = streams.unresponsive_at = None

    def _open_streams(self) -> list[BlockingStreams]:
        with self._lock:
            return list(self._open)


class BlockingStreams:
    """The `StreamingCore` of one watch. It also runs the watch's coroutines in the waiting thread."""

    event_observer = None

    def __init__(self, connections: WatchConnections) -> None:
        self._connections = connections
        self._settings = connections.settings
        self.timeout_s = connections.settings.timeout_s
        self._endpoints = connections.core.pool.endpoints
        self._failovers = 0
        """Each round through the endpoints starts at the next address of a name, which may be another member."""
        self.deadline_at: float | None = None
        """When a wait raises WaitExpired, by the monotonic clock."""
        self.unresponsive_at: float | None = None
        """When the current member counts as unresponsive, if a response is expected."""
        self._response_timeout_s = UNRESPONSIVE_AFTER_S
        self._watch_closed = False
        # Not an Event, whose lock stays held if a signal handler raises inside it.
        self._wake = threading.Lock()
        self._wake.acquire()
        self._ready: deque[Change] | None = None
        # Weak, because both refer to this object: a cycle would keep a dropped watch's connection open.
        self._replies: ref[AsyncWatchReplies] | None = None
        self._call: ref[BlockingStreamCall] | None = None

    # For the waiting thread.

    def attach(self, replies: AsyncWatchReplies, ready: deque[Change] | None = None) -> None:
        self._replies = ref(replies)
        self._ready = ready

    @property
    def closed(self) -> bool:
        return self._connections.closed

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. If a signal handler raises meanwhile, undelivered changes are
        fetched again."""
        replies = self._replies() if self._replies is not None else None
        assert replies is not None
        next_revision = replies.next_revision
        try:
            coroutine.send(None)
        except StopIteration as done:
            result: T = done.value
            return result
        except EtcdError:
            raise
        except BaseException:
            coroutine.close()  # it may not have begun
            self.deadline_at = self.unresponsive_at = None
            if self._ready is not None:
                self._ready.clear()
            replies.go_back(next_revision)
            raise
        raise AssertionError("a watch with a connection of its own waits for no event loop")

    def close(self) -> None:
        """End the watch, from any thread."""
        replies = self._replies() if self._replies is not None else None
        if replies is not None:
            replies.close()

    def fail_over_from(self, address: str) -> None:
        call = self._call() if self._call is not None else None
        if call is not None and call.address == address:
            call.interrupt()

    # For the watch.

    @property
    def token(self) -> str | None:
        return self._settings.credentials.token

    def invalidate_token(self, token: str | None) -> bool:
        return self._settings.credentials.invalidate_token(token)

    def rewrite_watch_request(self, request: rpc.WatchCreateRequest) -> rpc.WatchCreateRequest:
        return request

    def rewrite_watch_response(self, reply: rpc.WatchResponse) -> rpc.WatchResponse:
        return reply

    async def call[Q: Message, R: Message](self, method: Method[Q, R], request: Q) -> R:
        try:
            reply: R = self._connections.run(
                self._connections.core.call(method, request, timeout=self._cap_to_deadline(self.timeout_s))
            )
        except EtcdError:
            self.raise_if_expired()
            raise
        return reply

    async def stream(self, path: str) -> OpenCall:
        if self._connections.closed:
            raise Closed("the client is closed", Code.CANCELLED)
        settings = self._settings
        if would_block_gevent(settings.context):
            raise Refused("this TLS watch predates gevent's patch: create a new one", Code.FAILED_PRECONDITION)
        if settings.credentials.must_log_in:
            self._connections.run(self._connections.core.log_in(self._cap_to_deadline(self.timeout_s)))
        endpoint = self._endpoints[0]
        connect_timeout_s = self._cap_to_deadline(
            UNRESPONSIVE_AFTER_S if len(self._endpoints) > 1 else CONNECT_TIMEOUT_S
        )
        try:
            connection = connect(
                endpoint,
                settings.context,
                settings.server_name,
                settings.limits,
                connect_timeout_s,
                self._failovers // len(self._endpoints),
            )
        except OSError as error:
            reraise_from_signal(error)
            self.raise_if_expired()
            self.avoid(endpoint.address)
            raise Unavailable(str(error), Code.UNAVAILABLE, endpoint.address) from None
        call = BlockingStreamCall(connection, path, settings.credentials.fields, self)
        self._call = ref(call)
        return call

    def should_fail_over(self, code: int, text: str) -> bool:
        return needs_failover(code, text, len(self._endpoints))

    def avoid(self, address: str) -> None:
        if self._endpoints[0].address == address:
            self._endpoints = self._endpoints[1:] + self._endpoints[:1]
            self._failovers += 1

    def expect_response(self) -> AbstractContextManager[object]:
        return _ResponseTimer(self)

    def start_response_timer(self) -> None:
        """Start the response timeout, if there is another endpoint."""
        if len(self._endpoints) > 1:
            self.unresponsive_at = time.monotonic() + self._response_timeout_s

    def stop_response_timer(self) -> None:
        """Stop that timeout. It doubles after each expiry, since all members may be slow."""
        if self.unresponsive_at is not None:
            is_late = time.monotonic() >= self.unresponsive_at
            self._response_timeout_s = (
                min(2 * self._response_timeout_s, MAX_TIMEOUT_S) if is_late else UNRESPONSIVE_AFTER_S
            )
            self.unresponsive_at = None

    def timeout_after(self, seconds: float | None) -> AbstractAsyncContextManager[object]:
        return _TimeoutScope(self, seconds)

    async def sleep_with_jitter(self, seconds: float) -> None:
        from random import uniform

        if not self._watch_closed:
            self._wake.acquire(timeout=self._cap_to_deadline(seconds * uniform(0.5, 1.0)) or 0)
        self.raise_if_expired()

    def on_watch_closed(self) -> None:
        self._watch_closed = True
        with suppress(RuntimeError):  # an earlier call has released it
            self._wake.release()
        self._connections.remove(self)

    def raise_if_expired(self) -> None:
        if self.deadline_at is not None and time.monotonic() >= self.deadline_at:
            raise WaitExpired

    def _cap_to_deadline(self, timeout_s: float | None) -> float | None:
        if self.deadline_at is None:
            return timeout_s
        remaining_s = max(0.001, self.deadline_at - time.monotonic())
        return remaining_s if timeout_s is None else min(timeout_s, remaining_s)


class _ResponseTimer:
    def __init__(self, streams: BlockingStreams) -> None:
        self._streams = streams

    def __enter__(self) -> None:
        self._streams.start_response_timer()

    def __exit__(self, *error: object) -> None:
        self._streams.stop_response_timer()


class _TimeoutScope:
    def __init__(self, streams: BlockingStreams, seconds: float | None) -> None:
        self._streams = streams
        self._seconds = seconds
        self._outer_deadline_at: float | None = None
        self._is_sooner = False

    async def __aenter__(self) -> Self:
        streams = self._streams
        outer_deadline_at = self._outer_deadline_at = streams.deadline_at
        if self._seconds is not None:
            at = time.monotonic() + self._seconds
            if outer_deadline_at is None or at < outer_deadline_at:
                self._is_sooner = True
                streams.deadline_at = at
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        self._streams.deadline_at = self._outer_deadline_at
        if kind is WaitExpired and self._is_sooner:
            raise TimeoutError from None


class _Inbox:
    """A call's received messages. It does not refer to the connection, so that there is no reference cycle."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        self.status: tuple[int, str, codec.Metadata] | None = None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self.status = (code, text, trailers)

    def on_writable(self) -> None:
        """Not needed: requests are small, and queue in the stream."""


class BlockingStreamCall:
    """An `OpenCall` on a dedicated connection. One thread reads. Any thread or signal handler may send or cancel."""

    def __init__(self, connection: BlockingConnection, path: str, fields: Fields, streams: BlockingStreams) -> None:
        self._connection = connection
        self._streams = streams
        self._inbox = _Inbox()
        self.pending: Final = self._inbox.messages
        self._lock = threading.RLock()
        self._reading = False
        self._cancelled = False
        self._stream = ClientStream(path, fields, None, self._inbox)
        if not connection.connection.start(self._stream, time.monotonic()):
            self._inbox.status = (Code.UNAVAILABLE, "the server accepts no new calls", codec.NO_METADATA)

    @property
    def address(self) -> str:
        return self._connection.endpoint.address

    async def send(self, message: bytes) -> None:
        with self._lock:
            if self._inbox.status is not None:
                raise RpcError(*self._inbox.status)
            self._stream.send(message)
            try:
                self._connection.flush()
            except OSError as error:
                reraise_from_signal(error)
                self._connection.connection.on_connection_lost(str(error))
                raise RpcError(Code.UNAVAILABLE, str(error)) from None

    async def read(self, until: float | None = None) -> bytes | None:
        pending, inbox = self.pending, self._inbox
        while not pending:
            if inbox.status is not None:
                if inbox.status[0]:
                    raise RpcError(*inbox.status)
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
                self._connection.interrupt()  # its reader closes it
            else:
                self._connection.close()

    def interrupt(self) -> None:
        """Fails the call as if its connection were lost."""
        self._connection.interrupt()

    def __del__(self) -> None:
        if hasattr(self, "_connection"):  # a signal handler may have interrupted the constructor
            self._connection.close()

    def _receive(self) -> None:
        """Wait for data, for at most one tick."""
        connection, streams = self._connection, self._streams
        deadline_at, unresponsive_at = streams.deadline_at, streams.unresponsive_at
        wait_s = TICK_S
        if deadline_at is not None or unresponsive_at is not None:
            now = time.monotonic()
            wait_s = min(wait_s, *(max(0.0, at - now) for at in (deadline_at, unresponsive_at) if at is not None))
            if not wait_s and not connection.has_unread_data:
                streams.raise_if_expired()
                self._mark_connection_lost("the server is unresponsive")
                return
        try:
            with self._lock:
                if self._cancelled:
                    raise ConnectionAbortedError("the watch is closed")
                connection.set_timeout(wait_s)
                connection.flush()
                self._reading = True
            try:
                data = connection.read()
            finally:
                with self._lock:
                    self._reading = False
                    if self._cancelled:
                        connection.close()
            with self._lock:
                connection.dispatch(data)
        except TimeoutError as error:
            reraise_from_signal(error)
            with self._lock:
                connection.connection.tick(time.monotonic())
                # Immediately, since a ping's timeout has started.
                self._flush()
        except OSError as error:
            reraise_from_signal(error)
            self._mark_connection_lost(str(error))

    def _flush(self) -> None:
        try:
            self._connection.flush()
        except OSError as error:
            reraise_from_signal(error)
            self._mark_connection_lost(str(error))

    def _mark_connection_lost(self, reason: str) -> None:
        with self._lock:
            self._connection.connection.on_connection_lost(reason)
