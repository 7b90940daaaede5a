"""The asyncio gRPC client: a channel to one address, with calls as coroutines or callbacks.

    channel = Channel("127.0.0.1:2379")
    reply = await channel.unary("/package.Service/Method", message, timeout_s=5)
    await channel.close()

The channel connects at the first call, and reconnects with backoff. A failed attempt fails the waiting calls with
UNAVAILABLE. A unary call that the server certainly did not process (REFUSED_STREAM, or above the last stream of a
GOAWAY) is retried, with exponential backoff.

Before a connection's billion stream IDs run out, new calls move to a new connection; open calls finish on the old one.
"""

import asyncio
import errno
import math
import os
import random
import socket
import ssl
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from functools import partial

from kvorum import __version__
from kvorum.base.backoff import Backoff
from kvorum.base.wire.grpc import codec
from kvorum.base.wire.grpc.calls import (
    CallHandler,
    ClientCall,
    ClientStream,
    Fields,
    Observer,
    UnaryClientCall,
    UnaryDone,
)
from kvorum.base.wire.grpc.calls import RpcError as RpcError
from kvorum.base.wire.grpc.client_connection import DEADLINE_TEXT, ClientConnection
from kvorum.base.wire.grpc.client_protocol import ClientProtocol
from kvorum.base.wire.limits import ClientLimits
from kvorum.base.wire.staggered import run_staggered
from kvorum.errors import CANCELLED_TEXT, Code

_TICK_S = 1.0
_EXPIRE_S = 0.01
_REJECTED_BACKOFF = Backoff(0.25, 4.0)
_UNPROCESSED_BACKOFF_S = (0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64)
_CLOSE_TIMEOUT_S = 1.0  # for the server to read the final frames
_READ_AHEAD_BYTES = 256 * 1024
_DIAL_ERRORS = (OSError, ValueError, OverflowError)  # the latter two are raised for invalid names and ports
_UNUSED_ADDRESS_ERRORS = [
    os.strerror(code).lower()
    for code in (errno.ECONNREFUSED, errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EAFNOSUPPORT)
]

MetadataInput = Mapping[str, str | bytes | Iterable[str | bytes]]


def encode_metadata(metadata: MetadataInput | None) -> Fields:
    """Encodes metadata once for many calls. Raises ValueError for metadata that HTTP/2 cannot carry."""
    return tuple(codec.encode_metadata(metadata)) if metadata else ()


