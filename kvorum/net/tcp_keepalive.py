"""TCP connections whose other end vanished without a word: a machine that lost power, a route that is gone.

An idle connection is probed by the kernel every 30 s, as the reference's listeners have it. When it ends is for
TCP_USER_TIMEOUT to say, which overrides the number of unanswered probes (tcp(7)), and ends one whose last data nobody
acknowledges as well; that alone would take the kernel a quarter of an hour.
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
