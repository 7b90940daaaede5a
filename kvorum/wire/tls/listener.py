"""A listener for TLS, or for TLS and plain connections on one port.

An event loop's own TLS listener would neither reload certificates nor log rejected handshakes.
"""

import asyncio
import contextlib
import errno
import os
import socket
import ssl
from collections.abc import Callable
from typing import Final

from kvorum.net.listeners import format_socket_address
from kvorum.telemetry.log import Logger
from kvorum.wire.tls.contexts import HandshakeFailed
from kvorum.wire.tls.reload import Reloadable

HANDSHAKES_MAX: Final = 256
"""Concurrent handshakes per listener: a quarter of a second of CPU, at about a millisecond each. At the limit, new
connections wait in the accept queue, and handshakes older than `BUSY_HANDSHAKE_TIMEOUT_S` are aborted."""

BUSY_HANDSHAKE_TIMEOUT_S: Final = 2.0
"""The handshake timeout while other connections wait: several intercontinental round trips."""

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""The normal handshake timeout; for plaintext connections, the time to the first byte."""

RESOURCE_ERRNOS: Final = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM))
ACCEPT_PAUSE_S: Final = 1.0
"""How long accepting pauses when file descriptors run out."""

LOG_INTERVAL_S: Final = 10.0
"""The minimum interval between log entries with the same reason and host."""

MAX_LOG_ENTRIES: Final = 100

_HANDSHAKE_RECORD: Final = b"\x16"
"""The first byte of TLS (RFC 8446, section 5.1); no request in plain text begins with it."""


class RejectionLog:
    """Logs rejected connections, once per host and reason in `LOG_INTERVAL_S`."""

    def __init__(self, log: Logger, text: str, now: Callable[[], float]) -> None:
        self._log = log
        self._text = text
        self._now = now
        self._suppressed_until: dict[tuple[str, str], float] = {}
        self._suppressed_count = 0

    def report(self, remote: str, error: str) -> None:
        """Logs a rejected connection; `remote` is formatted by `format_socket_address`."""
        now = self._now()
        host = remote.rpartition(":")[0]
        if len(self._suppressed_until) >= MAX_LOG_ENTRIES:
            self._suppressed_until = {key: until for key, until in self._suppressed_until.items() if until > now}
        if len(self._suppressed_until) >= MAX_LOG_ENTRIES or self._suppressed_until.get((host, error), now) > now:
            self._suppressed_count += 1
            return
        self._suppressed_until[host, error] = now + LOG_INTERVAL_S
        extra = {"not_logged": self._suppressed_count} if self._suppressed_count else {}
        self._suppressed_count = 0
        self._log.warn(self._text, remote_addr=remote, error=error, **extra)


class TlsListener:
    """Accepts connections, and hands those that pass the handshake to protocols."""

    def __init__(
        self,
        sock: socket.socket,
        contexts: Reloadable[ssl.SSLContext],
        secure: Callable[[], asyncio.Protocol],
        rejections: RejectionLog,
        log: Logger,
        *,
        plain: Callable[[], asyncio.Protocol] | None = None,
    ) -> None:
        """Takes ownership of the listening `sock`. `secure` creates the protocol after a TLS handshake. `plain` creates
        it for a plaintext connection; without `plain`, those are rejected.

        Raises OSError if the TLS context cannot be loaded.
        """
        contexts.current()
        self._sock = sock
        self._contexts = contexts
        self._secure = secure
        self._plain = plain
        self._rejections = rejections
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], float] = {}
        """Handshakes in progress with their start times, oldest first."""
        self._resume_timer: asyncio.TimerHandle | None = None
        """While accepting is paused: the timer that resumes it at the latest."""
        self._closed = False
        sock.setblocking(False)
        self._loop.add_reader(sock, self._accept)

    def close(self) -> None:
        """Stops accepting. Established connections belong to their protocols and stay open."""
        if self._closed:
            return
        self._closed = True
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        else:
            self._loop.remove_reader(self._sock)
        self._sock.close()
        for handshake in self._handshakes:
            handshake.cancel()

    async def wait_closed(self) -> None:
        if self._handshakes:
            await asyncio.wait(self._handshakes)

    def _accept(self) -> None:
        """Accepts one connection per loop iteration. More would only queue for their handshakes, and this spreads
        connections evenly over the processes that share the socket."""
        if len(self._handshakes) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshakes.values()))
            self._pause(oldest + BUSY_HANDSHAKE_TIMEOUT_S - self._loop.time(), self._abort_slow_handshakes)
            return
        try:
            connection, address = self._sock.accept()
        except BlockingIOError:  # another process was faster
            return
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                self._log.warn("paused accepting connections", reason=(error.strerror or str(error)).lower())
                self._pause(ACCEPT_PAUSE_S, self._resume)
            return  # else it was broken before it was accepted (accept(2), "Error handling")
        connection.setblocking(False)
        task = self._loop.create_task(self._admit(connection, format_socket_address(address)))
        self._handshakes[task] = self._loop.time()
        task.add_done_callback(self._on_handshake_done)

    def _pause(self, wait_s: float, on_timer: Callable[[], None]) -> None:
        self._loop.remove_reader(self._sock)
        self._resume_timer = self._loop.call_later(max(wait_s, 0.0), on_timer)

    def _abort_slow_handshakes(self) -> None:
        until = self._loop.time() - BUSY_HANDSHAKE_TIMEOUT_S
        for handshake, started_at in self._handshakes.items():
            if started_at <= until:
                handshake.cancel()
        self._resume()

    def _resume(self) -> None:
        assert self._resume_timer is not None
        self._resume_timer.cancel()
        self._resume_timer = None
        self._loop.add_reader(self._sock, self._accept)

    def _on_handshake_done(self, handshake: asyncio.Task[None]) -> None:
        del self._handshakes[handshake]
        if self._resume_timer is not None and not self._closed and len(self._handshakes) == HANDSHAKES_MAX - 1:
            self._resume()
        if not handshake.cancelled():
            handshake.result()  # reports a bug to the loop's exception handler

    async def _admit(self, connection: socket.socket, remote: str) -> None:
        duplicate_fd = -1
        try:
            # The loop closes a failed connection before the TLS alert is sent; the duplicate keeps it open.
            duplicate_fd = os.dup(connection.fileno())
            if self._plain is not None and await self._first_byte(connection) != _HANDSHAKE_RECORD:
                await self._loop.connect_accepted_socket(self._plain, connection)
            else:
                await self._loop.connect_accepted_socket(
                    self._secure, connection, ssl=self._contexts.current(), ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S
                )
        except OSError as error:
            if isinstance(error, HandshakeFailed) and error.alert:
                with contextlib.suppress(OSError):  # the client has already disconnected
                    os.write(duplicate_fd, error.alert)
            self._rejections.report(remote, str(error) or "the connection was closed during the handshake")
            connection.close()
        except asyncio.CancelledError:
            connection.close()
            if self._closed:
                raise
            self._rejections.report(remote, "the handshake took too long while others waited")
        finally:
            if duplicate_fd >= 0:
                os.close(duplicate_fd)

    async def _first_byte(self, connection: socket.socket) -> bytes:
        """Peeks at the first byte; empty if the peer has closed. Raises TimeoutError."""
        while True:
            with contextlib.suppress(BlockingIOError):
                return connection.recv(1, socket.MSG_PEEK)
            readable = asyncio.Event()
            self._loop.add_reader(connection, readable.set)
            try:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    await readable.wait()
            except TimeoutError:
                raise TimeoutError(f"nothing was sent for {HANDSHAKE_TIMEOUT_S:g} s") from None
            finally:
                self._loop.remove_reader(connection)