class Channel:
    """Calls to one server: `host:port`, or `unix:PATH`."""

    def __init__(
        self,
        address: str,
        *,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
        limits: ClientLimits | None = None,
        on_lost: Callable[[Channel, str], None] | None = None,
        local_host: str = "",
        authority: str = "",
        observer: Observer | None = None,
    ) -> None:
        """`server_name` replaces the host in certificate verification. `on_lost` receives the reason when a connection
        or a connection attempt fails, before the affected calls fail. `local_host` is the source address, if it has the
        same family as the server's. `authority` replaces the address in the `:authority` header."""
        self.address = address
        self.peer = ""
        """The resolved address of the latest connection."""
        self.peer_order: dict[str, int] = {}
        """Resolved addresses to dial before (-1) or after (1) the others."""
        self._local_host = local_host
        self._on_lost = on_lost
        self.limits = limits if limits is not None else ClientLimits()
        self._tls = tls
        self._server_name = server_name
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[ClientCall] = deque()
        self._retry_timers: dict[ClientCall, asyncio.TimerHandle] = {}
        self._protocol: ClientProtocol | None = None
        """The connection for new calls."""
        self._dialing: set[ClientProtocol] = set()
        """Connections that are established but not ready yet."""
        self._retiring: set[ClientProtocol] = set()
        self._connecting: asyncio.Task[None] | None = None
        self._failures = 0
        self.rejections = 0
        """The connections in a row that the server has closed before their first call, as it does a revoked proxy's."""
        self._reconnect_at = 0.0
        self._deadline_timer: asyncio.TimerHandle | None = None
        self._expires_at = math.inf
        """A lower bound on the deadlines of all calls."""
        self._tick_timer: asyncio.TimerHandle | None = None
        self._keepalive_factor = 1
        self._closed = False
        self._authority = authority or ("localhost" if address.startswith("unix:") else address)
        self._observer = observer

    @property
    def connected(self) -> bool:
        return self._protocol is not None

    @property
    def queued_bytes(self) -> int:
        """The request data that flow control or a full socket holds back."""
        return 0 if self._protocol is None else self._protocol.connection.queued_bytes

    @property
    def is_saturated(self) -> bool:
        """Whether calls wait for the server's limit on concurrent streams."""
        return self._protocol is not None and bool(self._waiting) and self._protocol.connection.is_at_stream_limit

    @property
    def received_at(self) -> float:
        """0 after a GOAWAY: a server that rejects each new connection, as it does a revoked proxy's, serves nothing."""
        return 0 if self._protocol is None or self._protocol.connection.goaway_text else self._protocol.connection.now

    @property
    def message_mark(self) -> int:
        return 0 if self._protocol is None else self._protocol.connection.message_mark

    def tls_session(self) -> ssl.SSLObject | None:
        """Returns the session of the connection for new calls, if there is one and it has TLS."""
        return None if self._protocol is None else self._protocol.tls_session()

    def upload_state(self) -> tuple[int, int]:
        return (0, 0) if self._protocol is None else self._protocol.upload_state()

    # Calls with callbacks.

    def call(
        self,
        path: str,
        message: bytes,
        done: UnaryDone,
        metadata: MetadataInput | None = None,
        timeout_s: float | None = None,
    ) -> UnaryClientCall:
        """Starts a unary call; `done` gets (code, text, message), never synchronously. Raises ValueError for invalid
        metadata."""
        now = time.monotonic()
        call = UnaryClientCall(
            path, encode_metadata(metadata), None if timeout_s is None else now + timeout_s, message, done
        )
        self.launch(call, now)
        return call

    def cancel(self, call: ClientCall) -> None:
        """Cancels a call; its owner gets CANCELLED."""
        self._fail_call(call, Code.CANCELLED, CANCELLED_TEXT)

    def open(
        self,
        path: str,
        handler: CallHandler,
        metadata: MetadataInput | None = None,
        timeout_s: float | None = None,
    ) -> ClientStream:
        now = time.monotonic()
        new_stream = ClientStream if self._observer is None else self._observer.new_stream
        call = new_stream(path, encode_metadata(metadata), None if timeout_s is None else now + timeout_s, handler)
        self.launch(call, now)
        return call

    def launch(self, call: UnaryClientCall | ClientStream, now: float) -> None:
        """Starts a call that was created elsewhere, or restarted after failing on another channel. `now` is the
        monotonic time."""
        deadline_at = call.deadline_at
        if deadline_at is not None and deadline_at < self._expires_at:
            self._schedule_deadline_scan(deadline_at, now)
        protocol = self._protocol
        if protocol is not None and not self._waiting and protocol.connection.start(call, now):
            return
        if self._closed:
            self._loop.call_soon(self._fail_call, call, Code.CANCELLED, "grpc: the client connection is closing")
        elif len(self._waiting) >= self.limits.waiting_calls:
            self._loop.call_soon(self._fail_call, call, Code.RESOURCE_EXHAUSTED, "grpc: too many waiting calls")
        else:
            self._waiting.insert(0 if call.is_urgent else len(self._waiting), call)
            self._connect()

    def defer_flush(self) -> None:
        """Optional, before sends that `flush` follows immediately: no other flush is scheduled for them."""
        if self._protocol is not None:
            self._protocol.connection.dirty = True

    def flush(self) -> None:
        if self._protocol is not None:
            self._protocol.write()

    def drop(self, reason: str = "connection closed") -> None:
        """Aborts the current connection: its open and waiting calls fail with UNAVAILABLE and `reason`."""
        self.peer_order = {self.peer: 1}
        for protocol in self._protocols():
            protocol.abort(reason)
        self._fail_waiting(Code.UNAVAILABLE, reason)

    # Calls as coroutines.

    async def unary(
        self, path: str, message: bytes, metadata: MetadataInput | None = None, timeout_s: float | None = None
    ) -> bytes:
        """Makes a unary call and returns the response. Raises RpcError, or ValueError for invalid metadata."""
        future: asyncio.Future[bytes] = self._loop.create_future()

        def on_done(code: int, text: str, reply: bytes) -> None:
            if future.done():
                return
            if code:
                future.set_exception(RpcError(code, text))
            else:
                future.set_result(reply)

        call = self.call(path, message, on_done, metadata, timeout_s)
        try:
            return await future
        except asyncio.CancelledError:
            self.cancel(call)
            raise

    def stream(self, path: str, metadata: MetadataInput | None = None, timeout_s: float | None = None) -> Call:
        """A streaming call: `send`, `half_close`, and the replies by `async for`."""
        inbox = _Inbox()
        return Call(self, self.open(path, inbox, metadata, timeout_s), inbox)

    async def close(self) -> None:
        self._closed = True
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        self._fail_waiting(Code.CANCELLED, "grpc: the client connection is closing")
        protocols = self._protocols()
        for protocol in protocols:
            protocol.close()
        if protocols:
            await asyncio.wait([protocol.lost for protocol in protocols], timeout=_CLOSE_TIMEOUT_S)
            for protocol in protocols:
                protocol.abort()
            await asyncio.wait([protocol.lost for protocol in protocols])
        for timer in (self._tick_timer, self._deadline_timer):
            if timer is not None:
                timer.cancel()

    # Internals.

    def _fail_call(self, call: ClientCall, code: int, text: str) -> None:
        """Fails a call locally, in any state."""
        if call.finished:
            return
        if call.connection is not None:
            call.connection.abort_call(call, code, text)
        else:
            if call in self._retry_timers:
                self._retry_timers.pop(call).cancel()
            elif call in self._waiting:
                self._waiting.remove(call)
            call.finish(code, text, codec.NO_METADATA)

    def _fail_waiting(self, code: int, text: str) -> None:
        waiting, self._waiting = self._waiting, deque()
        retrying, self._retry_timers = self._retry_timers, {}
        for timer in retrying.values():
            timer.cancel()
        for call in (*waiting, *retrying):
            call.finish(code, text, codec.NO_METADATA)

    def _start_waiting(self) -> None:
        protocol = self._protocol
        while self._waiting and protocol is not None and protocol.connection.can_start:
            call = self._waiting.popleft()
            if not call.finished:
                protocol.connection.start(call, time.monotonic())

    def _retry_unprocessed(self, call: ClientCall) -> bool:
        if not isinstance(call, UnaryClientCall) or self._closed:
            return False
        if call.unprocessed_retries == len(_UNPROCESSED_BACKOFF_S):
            call.unprocessed_retries = 0  # its owner may launch it again
            return False
        if self._observer is not None:
            self._observer.on_retry(call.path, "the server did not process the call")
        call.reset_for_retry()
        self._retry_timers[call] = self._loop.call_later(
            _UNPROCESSED_BACKOFF_S[call.unprocessed_retries], self._retry, call
        )
        call.unprocessed_retries += 1
        return True

    def _retry(self, call: ClientCall) -> None:
        del self._retry_timers[call]
        self._waiting.append(call)
        self._connect()

    def descriptors(self) -> list[int]:
        """The file descriptors of its open connections."""
        return [descriptor for protocol in self._protocols() if (descriptor := protocol.descriptor()) is not None]

    def _protocols(self) -> list[ClientProtocol]:
        return [*self._retiring, *([] if self._protocol is None else [self._protocol]), *self._dialing]

    def _connect(self) -> None:
        protocol = self._protocol
        if protocol is not None and protocol.connection.is_retired:
            self._protocol = None
            self._retiring.add(protocol)
        if self._protocol is not None:
            self._start_waiting()
        if self._connecting is None and not self._closed and self._wants_connection():
            self._connecting = self._loop.create_task(self._connect_with_backoff())

    def _wants_connection(self) -> bool:
        return bool(self._waiting) if self._protocol is None else self._protocol.connection.is_low_on_stream_ids

    async def _connect_with_backoff(self) -> None:
        """Retries until connected or no call is waiting."""
        try:
            while self._wants_connection():
                delay_s = self._reconnect_at - self._loop.time()
                if delay_s > 0:
                    await asyncio.sleep(delay_s)
                started_at = time.perf_counter()
                if reason := await self._dial():
                    self._back_off()
                    usable = self._protocol is not None and not self._protocol.connection.is_out_of_stream_ids
                    if not usable:
                        if self._on_lost is not None:
                            self._on_lost(self, reason)
                        self._fail_waiting(Code.UNAVAILABLE, f"connection error: {reason}")
                    if self._protocol is not None:
                        return  # the timer, or the next call that cannot start, triggers another attempt
                    continue
                self._failures = 0
                if self._observer is not None:
                    self._observer.on_connected(time.perf_counter() - started_at)
                if self._protocol is not None:
                    return
        finally:
            self._connecting = None

    async def _dial(self) -> str:
        """Connects to the first address whose server responds. Returns the error, if any."""
        errors: list[str] = []
        try:
            async with asyncio.timeout(self.limits.connect_timeout_s):
                if self.address.startswith("unix:"):
                    return await self._attempt("localhost", self.address.removeprefix("unix:"), None)
                host, _, port = self.address.rpartition(":")
                host = host.removeprefix("[").removesuffix("]")
                addresses = await self._resolve(host, int(port or 0))  # a missing port becomes 0, which has no listener
                if len(addresses) == 1:
                    return await self._attempt(host, *addresses[0])
                if self.peer_order:  # the clients of a failed server spread over the others
                    addresses.sort(key=lambda item: (self.peer_order.get(f"{item[0]}:{item[1]}", 0), random.random()))
                if await run_staggered([partial(self._attempt, host, *address) for address in addresses], errors):
                    return ""
        except _DIAL_ERRORS as error:
            errors.append(_describe_error(error))
        # A server often listens on only one address of its name, so any other error is more telling.
        return min(
            errors, key=lambda text: _UNUSED_ADDRESS_ERRORS.index(text) if text in _UNUSED_ADDRESS_ERRORS else -1
        )

    async def _attempt(self, host: str, address: str, port: int | None) -> str:
        """Connects to an IP address, or without a port to a Unix socket. Returns the error, if any."""
        protocol = ClientProtocol(self, f"{address}:{port}")
        name = (self._server_name or host) if self._tls is not None else None
        local = self._local_host
        try:
            try:
                if port is None:
                    await self._loop.create_unix_connection(
                        lambda: protocol, address, ssl=self._tls, server_hostname=name
                    )
                else:
                    local_addr = (local, 0) if local and (":" in local) == (":" in address) else None
                    await self._loop.create_connection(
                        lambda: protocol, address, port, ssl=self._tls, server_hostname=name, local_addr=local_addr
                    )
            except BaseException:
                protocol.abort_cancelled_attempt()
                raise
            await protocol.became_ready
        except _DIAL_ERRORS as error:
            return _describe_error(error.with_traceback(None))  # the protocol holds the error, which held this frame
        finally:
            if protocol in self._dialing:
                protocol.abort()
        return ""

    async def _resolve(self, host: str, port: int) -> list[tuple[str, int]]:
        """Resolves a host, and is safe to cancel. uvloop's `create_connection` could resolve it too, but when cancelled
        it leaks the resolver's error to the loop's exception handler."""
        address_infos = await self._loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        addresses: list[tuple[str, int]] = []
        for family, _, _, _, address in address_infos:
            scope = f"%{address[3]}" if family == socket.AF_INET6 and len(address) == 4 and address[3] else ""
            addresses.append((f"{address[0]}{scope}", port))
        return addresses

    def _back_off(self) -> None:
        limits = self.limits
        self._failures += 1
        delay_s = Backoff(limits.backoff_first_s, limits.backoff_max_s).after_failures(self._failures)
        self._reconnect_at = self._loop.time() + delay_s * random.uniform(0.8, 1.2)

    # For the protocol.

    def new_connection(self, protocol: ClientProtocol) -> ClientConnection:
        self._dialing.add(protocol)
        return ClientConnection(
            self.limits,
            protocol.wake,
            self._loop.time(),
            authority=self._authority,
            scheme="http" if self._tls is None else "https",
            user_agent=f"kvorum/{__version__}",
            on_ready=self._start_waiting,
            on_unprocessed=self._retry_unprocessed,
            keepalive_factor=self._keepalive_factor,
        )

    def on_connection_ready(self, protocol: ClientProtocol) -> None:
        self._dialing.discard(protocol)
        for slower in self._dialing:
            slower.abort()
        self.peer = protocol.peer
        previous, self._protocol = self._protocol, protocol
        if previous is not None:
            self._retiring.add(previous)
            previous.retire()
        if self._tick_timer is None:
            self._tick_timer = self._loop.call_later(_TICK_S, self._tick)
        self._start_waiting()

    def on_connection_closing(self, protocol: ClientProtocol, reason: str) -> None:
        """The connection is lost; its calls have not failed yet."""
        if self._on_lost is not None and self._protocol is protocol:
            self._on_lost(self, reason)

    def on_connection_lost(self, protocol: ClientProtocol) -> None:
        if protocol.connection.too_many_pings:
            self._keepalive_factor *= 2
        self.rejections = self.rejections + 1 if protocol.connection.was_rejected else 0
        if self.rejections:
            self._reconnect_at = self._loop.time() + _REJECTED_BACKOFF.after_failures(self.rejections)
        self._retiring.discard(protocol)
        if self._protocol is protocol:
            self._protocol = None
        self._dialing.discard(protocol)
        if self._waiting:
            self._connect()

    def _schedule_deadline_scan(self, deadline_at: float, now: float) -> None:
        """Schedules a scan of all deadlines at `deadline_at`, at most once per `_EXPIRE_S`."""
        at = max(deadline_at, now + _EXPIRE_S)
        if at < self._expires_at:
            if self._deadline_timer is not None:
                self._deadline_timer.cancel()
            self._expires_at = at
            self._deadline_timer = self._loop.call_at(at, self._expire)

    def _expire(self) -> None:
        """Fails expired calls. Most calls finish long before their deadline, so there are no per-call timers: all open
        calls are scanned when the earliest could be due."""
        self._deadline_timer = None
        self._expires_at = math.inf
        now = time.monotonic()
        calls = [call for protocol in self._protocols() for call in protocol.connection.streams.values()]
        next_deadline_at = math.inf
        for call in (*calls, *self._waiting, *self._retry_timers):
            if call.deadline_at is None:
                continue
            if call.deadline_at <= now:
                self._fail_call(call, Code.DEADLINE_EXCEEDED, DEADLINE_TEXT)
            else:
                next_deadline_at = min(next_deadline_at, call.deadline_at)
        self._schedule_deadline_scan(next_deadline_at, now)

    def _tick(self) -> None:
        self._tick_timer = None
        now = self._loop.time()
        protocols = self._protocols()
        for protocol in protocols:
            protocol.connection.tick(now)
            protocol.write()
        if self._protocol is not None and self._protocol.connection.is_low_on_stream_ids:
            self._connect()
        if protocols:
            self._tick_timer = self._loop.call_later(_TICK_S, self._tick)


