"""Measures a socket's queues, and keeps a connection open past a timeout while its client reads the last output."""

import asyncio
import fcntl
import sys
import termios
from typing import Final

STALL_S: Final = 120.0
"""A slow client's kernel acknowledges data in large steps, so it counts as stalled only after this long."""


def undelivered_bytes(transport: asyncio.WriteTransport) -> int:
    """Includes the kernel's part, which a closed socket discards as soon as the client sends anything."""
    return transport.get_write_buffer_size() + _queued_bytes(transport, termios.TIOCOUTQ)  # tcp(7), SIOCOUTQ


def unread_bytes(transport: asyncio.BaseTransport) -> int:
    return _queued_bytes(transport, termios.FIONREAD)


def _queued_bytes(transport: asyncio.BaseTransport, request: int) -> int:
    sock = transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0:
        return 0
    return int.from_bytes(fcntl.ioctl(sock, request, bytes(4)), sys.byteorder)


class Linger:
    __slots__ = ("_size_bytes", "_stalled_at")

    def __init__(self) -> None:
        self._size_bytes = 0
        self._stalled_at = 0.0

    def is_over(self, transport: asyncio.WriteTransport, now: float) -> bool:
        """Whether the client has received all output, or has stalled."""
        size_bytes = undelivered_bytes(transport)
        if size_bytes != self._size_bytes:
            self._size_bytes, self._stalled_at = size_bytes, now + STALL_S
        return not size_bytes or now >= self._stalled_at
