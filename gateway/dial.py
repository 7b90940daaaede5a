"""The gateway's non-blocking dialer. A dial times out after 5 s, instead of the kernel's two minutes."""

import errno
import os
import select
import socket
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from kvorum.base.net.listeners import format_tcp_address
from kvorum.base.net.tcp_keepalive import enable_keepalive, tune_socket

DIAL_TIMEOUT_S: Final = 5.0

EXHAUSTION_ERRNOS: Final = frozenset((errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.ENOSPC))
"""Local resource exhaustion: descriptors, memory or epoll watches."""

DialCallback = Callable[[socket.socket | None, int], None]
"""Receives the connected socket, or None and the errno."""


def configure_socket(sock: socket.socket) -> None:
    sock.setblocking(False)
    tune_socket(sock, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(sock)


class _Dial(NamedTuple):
    sock: socket.socket
    peer: tuple[str, int]
    deadline_s: float
    on_done: DialCallback


class Dialer:
    """The event loop calls `on_event` for descriptors in `pending`, `expire` periodically, and `deliver_results` after
    each batch of events."""

    def __init__(self, epoll: select.epoll, now: Callable[[], float]) -> None:
        self.pending: dict[int, _Dial] = {}
        self._epoll = epoll
        self._now = now
        self._results: deque[tuple[DialCallback, socket.socket | None, int]] = deque()
        self._to_close: list[socket.socket] = []

    def dial(self, address: str, port: int, on_done: DialCallback) -> None:
        """Connects to an IP address. `on_done` is called once, by `deliver_results`."""
        sock = None
        try:
            sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_STREAM)
            configure_socket(sock)
            code = sock.connect_ex((address, port))
            if code in (0, errno.EINPROGRESS):
                self._epoll.register(sock.fileno(), select.EPOLLOUT)
                self.pending[sock.fileno()] = _Dial(sock, (address, port), self._now() + DIAL_TIMEOUT_S, on_done)
                return
        except OSError as error:
            code = error.errno or errno.EINVAL
        if sock is not None:
            sock.close()
        self._results.append((on_done, None, code))

    def on_event(self, fd: int) -> None:
        self._finish(fd, self.pending[fd].sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))

    def expire(self, peer: tuple[str, int] | None = None) -> None:
        """Times out the dials that have passed their deadline, and all dials to `peer`."""
        now_s = self._now()
        for fd in [fd for fd, dial in self.pending.items() if dial.deadline_s <= now_s or dial.peer == peer]:
            self._finish(fd, errno.ETIMEDOUT)

    def close_later(self, sock: socket.socket) -> None:
        self._to_close.append(sock)

    def deliver_results(self) -> None:
        """Closes failed sockets and reports results. It is deferred so that no descriptor is reused within a batch."""
        while self._to_close:
            self._to_close.pop().close()
        while self._results:
            on_done, sock, code = self._results.popleft()
            on_done(sock, code)

    def close(self) -> None:
        """Aborts all dials without calling their callbacks."""
        for fd in list(self.pending):
            self._finish(fd, errno.ECANCELED)
        self._to_close += [sock for _, sock, _ in self._results if sock is not None]
        self._results.clear()
        self.deliver_results()

    def _finish(self, fd: int, code: int) -> None:
        dial = self.pending.pop(fd)
        self._epoll.unregister(fd)
        if code:
            self.close_later(dial.sock)
        self._results.append((dial.on_done, None if code else dial.sock, code))


def dial_error_text(address: str, port: int, code: int) -> str:
    reason = "i/o timeout" if code == errno.ETIMEDOUT else f"connect: {os.strerror(code).lower()}"
    return f"dial {format_tcp_address(address, port)}: {reason}"
