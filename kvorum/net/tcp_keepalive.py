"""TCP keep-alive, which detects a peer that has vanished, as after a power loss or a lost route.

The kernel probes an idle connection every 30 s, as for etcd's listeners. On Linux, TCP_USER_TIMEOUT overrides the probe
count (tcp(7)), and also closes a connection with unacknowledged data, which would otherwise take 15 minutes.
"""

import socket
from typing import Final, Protocol

from kvorum.runtime.platforms import keepalive_options

PROBE_S: Final = 30
"""Silence before the first probe, and between probes."""

GONE_S: Final = 120
"""Silence after which the other end is gone: several probes may be lost before. Also how long a living client may leave
its socket unread when the kernel holds data for it; then it has to connect again, so this must not be short."""

TCP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)
_OPTIONS: Final = keepalive_options(PROBE_S, GONE_S)


class Socket(Protocol):
    """A socket, or what an event loop gives for one."""

    @property
    def family(self) -> int: ...

    def setsockopt(self, level: int, name: int, value: int, /) -> None: ...


def keep_alive(sock: Socket) -> None:
    """Have the kernel end the connection when its other end is gone. Unix sockets always know."""
    if sock.family not in TCP_FAMILIES:
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _OPTIONS:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
