"""What the kernel is told of each connection's socket."""

import asyncio
import socket
from typing import Final

from kvorum.net.tcp_keepalive import keep_alive

TCP_NOTSENT_LOWAT: Final[int] = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
"""Linux's number. A Python that was built with older headers, as conda's is, has no name for it."""


def prepare(transport: asyncio.BaseTransport, unsent_bytes: int) -> None:
    """Notice a peer that vanishes, and take only so much beyond what is under way to it. Unix sockets need neither."""
    sock: socket.socket = transport.get_extra_info("socket")
    if sock.family != socket.AF_UNIX:
        keep_alive(sock)
        sock.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, unsent_bytes)
