"""TCP keep-alive, which detects a peer that has vanished, as after a power loss or a lost route.

The kernel probes an idle connection every 30 s, as for etcd's listeners. On Linux, TCP_USER_TIMEOUT overrides the probe
count (tcp(7)), and also closes a connection with unacknowledged data, which would otherwise take 15 minutes.
"""

import socket
from typing import Final, Protocol

from kvorum.base.runtime.platforms import is_unsupported, keepalive_options

PROBE_INTERVAL_S: Final = 30
"""The idle time before the first probe, and the interval between probes."""

DEAD_PEER_TIMEOUT_S: Final = 120
"""The time after which an unresponsive peer is dropped, allowing for several lost probes. It also disconnects a live
client that leaves pending data unread for this long, so it must not be short."""

TCP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)
_OPTIONS: Final = keepalive_options(PROBE_INTERVAL_S, DEAD_PEER_TIMEOUT_S)


class Socket(Protocol):
    """A socket, or an event loop's wrapper of one."""

    @property
    def family(self) -> int: ...

    def setsockopt(self, level: int, name: int, value: int, /) -> None: ...


def tune_socket(sock: Socket, level: int, option: int, value: int) -> None:
    """Sets an option that a connection can do without, if the kernel supports it."""
    try:
        sock.setsockopt(level, option, value)
    except OSError as error:
        if not is_unsupported(error):
            raise


def enable_keepalive(sock: Socket) -> None:
    """Makes the kernel close the connection if the peer vanishes. Unix sockets do not need it."""
    if sock.family not in TCP_FAMILIES:
        return
    tune_socket(sock, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _OPTIONS:
        tune_socket(sock, socket.IPPROTO_TCP, option, value)
