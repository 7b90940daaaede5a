"""The blocking client's fast-path connection: gRPC on a blocking socket, without an event loop or another thread.

A call takes a third of the time. After an error, or while the socket is in use, calls fall back to the event loop.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum import __version__
from kvorum.client.transport.endpoints import Endpoint
from kvorum.errors import Code
from kvorum.net.tcp_keepalive import enable_keepalive
from kvorum.runtime.platforms import SOCKETS_ARE_FILES, WAIT_SLICE_S, readable_check, unix_family, wait_readable
from kvorum.wire.calls import NO_MESSAGE_TEXT, UnaryClientCall
from kvorum.wire.client_connection import ClientConnection
from kvorum.wire.limits import ClientLimits

if TYPE_CHECKING:
    import ssl

    from kvorum.client.credentials import Fields

RECEIVE_BYTES: Final = 64 * 1024
"""From 128 KiB on the allocator maps fresh pages for each read, which costs twice what the rest of a call does."""
IDLE_S: Final = 30.0
"""A socket that was idle this long is replaced, since a NAT or load balancer may have dropped it."""

SILENCE_S: Final = 1.0
"""With several endpoints and no response for this long, a read is retried in the event loop, and a write keeps waiting
only if the server still accepts connections."""

NO_TIME_S: Final = 0.001
"""The timeout for reading data that has already arrived. A TLS record may be incomplete."""

PAUSE_S: Final = 1.0
"""After a failure, calls use the event loop for this long."""


class CallResult(NamedTuple):
    """The status and response of a call."""

    code: int
    text: str
    message: bytes
    endpoint: str


class ServerUnresponsive(ConnectionError):
    """The connection is open, but the server does not respond."""


class _Waited(UnaryClientCall):
    """A call that a thread waits for."""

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
        timeout_s: float | None,
    ) -> None:
        """Connect. Raises OSError."""
        self.endpoint = endpoint
        self._tls = tls
        self._server_name = server_name
        self._limits = limits
        self.used_at = time.monotonic()
        self._waits_ms = 0
        """The socket's timeout; 0 is none."""
        self.refused = False
        """Whether the server certainly did not process the last call."""
        self._socket = _connected(endpoint.address, timeout_s)
        try:
            if tls is not None:
                host = endpoint.address.rpartition(":")[0].strip("[]") if not _is_unix(endpoint) else "localhost"
                secure = tls.wrap_socket(self._socket, server_hostname=server_name or host)
                self._socket = secure
                if secure.selected_alpn_protocol() != "h2":
                    raise ConnectionError("the server does not offer HTTP/2")
            self.connection = ClientConnection(
                limits,
                _no_wake,
                self.used_at,
                authority="localhost" if _is_unix(endpoint) else endpoint.address,
                scheme="http" if tls is None else "https",
                user_agent=f"kvorum/{__version__}",
                on_ready=_nothing,
                on_unprocessed=self._unprocessed,
            )
            self._socket.settimeout(None)
            self.wait_for(timeout_s)
            self._is_readable = readable_check(self._socket)
            while not self.connection.ready:
                self.flush()
                self.take(self.read())
        except BaseException:
            self._socket.close()
            raise

    @property
    def has_more(self) -> bool:
        """Whether unread data has arrived."""
        return bool(self._is_readable()) or (self._tls is not None and self._socket.pending() > 0)  # type: ignore[attr-defined]

    @property
    def usable(self) -> bool:
        """Whether a call can start. Reads what has arrived since the last call, which may close the connection."""
        if time.monotonic() - self.used_at > IDLE_S:
            return False
        try:
            while self._is_readable():
                self.wait_for(NO_TIME_S)
                self.take(self.read())
        except OSError:  # includes an incomplete TLS record
            return False
        return self.connection.can_start

    def ask(self, call: UnaryClientCall, silence_s: float | None, *, repeatable: bool) -> None:
        """Send a call and wait for its end. Raises OSError for a lost connection or a timeout. `silence_s` is the
        timeout if the call is idempotent or the server does not accept a new connection."""
        connection = self.connection
        self.refused = False
        connection.start(call, time.monotonic())
        while call.done is not None:
            left_s = None if call.deadline_at is None else call.deadline_at - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise TimeoutError
            is_silence = silence_s is not None and (left_s is None or silence_s < left_s)
            self.wait_for(silence_s if is_silence else left_s)
            try:
                self.flush()
                self.take(self.read())
            except TimeoutError:
                if not is_silence:
                    raise
                if repeatable or not self._answers():
                    raise ServerUnresponsive("the server is unresponsive") from None
                silence_s = 2 * silence_s if silence_s is not None else None
        self.used_at = time.monotonic()

    def _answers(self) -> bool:
        """Whether the server accepts a new HTTP/2 connection, which a hung process does not."""
        try:
            BlockingConnection(self.endpoint, self._tls, self._server_name, self._limits, SILENCE_S).close()
        except OSError:
            return False
        return True

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """End a wait for the server, from another thread."""
        with suppress(OSError):  # it is closed already
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)  # not SSLSocket's method, which drops the session

    def _unprocessed(self, _call: object) -> bool:
        self.refused = True
        return False

    def wait_for(self, seconds: float | None) -> None:
        """Set the socket's timeout, rounded up so that it rarely changes."""
        waits_ms = 0 if seconds is None else int(seconds * 100 + 1) * 10
        if waits_ms == self._waits_ms:
            return
        self._waits_ms = waits_ms
        # Not SO_RCVTIMEO: each signal restarts that timer, and gevent's sockets ignore it.
        self._socket.settimeout(waits_ms / 1000 or None)

    def flush(self) -> None:
        """Send the pending output."""
        connection = self.connection
        data = connection.take_output()
        while data:
            try:  # a socket with a timeout polls before each send, which is rarely needed
                sent = os.write(self._socket.fileno(), data) if self._tls is None and SOCKETS_ARE_FILES else 0
            except OSError:  # full or broken: sendall waits or raises
                sent = 0
            try:
                if sent < len(data):
                    self._socket.sendall(data[sent:])
            except TimeoutError:  # a partial frame was sent, so the connection is unusable
                raise ConnectionError("timed out writing to the server") from None
            if not connection.has_more_output:
                break
            connection.refill_output()
            data = connection.take_output()

    def read(self) -> bytes:
        """Wait for data. Raises TimeoutError."""
        if WAIT_SLICE_S is not None and not self.has_more:
            wait_readable(self._socket, WAIT_SLICE_S)
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError("connection closed by the server")
        return data

    def take(self, data: bytes) -> None:
        """Dispatch received data to its calls."""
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
        self._lock = threading.Lock()
        self._line: BlockingConnection | None = None
        self._not_before = 0.0
        self._replacement: Sequence[Endpoint] = ()
        self._named: dict[Endpoint, ConnectionPool] = {}
        self.on_silent: Callable[[str], object] = _untold_silence
        """Called with the address of an unresponsive member."""

    def to(self, endpoint: Endpoint) -> ConnectionPool | None:
        """The fast path to one endpoint, if there can be one."""
        if endpoint.secure and self._tls is None:
            return None
        named = self._named.get(endpoint)
        if named is None:
            tls = None if endpoint.secure is False else self._tls
            named = self._named.setdefault(endpoint, ConnectionPool((endpoint,), tls, self._server_name, self._limits))
        return named

    @property
    def is_busy(self) -> bool:
        """Whether another thread has a call in flight."""
        return self._lock.locked()

    @property
    def current(self) -> Endpoint:
        """The endpoint in use."""
        return self._endpoints[0]

    @property
    def endpoints(self) -> list[Endpoint]:
        """All endpoints, the current one first."""
        return list(self._endpoints)

    def ask(
        self, path: str, message: bytes, fields: Fields, timeout_s: float | None, *, repeatable: bool
    ) -> CallResult | None:
        """The call's result, or None if it can safely be retried in the event loop."""
        if not self._lock.acquire(blocking=False):
            return None
        try:
            return self._ask(path, message, fields, timeout_s, repeatable)
        except BaseException:  # an interrupt leaves the connection in an unknown state
            self._drop()
            raise
        finally:
            self._lock.release()

    def replace(self, endpoints: Sequence[Endpoint]) -> None:
        """Switches to these endpoints at the next call. Safe from any thread."""
        self._replacement = endpoints

    def avoid(self, address: str) -> None:
        """Switch to the next endpoint, because this one has reported that it cannot serve."""
        if self._lock.acquire(blocking=False):
            try:
                if self.current.address == address:
                    self._fail()
            finally:
                self._lock.release()

    def close(self) -> None:
        """Close the connection, even during another thread's call. A later call would reconnect."""
        for named in list(self._named.values()):
            named.close()
        line = self._line
        if line is not None:
            line.interrupt()
        with self._lock:
            self._drop()

    def forget(self) -> None:
        """Reset in a forked child."""
        for named in self._named.values():
            named.forget()
        self._lock = threading.Lock()
        self._drop()

    def _ask(
        self, path: str, message: bytes, fields: Fields, timeout_s: float | None, repeatable: bool
    ) -> CallResult | None:
        now = time.monotonic()
        if self._replacement:
            self._take_replacement()
        several = len(self._endpoints) > 1
        line = self._line
        if line is not None and not line.usable:
            self._drop()
            line = None
        if line is None:
            if now < self._not_before:
                return None
            try:
                patience_s = SILENCE_S if several and (timeout_s is None or timeout_s > SILENCE_S) else timeout_s
                line = self._line = BlockingConnection(
                    self._endpoints[0], self._tls, self._server_name, self._limits, patience_s
                )
            except OSError:
                self._fail()
                return None
        address = line.endpoint.address
        call = _Waited(path, fields, None if timeout_s is None else now + timeout_s, message, _untold)
        try:
            line.ask(call, SILENCE_S if several else None, repeatable=repeatable)
        except OSError as error:
            self._fail()
            if isinstance(error, ServerUnresponsive):
                self.on_silent(address)
            if repeatable:
                return None
            if isinstance(error, TimeoutError):
                return CallResult(Code.DEADLINE_EXCEEDED, "context deadline exceeded", b"", address)
            return CallResult(Code.UNAVAILABLE, str(error), b"", address)
        return None if line.refused else CallResult(call.code, call.text, call.reply or b"", address)

    def _take_replacement(self) -> None:
        import random

        endpoints, self._replacement = self._replacement, ()
        if self.current not in endpoints:
            self._drop()
        added = [endpoint for endpoint in endpoints if endpoint not in self._endpoints]
        random.shuffle(added)
        self._endpoints = [endpoint for endpoint in self._endpoints if endpoint in endpoints] + added

    def _fail(self) -> None:
        """Switch to the next endpoint, after a pause."""
        self._drop()
        self._endpoints.append(self._endpoints.pop(0))
        self._not_before = time.monotonic() + PAUSE_S

    def _drop(self) -> None:
        line, self._line = self._line, None
        if line is not None:
            line.close()


def _is_unix(endpoint: Endpoint) -> bool:
    return endpoint.address.startswith("unix:")


def _connected(address: str, timeout_s: float | None) -> socket.socket:
    if address.startswith("unix:"):
        local = socket.socket(unix_family())
        with _closed_on_error(local):
            local.settimeout(timeout_s)
            local.connect(address.removeprefix("unix:"))
        return local
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    # A str would be IDNA-encoded, which imports a module and rejects names with empty labels.
    name: str | bytes = host.encode() if host.isascii() else host
    made = socket.create_connection((name, int(port)), timeout_s)  # type: ignore[arg-type]  # it takes bytes, too
    with _closed_on_error(made):
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        enable_keepalive(made)
    return made


@contextmanager
def _closed_on_error(made: socket.socket) -> Iterator[None]:
    try:
        yield
    except BaseException:
        made.close()
        raise


def _no_wake(_connection: object) -> None:
    """All output is sent before anything is waited for."""


def _untold_silence(_address: str) -> None:
    """The default: no listener."""


def _untold(_code: int, _text: str, _message: bytes) -> None:
    """The waiter reads the result from the call."""


def _nothing() -> None:
    """The constructor polls for readiness instead."""
