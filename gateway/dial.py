"""The gateway's non-blocking dialer, which tries a host's addresses in order.

Each attempt times out after 5 s, instead of the kernel's two minutes. Names are resolved in a thread and cached for 10
s, so addresses can change. While DNS is unavailable, the last addresses are used.
"""

import errno
import ipaddress
import math
import os
import select
import socket
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from kvorum.gateway.config import Lookup
from kvorum.net.tcp_keepalive import keep_alive

DIAL_TIMEOUT_S: Final = 5.0
"""For one address."""

NAME_AGE_S: Final = 10.0

NO_ROOM: Final = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.ENOSPC))
"""Local resource exhaustion: descriptors, memory or epoll watches."""

Dialed = Callable[[socket.socket | None, str, bool], None]
"""Receives the connected socket, or None with the reason and whether local resources ran out."""


def prepare(sock: socket.socket) -> None:
    """Enable TCP_NODELAY and TCP keepalive."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    keep_alive(sock)


class _Dial:
    """A pending connection and the socket of its current attempt."""

    __slots__ = ("address", "addresses", "done", "error", "port", "sock")

    def __init__(self, port: int, done: Dialed) -> None:
        self.port = port
        self.done = done
        self.addresses: deque[str] = deque()
        self.address = ""
        self.sock: socket.socket | None = None
        self.error = ""


class Dialer:
    """A non-blocking dialer by host and port.

    The event loop calls `on_event` for descriptors in `pending`, `on_time` at `due_s`, `on_lookups` when `wake_fd` is
    readable, and `settle` after each batch of events.
    """

    def __init__(self, epoll: select.epoll, lookup: Lookup, now: Callable[[], float]) -> None:
        self.pending: dict[int, _Dial] = {}
        self.wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._epoll = epoll
        self._lookup = lookup
        self._now = now
        self._deadlines: deque[tuple[float, socket.socket, _Dial]] = deque()
        self._ended: deque[tuple[_Dial, socket.socket | None, str, bool]] = deque()
        self._dead: list[socket.socket] = []
        self._addresses: dict[str, tuple[float, Sequence[str]]] = {}
        self._waiting: dict[str, list[_Dial]] = {}
        self._found: deque[tuple[str, Sequence[str], str]] = deque()
        self._wake_lock = threading.Lock()
        epoll.register(self.wake_fd, select.EPOLLIN)

    @property
    def due_s(self) -> float:
        """The deadline of the oldest attempt; infinity if there is none."""
        deadlines = self._deadlines
        while deadlines and deadlines[0][2].sock is not deadlines[0][1]:
            deadlines.popleft()  # already finished
        return deadlines[0][0] if deadlines else math.inf

    def know(self, host: str, addresses: Sequence[str]) -> None:
        """Cache freshly resolved addresses."""
        self._addresses[host] = (self._now(), addresses)

    def dial(self, host: str, port: int, done: Dialed) -> None:
        """Connect. `done` is called once, by `settle`."""
        dial = _Dial(port, done)
        found_s, addresses = (self._now(), (host,)) if is_address(host) else self._addresses.get(host, (-math.inf, ()))
        if self._now() - found_s < NAME_AGE_S:
            dial.addresses.extend(addresses)
            self._try_next(dial)
        elif host in self._waiting:
            self._waiting[host].append(dial)
        else:
            self._waiting[host] = [dial]
            threading.Thread(target=self._look_up, args=(host,), daemon=True).start()

    def on_event(self, fd: int) -> None:
        """Handle a finished attempt."""
        dial = self.pending[fd]
        sock = self._take(dial)
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if code:
            self._dead.append(sock)
            self._failed(dial, code)
        else:
            self._ended.append((dial, sock, "", False))

    def on_time(self) -> None:
        """Abort the attempts that have timed out."""
        now_s = self._now()
        while self.due_s <= now_s:
            dial = self._deadlines.popleft()[2]
            self._dead.append(self._take(dial))
            self._failed(dial, errno.ETIMEDOUT)

    def on_lookups(self) -> None:
        """Continue the dials whose names are resolved."""
        os.eventfd_read(self.wake_fd)
        while self._found:
            host, addresses, error = self._found.popleft()
            addresses = addresses or self._addresses.get(host, (0.0, ()))[1]
            if addresses:  # also if stale, so that the next dials do not wait for unresponsive DNS servers
                self.know(host, addresses)
            for dial in self._waiting.pop(host):
                dial.addresses.extend(addresses)
                dial.error = f"lookup {host}: {error}"
                self._try_next(dial)

    def settle(self) -> None:
        """Report results and close failed sockets. This is deferred so that no descriptor is reused within a batch."""
        while self._ended:
            dial, sock, error, local = self._ended.popleft()
            dial.done(sock, error, local)
        for sock in self._dead:
            sock.close()
        self._dead.clear()

    def close(self) -> None:
        """Abort all dials without calling their callbacks."""
        for dial in list(self.pending.values()):
            self._dead.append(self._take(dial))
        self._dead += [sock for _, sock, _, _ in self._ended if sock is not None]
        self._ended.clear()
        self.settle()
        with self._wake_lock:
            os.close(self.wake_fd)
            self.wake_fd = -1

    def _look_up(self, host: str) -> None:
        """Resolve a host. Runs in its own thread."""
        addresses: Sequence[str] = ()
        reason = "no such host"
        try:
            addresses = self._lookup(host)
        except OSError as error:
            reason = (error.strerror or str(error)).lower()
        self._found.append((host, addresses, reason))
        with self._wake_lock:
            if self.wake_fd >= 0:
                os.eventfd_write(self.wake_fd, 1)

    def _try_next(self, dial: _Dial) -> None:
        """Try the next address, skipping those that fail immediately."""
        while dial.addresses:
            address = dial.address = dial.addresses.popleft()
            try:
                sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM)
            except OSError as error:
                if error.errno in NO_ROOM:
                    self._ended.append((dial, None, (error.strerror or str(error)).lower(), True))
                    return
                dial.error = _error_text(dial, error.errno or 0)
                continue
            prepare(sock)
            code = sock.connect_ex((address, dial.port))
            if code not in (0, errno.EINPROGRESS):
                sock.close()
                dial.error = _error_text(dial, code)
                continue
            try:
                self._epoll.register(sock.fileno(), select.EPOLLOUT)
            except OSError as error:
                sock.close()
                self._ended.append((dial, None, str(error), True))
                return
            dial.sock = sock
            self.pending[sock.fileno()] = dial
            self._deadlines.append((self._now() + DIAL_TIMEOUT_S, sock, dial))
            return
        self._ended.append((dial, None, dial.error, False))

    def _failed(self, dial: _Dial, code: int) -> None:
        dial.error = _error_text(dial, code)
        self._try_next(dial)

    def _take(self, dial: _Dial) -> socket.socket:
        sock = dial.sock
        assert sock is not None
        dial.sock = None
        del self.pending[sock.fileno()]
        self._epoll.unregister(sock.fileno())
        return sock


def is_address(host: str) -> bool:
    """Whether the host is an IP address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def _error_text(dial: _Dial, code: int) -> str:
    place = f"[{dial.address}]" if ":" in dial.address else dial.address
    reason = "i/o timeout" if code == errno.ETIMEDOUT else f"connect: {os.strerror(code).lower()}"
    return f"dial tcp {place}:{dial.port}: {reason}"
