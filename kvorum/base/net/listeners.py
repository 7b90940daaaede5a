"""Binds TCP and Unix listening sockets, with etcd's error texts (behaviour S37)."""

import errno
import socket
import stat
from pathlib import Path
from typing import Final

from kvorum.base.runtime.exit import StartFailed
from kvorum.base.runtime.platforms import if_supported

BACKLOG: Final = 65_535
"""The accept queue holds a reconnect storm. The kernel caps it at net.core.somaxconn."""


class ListenFailed(StartFailed):
    """A listener cannot be bound."""


def bind_tcp(host: str, port: int, *, reuse_port: bool = False, dual_stack: bool = True) -> socket.socket:
    """A bound, non-blocking socket. As in Go, `0.0.0.0` and `::` both accept IPv4 and IPv6; without `dual_stack`,
    `0.0.0.0` accepts only IPv4. Raises ListenFailed."""
    try:
        if host == "::" or (host == "0.0.0.0" and dual_stack):
            return _bind_wildcard(port, reuse_port)
        return _bind(host, port, reuse_port)
    except OSError as error:
        raise listen_error(format_tcp_address(host, port), error) from None


def listen_tcp(host: str, port: int, *, reuse_port: bool = False) -> socket.socket:
    """A listening socket. A port conflict may surface only at listen(), and an event loop would not report it."""
    sock = bind_tcp(host, port, reuse_port=reuse_port)
    try:
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        raise listen_error(format_tcp_address(host, port), error) from None
    return sock


def can_reuse_port() -> bool:
    with if_supported(), socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        return True
    return False


def _bind_wildcard(port: int, reuse_port: bool) -> socket.socket:
    try:
        return _bind("::", port, reuse_port)
    except OSError as error:
        if error.errno not in (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL):
            raise
    return _bind("0.0.0.0", port, reuse_port)  # this host has no IPv6


def _bind(host: str, port: int, reuse_port: bool) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if reuse_port:
            if not can_reuse_port():
                raise OSError(errno.ENOPROTOOPT, "this host does not support SO_REUSEPORT")
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, host != "::")
        sock.bind((host, port))
    except OSError:
        sock.close()
        raise
    sock.setblocking(False)
    return sock


def bind_unix(path: str) -> socket.socket:
    """A bound, non-blocking Unix socket. As in etcd, an existing socket file is replaced even if it may be in use.
    Raises ListenFailed."""
    file = Path(path)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        if file.exists() and stat.S_ISSOCK(file.lstat().st_mode):
            file.unlink()
        sock.bind(path)
    except OSError as error:
        sock.close()
        raise listen_error(f"unix {path}", error) from None
    sock.setblocking(False)
    return sock


def strip_ipv4_mapping(host: str) -> str:
    """A remote address without the `::ffff:` that a dual-stack socket puts before IPv4 addresses."""
    return host.removeprefix("::ffff:") if "." in host else host


def format_socket_address(name: object) -> str:
    if isinstance(name, tuple):
        host, port = strip_ipv4_mapping(name[0]), name[1]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return name if isinstance(name, str) else ""


def format_tcp_address(host: str, port: int) -> str:
    return f"tcp [{host}]:{port}" if ":" in host else f"tcp {host}:{port}"


def listen_error(address: str, error: OSError) -> ListenFailed:
    return ListenFailed(f"listen {address}: bind: {(error.strerror or str(error)).lower()}")
