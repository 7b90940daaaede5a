"""The blocking client's fast-path connection: gRPC on a blocking socket, without an event loop or another thread.

A call takes a third of the time. After an error, or while the socket is in use, calls fall back to the event loop.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvorum import __version__
from kvorum.base.net.tcp_keepalive import enable_keepalive, tune_socket
from kvorum.base.runtime.platforms import SOCKETS_ARE_FILES, WAIT_SLICE_S, readable_check, wait_readable
from kvorum.base.upstream.endpoints import Endpoint
from kvorum.base.wire.grpc.calls import NO_MESSAGE_TEXT, UnaryClientCall, ignore
from kvorum.base.wire.grpc.client_connection import ClientConnection
from kvorum.base.wire.limits import ClientLimits
from kvorum.client import forks
from kvorum.client.blocking.activity import Activity
from kvorum.client.blocking.dialing import SocketAddress, dial
from kvorum.client.interrupts import reraise_from_signal
from kvorum.errors import Code

if TYPE_CHECKING:
    import ssl

    from kvorum.base.upstream.upstream import Upstream
    from kvorum.client.credentials import Fields

RECEIVE_BYTES: Final = 64 * 1024
"""From 128 KiB on the allocator maps fresh pages for each read, which costs twice what the rest of a call does."""
MAX_IDLE_S: Final = 30.0
"""A socket that was idle this long is replaced, since a NAT or load balancer may have dropped it."""

UNRESPONSIVE_AFTER_S: Final = 1.0
"""With several endpoints and no response for this long, a read is retried in the event loop, and a write keeps waiting
only if the server still accepts connections."""

POLL_TIMEOUT_S: Final = 0.001
"""The timeout for reading data that has already arrived. A TLS record may be incomplete."""

RECONNECT_DELAY_S: Final = 1.0
"""After a failure, calls use the event loop for this long."""

SWEEP_INTERVAL_S: Final = 2.0
"""How often the event loop closes the sockets of a caller that is no longer busy."""


class CallResult(NamedTuple):
    code: int
    text: str
    message: bytes
    endpoint: str


class ServerUnresponsive(ConnectionError):
    """The connection is open, but the server does not respond."""


class _BlockingCall(UnaryClientCall):
    __slots__ = ("code", "text")

    def finish(self, code: int, text: str, trailers: object) -> None:
        if self.done is not None:
            self.done = None
            if not code and self.reply is None:
                code, text = Code.INTERNAL, NO_MESSAGE_TEXT
            self.code = code
            self.text = text


class BlockingConnection:
    """One connection, used by one thread at a time."""

    def __init__(
        self,
        endpoint: Endpoint,
        tls: ssl.SSLContext | None,
        server_name: str | None,
        limits: ClientLimits,
        address: SocketAddress,
        timeout_s: float | None,
    ) -> None:
        """Connect to one of the endpoint's addresses. Raises OSError."""
        self._address = address
        self.endpoint = endpoint
        self._tls = tls
        self._server_name = server_name
        self._limits = limits
        self.used_at = time.monotonic()
        self._timeout_ms = 0
        """The socket's timeout; 0 is none."""
        self.was_unprocessed = False
        """Whether the server certainly did not process the last call."""
        self._socket = socket.socket(address[0])
        try:
            forks.register(self._socket)
            self._socket.settimeout(timeout_s)
            self._socket.connect(address[1])
            if not _is_unix(endpoint):
                tune_socket(self._socket, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                enable_keepalive(self._socket)
            if tls is not None:
                host = endpoint.address.rpartition(":")[0].strip("[]") if not _is_unix(endpoint) else "localhost"
                secure = tls.wrap_socket(
                    self._socket, server_hostname=server_name or host, do_handshake_on_connect=False
                )
                self._socket = secure
                forks.register(secure)
                secure.do_handshake()
                if secure.selected_alpn_protocol() != "h2":
                    raise ConnectionError("the server does not offer HTTP/2")
            self.connection = ClientConnection(
                limits,
                ignore,  # output is flushed before every wait
                self.used_at,
                authority="localhost" if _is_unix(endpoint) else endpoint.address,
                scheme="http" if tls is None else "https",
                user_agent=f"kvorum/{__version__}",
                on_ready=ignore,
                on_unprocessed=self._on_unprocessed,
            )
            self._socket.settimeout(None)
            self.set_timeout(timeout_s)
            self._is_readable = readable_check(self._socket)
            while not self.connection.ready:
                self.flush()
                self.dispatch(self.read())
        except BaseException:
            self._socket.close()
            raise

    @property
    def has_unread_data(self) -> bool:
        return bool(self._is_readable()) or (self._tls is not None and self._socket.pending() > 0)  # type: ignore[attr-defined]

    @property
    def is_usable(self) -> bool:
        """Whether a call can start. Reads what has arrived since the last call, which may close the connection."""
        if time.monotonic() - self.used_at > MAX_IDLE_S:
            return False
        try:
            while self._is_readable():
                self.set_timeout(POLL_TIMEOUT_S)
                self.dispatch(self.read())
        except OSError as error:  # includes an incomplete TLS record
            reraise_from_signal(error)
            return False
        return self.connection.can_start

    def run_call(self, call: UnaryClientCall, unresponsive_after_s: float | None, *, idempotent: bool) -> None:
        """Send a call and wait for its end. Raises OSError for a lost connection or a timeout. `unresponsive_after_s`
        is the timeout if the call is idempotent or the server does not accept a new connection."""
        connection = self.connection
        self.was_unprocessed = False
        connection.start(call, time.monotonic())
        while call.done is not None:
            remaining_s = None if call.deadline_at is None else call.deadline_at - time.monotonic()
            if remaining_s is not None and remaining_s <= 0:
                raise TimeoutError
            is_liveness_timeout = unresponsive_after_s is not None and (
                remaining_s is None or unresponsive_after_s < remaining_s
            )
            self.set_timeout(unresponsive_after_s if is_liveness_timeout else remaining_s)
            try:
                self.flush()
                self.dispatch(self.read())
            except TimeoutError as error:
                reraise_from_signal(error)
                if not is_liveness_timeout:
                    raise
                if idempotent or not self._server_accepts_connections():
                    raise ServerUnresponsive("the server is unresponsive") from None
                unresponsive_after_s = 2 * unresponsive_after_s if unresponsive_after_s is not None else None
        self.used_at = time.monotonic()

    def _server_accepts_connections(self) -> bool:
        """Whether the server accepts a new HTTP/2 connection, which a hung process does not."""
        try:
            BlockingConnection(
                self.endpoint, self._tls, self._server_name, self._limits, self._address, UNRESPONSIVE_AFTER_S
            ).close()
        except OSError as error:
            reraise_from_signal(error)
            return False
        return True

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """End a wait for the server, from another thread."""
        # SSLSocket's own method drops the session. eventlet's TLS sockets do not derive from its `socket.socket`.
        plain: Any = socket.SocketType if isinstance(self._socket, socket.SocketType) else socket.socket
        with suppress(OSError):  # it is closed already
            if self._tls is None:
                self._socket.shutdown(socket.SHUT_RDWR)
            else:
                plain.shutdown(self._socket, socket.SHUT_RDWR)

    def _on_unprocessed(self, _call: object) -> bool:
        self.was_unprocessed = True
        return False

    def set_timeout(self, seconds: float | None) -> None:
        """Set the socket's timeout, rounded up so that it rarely changes."""
        timeout_ms = 0 if seconds is None else int(seconds * 100 + 1) * 10
        if timeout_ms == self._timeout_ms:
            return
        self._timeout_ms = timeout_ms
        # Not SO_RCVTIMEO: each signal restarts that timer, and gevent's sockets ignore it.
        self._socket.settimeout(timeout_ms / 1000 or None)

    def flush(self) -> None:
        connection = self.connection
        data = connection.take_output()
        while data:
            try:  # a socket with a timeout polls before each send, which is rarely needed
                sent = os.write(self._socket.fileno(), data) if self._tls is None and SOCKETS_ARE_FILES else 0
            except OSError as error:  # full or broken: sendall waits or raises
                reraise_from_signal(error)
                sent = 0
            try:
                if sent < len(data):
                    self._socket.sendall(data[sent:])
            except TimeoutError as error:  # a partial frame was sent, so the connection is unusable
                reraise_from_signal(error)
                raise ConnectionError("timed out writing to the server") from None
            if not connection.has_more_output:
                break
            connection.refill_output()
            data = connection.take_output()

    def read(self) -> bytes:
        """Wait for data. Raises TimeoutError."""
        if WAIT_SLICE_S is not None and not self.has_unread_data:
            wait_readable(self._socket, WAIT_SLICE_S)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError("connection closed by the server")
        return data

    def dispatch(self, data: bytes) -> None:
        self.connection.receive(data, time.monotonic())
        if self.connection.closed:
            raise ConnectionAbortedError("the server violated the HTTP/2 protocol")


class ConnectionPool:
    """One client's fast-path connections: one to the current endpoint, and one per endpoint that a call named."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        tls: ssl.SSLContext | None,
        server_name: str | None,
        limits: ClientLimits,
    ) -> None:
        self._endpoints = list(endpoints)
        if len(self._endpoints) > 1:
            import random

            random.shuffle(self._endpoints)
        self._tls = tls
        self._server_name = server_name
        self._limits = limits
        self._user: dict[None, object] = {}
        """The token of the call that uses the connection. With a lock, a caller that a signal interrupts could not
        tell whether it has acquired it."""
        self._connection: BlockingConnection | None = None
        self._reconnect_at = 0.0
        self._new_endpoints: Sequence[Endpoint] = ()
        self._pools_by_endpoint: dict[Endpoint, ConnectionPool] = {}
        self.on_unresponsive: Callable[[str], object] = ignore
        """Called with the address of an unresponsive member."""
        self._activity = Activity()
        self._loop_upstream: Upstream | None = None
        """The event loop's transport, once it has one."""
        forks.register(self)

    def takes_call(self) -> bool:
        """Counts a call, and returns whether it should use the pool. It shares the event loop's connection if there is
        one, unless the caller is busy."""
        now = time.monotonic()
        self._activity.count_use(now)
        return self._loop_upstream is None or self._activity.is_busy(now)

    @property
    def next_endpoint(self) -> Endpoint:
        """Where the next call would go, through the pool or the event loop."""
        if self._loop_upstream is None or self._activity.is_busy(time.monotonic()):
            return self.current
        return self._loop_upstream.endpoints.current

    def on_loop_start(self, upstream: Upstream) -> None:
        """The loop takes over the calls, so it starts at the same member."""
        if self.current in upstream.endpoints.all:
            upstream.prefer(self.current)
        self._loop_upstream = upstream
        self._sweep(upstream)

    def _sweep(self, upstream: Upstream) -> None:
        if not self._activity.is_busy(time.monotonic()):
            for pool in (self, *self._pools_by_endpoint.values()):
                pool._if_idle(pool._drop_connection)
        upstream.loop.call_later(SWEEP_INTERVAL_S, self._sweep, upstream)

    def pool_for(self, endpoint: Endpoint) -> ConnectionPool | None:
        if endpoint.secure and self._tls is None:
            return None
        pool = self._pools_by_endpoint.get(endpoint)
        if pool is None:
            tls = None if endpoint.secure is False else self._tls
            pool = self._pools_by_endpoint.setdefault(
                endpoint, ConnectionPool((endpoint,), tls, self._server_name, self._limits)
            )
        return pool

    @property
    def is_busy(self) -> bool:
        return bool(self._user)

    @property
    def current(self) -> Endpoint:
        return self._endpoints[0]

    @property
    def endpoints(self) -> list[Endpoint]:
        """All endpoints, the current one first."""
        return list(self._endpoints)

    def call(
        self, path: str, message: bytes, fields: Fields, timeout_s: float | None, *, idempotent: bool
    ) -> CallResult | None:
        """The call's result, or None if it can safely be retried in the event loop."""
        return self._if_idle(self._call_locked, path, message, fields, timeout_s, idempotent)

    def _if_idle(self, function: Callable[..., CallResult | None], *arguments: object) -> CallResult | None:
        forks.check()
        user, token = self._user, object()
        try:
            if user.setdefault(None, token) is not token:
                return None
            result = function(*arguments)
            user.clear()
            return result
        except BaseException:  # an interrupt leaves the connection in an unknown state
            if user.get(None) is token:
                self._drop_connection()
                user.clear()
            raise

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Switches to these endpoints at the next call. Safe from any thread."""
        self._new_endpoints = endpoints

    def avoid(self, address: str) -> None:
        """Switch to the next endpoint, because this one has reported that it cannot serve."""
        self._if_idle(lambda: self._fail_over() if self.current.address == address else None)

    def close(self) -> None:
        """Close the connection, even during another thread's call. A later call would reconnect."""
        forks.check()
        for pool in list(self._pools_by_endpoint.values()):
            pool.close()
        connection = self._connection
        if connection is not None:
            connection.interrupt()
        self._if_idle(self._drop_connection)  # otherwise the call that fails drops it

    def _after_fork(self) -> None:
        self._user, self._loop_upstream = {}, None
        if self._connection is not None:  # gevent defers closing a socket on which a greenlet waits
            forks.disconnect(self._connection._socket.fileno())
        self._drop_connection()

    def _call_locked(
        self, path: str, message: bytes, fields: Fields, timeout_s: float | None, idempotent: bool
    ) -> CallResult | None:
        now = time.monotonic()
        if self._new_endpoints:
            self._apply_new_endpoints()
        can_fail_over = len(self._endpoints) > 1
        connection = self._connection
        if connection is not None and not connection.is_usable:
            self._drop_connection()
            connection = None
        if connection is None:
            if now < self._reconnect_at:
                return None
            try:
                connect_timeout_s = (
                    UNRESPONSIVE_AFTER_S
                    if can_fail_over and (timeout_s is None or timeout_s > UNRESPONSIVE_AFTER_S)
                    else timeout_s
                )
                connection = self._connection = connect(
                    self._endpoints[0], self._tls, self._server_name, self._limits, connect_timeout_s
                )
            except OSError as error:
                reraise_from_signal(error)
                self._fail_over()
                return None
        address = connection.endpoint.address
        call = _BlockingCall(path, fields, None if timeout_s is None else now + timeout_s, message, ignore)
        try:
            connection.run_call(call, UNRESPONSIVE_AFTER_S if can_fail_over else None, idempotent=idempotent)
        except OSError as error:
            reraise_from_signal(error)
            if self._connection is connection:  # not in a greenlet that a forked child has inherited
                self._fail_over()
            if isinstance(error, ServerUnresponsive):
                self.on_unresponsive(address)
            if idempotent:
                return None
            if isinstance(error, TimeoutError):
                return CallResult(Code.DEADLINE_EXCEEDED, "context deadline exceeded", b"", address)
            return CallResult(Code.UNAVAILABLE, str(error), b"", address)
        return None if connection.was_unprocessed else CallResult(call.code, call.text, call.reply or b"", address)

    def _apply_new_endpoints(self) -> None:
        import random

        endpoints, self._new_endpoints = self._new_endpoints, ()
        if self.current not in endpoints:
            self._drop_connection()
        added = [endpoint for endpoint in endpoints if endpoint not in self._endpoints]
        random.shuffle(added)
        self._endpoints = [endpoint for endpoint in self._endpoints if endpoint in endpoints] + added

    def _fail_over(self) -> None:
        self._drop_connection()
        self._endpoints = self._endpoints[1:] + self._endpoints[:1]
        self._reconnect_at = time.monotonic() + RECONNECT_DELAY_S

    def _drop_connection(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _is_unix(endpoint: Endpoint) -> bool:
    return endpoint.address.startswith("unix:")


def connect(
    endpoint: Endpoint,
    tls: ssl.SSLContext | None,
    server_name: str | None,
    limits: ClientLimits,
    timeout_s: float | None,
    skip: int = 0,
) -> BlockingConnection:
    """Connect to any of the endpoint's addresses. Raises OSError."""
    if would_block_gevent(tls):
        raise ConnectionError("only the event loop can use this TLS context")
    return dial(endpoint.address, partial(BlockingConnection, endpoint, tls, server_name, limits), timeout_s, skip)


def would_block_gevent(tls: ssl.SSLContext | None) -> bool:
    """Whether gevent has patched `socket` but not `ssl`, so that a TLS socket would block all greenlets."""
    if tls is None or not forks.uses_gevent():
        return False
    import ssl

    return not issubclass(ssl.SSLSocket, socket.socket)
