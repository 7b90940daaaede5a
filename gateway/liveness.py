"""The sockets of the gateway's liveness probes, which need no credentials. `health.py` decides when they are sent.

A ping reuses one connection, and only kvorum's servers support it. A probe opens a connection and half-closes it. Any
server then closes its side, whereas the kernel of a hung one only completes the TCP handshake.
"""

import errno
import math
import select
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from kvorum.base.backoff import Backoff
from kvorum.base.net import ping
from kvorum.gateway.dial import DIAL_TIMEOUT_S, EXHAUSTION_ERRNOS, Dialer, dial_error_text
from kvorum.gateway.health import HealthMonitor, Target

PING_TIMEOUT_S: Final = 60.0
"""Then the connection is replaced. A new one may have to wait behind a reconnect storm."""

PING_BACKOFF: Final = Backoff(1.0, 600.0)
"""Between pings to a server that rejects them. It may log each one, and it may be upgraded."""

Readers = dict[int, Callable[[], None]]
"""The event loop's handlers of readable descriptors."""


class _Link:
    """A connection with at most one request in flight. `on_input` gets no bytes once it is closed."""

    def __init__(self, epoll: select.epoll, readers: Readers, dialer: Dialer) -> None:
        self._epoll = epoll
        self._readers = readers
        self._dialer = dialer
        self.sock: socket.socket | None = None
        self.is_dialing = False
        self.deadline_s = math.inf

    @property
    def is_pending(self) -> bool:
        return self.is_dialing or self.deadline_s < math.inf

    def attach(self, sock: socket.socket, on_input: Callable[[bytes], None]) -> None:
        """Raises OSError."""
        self.sock = sock
        self._epoll.register(sock.fileno(), select.EPOLLIN)
        self._readers[sock.fileno()] = partial(_read, sock, on_input)

    def close(self) -> None:
        sock = self.sock
        self.sock = None
        self.deadline_s = math.inf
        if sock is not None:
            if self._readers.pop(sock.fileno(), None) is not None:
                self._epoll.unregister(sock.fileno())
            self._dialer.close_later(sock)


def _read(sock: socket.socket, on_input: Callable[[bytes], None]) -> None:
    try:
        data = sock.recv(1024)
    except BlockingIOError:
        return
    except OSError:
        data = b""  # a reset is also a way to close
    on_input(data)


class LivenessProbes:
    """Probes one target, and reports the results to the monitor."""

    def __init__(
        self,
        target: Target,
        port: int,
        monitor: HealthMonitor,
        dialer: Dialer,
        epoll: select.epoll,
        readers: Readers,
        now: Callable[[], float],
    ) -> None:
        self._target = target
        self._port = port
        self._monitor = monitor
        self._dialer = dialer
        self._now = now
        self._pings = _Link(epoll, readers, dialer)
        self._probe = _Link(epoll, readers, dialer)
        self._backoff_s = 0.0
        self._ping_again_at_s = -math.inf

    @property
    def is_dialing(self) -> bool:
        return self._pings.is_dialing or self._probe.is_dialing

    def ping(self) -> None:
        if self._pings.is_pending or self._now() < self._ping_again_at_s:
            return
        if self._pings.sock is None:
            self._pings.is_dialing = True
            self._dialer.dial(self._target.address, self._port, self._on_ping_dialed)
        else:
            self._send_ping(self._pings.sock)

    def probe(self) -> None:
        if not self._probe.is_pending:
            self._probe.is_dialing = True
            self._dialer.dial(self._target.address, self._port, self._on_probe_dialed)

    def expire(self) -> None:
        if self._now() >= self._pings.deadline_s:
            self.reset_pings()
        if self._now() >= self._probe.deadline_s:
            self._probe.close()
            self._monitor.on_timeout(self._target, "no response to a probe")

    def reset_pings(self) -> None:
        """The next ping uses a new connection. After a partition, the kernel would back off on the old one."""
        self._pings.close()
        self._target.is_ready = None
        self._backoff_s = 0.0
        self._ping_again_at_s = -math.inf

    def close(self) -> None:
        self._pings.close()
        self._probe.close()

    def on_dial_failed(self, code: int) -> None:
        """Reports the errno of a probe's or a client's dial."""
        target = self._target
        error = dial_error_text(target.address, self._port, code)
        if code in EXHAUSTION_ERRNOS:
            target.unanswered_ticks = 0  # the server has had no chance to respond
        elif code == errno.ETIMEDOUT:
            self._monitor.on_timeout(target, error)
        else:
            if code == errno.ECONNREFUSED:  # the host is alive, and its server may be draining
                self._monitor.on_alive(target)
            self._monitor.on_dial_failed(target, error)

    def _on_ping_dialed(self, sock: socket.socket | None, _code: int) -> None:
        self._pings.is_dialing = False
        if sock is not None:  # otherwise the probe that follows reports the error
            self._send_ping(sock)

    def _send_ping(self, sock: socket.socket) -> None:
        self._pings.deadline_s = self._now() + PING_TIMEOUT_S
        try:
            if self._pings.sock is None:
                self._pings.attach(sock, self._on_ping_input)
            sock.send(ping.CAPACITY_PING)
        except OSError:
            self._on_ping_input(b"")

    def _on_ping_input(self, data: bytes) -> None:
        if data in (ping.READY, ping.NOT_READY, ping.FULL):
            self._pings.deadline_s = math.inf
            self._backoff_s = 0.0
            self._monitor.on_ping_response(self._target, data != ping.NOT_READY, data == ping.FULL)
        else:
            self._pings.close()
            self._target.is_ready = None
            self._ping_again_at_s = self._now() + self._backoff_s
            self._backoff_s = PING_BACKOFF.after(self._backoff_s)

    def _on_probe_dialed(self, sock: socket.socket | None, code: int) -> None:
        self._probe.is_dialing = False
        if sock is None:
            self.on_dial_failed(code)
            return
        self._probe.deadline_s = self._now() + DIAL_TIMEOUT_S
        try:
            self._probe.attach(sock, self._on_probe_input)
            sock.shutdown(socket.SHUT_WR)
        except OSError as error:
            self._probe.close()
            self.on_dial_failed(error.errno or 0)

    def _on_probe_input(self, _data: bytes) -> None:
        self._probe.close()
        self._monitor.on_probe_passed(self._target)