def _describe_error(error: Exception) -> str:
    if isinstance(error, socket.gaierror):
        return f"{error.strerror}".lower()
    if isinstance(error, OSError) and error.errno is not None and not isinstance(error, ssl.SSLError):
        return os.strerror(error.errno).lower()
    # A connection that closes during the TLS handshake raises an error without a message.
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else "connection reset")


class _Inbox:
    """Buffers a streaming call's responses until a coroutine reads them."""

    def __init__(self) -> None:
        self.messages: deque[bytes] = deque()
        self.held_bytes = 0
        self.status: tuple[int, str, codec.Metadata] | None = None
        self.changed = asyncio.Event()
        self.pause_reading: Callable[[], None] | None = None

    def on_message(self, message: bytes) -> None:
        if not self.messages:
            self.changed.set()
        self.messages.append(message)
        self.held_bytes += len(message) + 64
        if self.held_bytes > _READ_AHEAD_BYTES and self.pause_reading is not None:
            self.pause_reading()

    def on_end(self, code: int, text: str, trailers: codec.Metadata) -> None:
        self.status = (code, text, trailers)
        self.changed.set()

    def on_writable(self) -> None:
        self.changed.set()


class Call:
    """A streaming call for coroutines. `async for message in call` ends when the server ends with OK, and raises
    RpcError when it ends with anything else."""

    def __init__(self, channel: Channel, stream: ClientStream, inbox: _Inbox) -> None:
        self._channel = channel
        self._stream = stream
        self._inbox = inbox
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        inbox.pause_reading = stream.pause_reading

    @property
    def address(self) -> str:
        return self._channel.address

    @property
    def pending(self) -> deque[bytes]:
        return self._inbox.messages

    @property
    def initial_metadata(self) -> codec.Metadata:
        return self._stream.initial_metadata

    def set_reader(self, reader: codec.MessageReader) -> None:
        """Reassembles the responses that span frames with this reader. Set it before the first response arrives."""
        assert self._stream.reader is None
        self._stream.reader = reader

    async def send(self, message: bytes) -> None:
        """Sends a message once the stream is writable. Raises RpcError if the call has finished."""
        inbox = self._inbox
        while inbox.status is None and self._stream.connection is not None and not self._stream.writable:
            inbox.changed.clear()
            await inbox.changed.wait()
        if inbox.status is not None:
            raise RpcError(*inbox.status)
        self._stream.send(message)

    def half_close(self) -> None:
        self._stream.half_close()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._channel.cancel(self._stream)

    async def read(self, until: float | None = None) -> bytes | None:
        """The next message, or None if the call finished with OK. Raises RpcError for any other status, and
        TimeoutError if no message has arrived by `until` (monotonic clock)."""
        inbox = self._inbox
        while not inbox.messages:
            if inbox.status is not None:
                if inbox.status[0]:
                    raise RpcError(*inbox.status)
                return None
            if until is not None and until < self._timer_at:  # one timer serves many reads
                self._wake_at(until)
            inbox.changed.clear()
            await inbox.changed.wait()
        return self.pop()

    def _wake_at(self, until: float) -> None:
        remaining_s = until - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = until
        self._timer = asyncio.get_running_loop().call_later(remaining_s, self._wake)

    def _wake(self) -> None:
        self._timer, self._timer_at = None, math.inf
        self._inbox.changed.set()

    def pop(self) -> bytes:
        inbox = self._inbox
        message = inbox.messages.popleft()
        inbox.held_bytes -= len(message) + 64
        if not inbox.messages:
            self._stream.resume_reading()
        return message

    def clear_pending(self) -> None:
        self._inbox.messages.clear()
        self._inbox.held_bytes = 0
        self._stream.resume_reading()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while (message := await self.read()) is not None:
            yield message
