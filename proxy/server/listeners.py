"""Binds the proxy's listening sockets before the workers start, so that a port conflict fails start-up."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

from kvorum.base.net.listeners import bind_unix, can_reuse_port, listen_tcp
from kvorum.base.net.urls import Url, split_host_port
from kvorum.base.runtime.lifeline import inherit_fd


class BoundSocket:
    """The descriptor of a bound socket, inherited by a spawned worker.

    It stays open so that connections queue while a worker restarts, and is closed at shutdown so that they are refused.
    """

    __slots__ = ("fd",)

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __reduce__(self) -> tuple[type[BoundSocket], tuple[int]]:
        return BoundSocket, (inherit_fd(self.fd),)

    def socket(self) -> socket.socket:
        os.set_inheritable(self.fd, False)
        sock = socket.socket(fileno=os.dup(self.fd))
        sock.setblocking(False)
        return sock

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def bind_clients(address: str, count: int) -> list[BoundSocket]:
    """Bind `count` SO_REUSEPORT sockets, over which the kernel distributes connections. Raises StartFailed."""
    if address.startswith("unix:"):
        assert count == 1
        return [_bind_unix(address.removeprefix("unix:").removeprefix("//"))]
    parts = split_host_port(address)
    assert parts is not None, "checked with the flags"
    if count > 1:
        if not can_reuse_port():  # The workers then accept from one socket, which balances them less evenly.
            shared = _bind_tcp(*parts, reuse_port=False)
            return [shared, *(BoundSocket(os.dup(shared.fd)) for _ in range(count - 1))]
        # Check that the port is free first: SO_REUSEPORT would also share it with another proxy.
        _bind_tcp(*parts, reuse_port=False).close()
    return [_bind_tcp(*parts, reuse_port=count > 1) for _ in range(count)]


def bind_url(url: Url) -> BoundSocket:
    """A socket for --metrics-addr. Raises StartFailed."""
    return _bind_unix(url.socket_path) if url.is_unix else _bind_tcp(*url.address, reuse_port=False)


def unlink_socket(address: str) -> None:
    """Removes the file of a closed Unix socket, unless a successor has started on it during the drain period."""
    if address.startswith("unix:"):
        path = address.removeprefix("unix:").removeprefix("//")
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            if probe.connect_ex(path) not in (0, errno.EAGAIN):
                Path(path).unlink(missing_ok=True)


def _bind_tcp(host: str, port: str, *, reuse_port: bool) -> BoundSocket:
    host = "127.0.0.1" if host == "localhost" else host or "::"
    return BoundSocket(listen_tcp(host, int(port or "0"), reuse_port=reuse_port).detach())


def _bind_unix(path: str) -> BoundSocket:
    return BoundSocket(bind_unix(path).detach())
