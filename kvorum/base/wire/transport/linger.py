"""Keeps a connection open past a timeout for as long as its client goes on reading the last output."""

import asyncio
import fcntl
import sys
import termios
from typing import Final

STALL_S: Final = 120.0
"""A slow client's kernel acknowledges data in large steps, so it counts as stalled only after this long."""


def undelivered_bytes(transport: asyncio.WriteTransport) -> int:
    """Includes the kernel's part, which a closed socket discards as soon as the client sends anything."""
    size_bytes = transport.get_write_buffer_size()
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.fileno() >= 0:
        size_bytes += int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)  # tcp(7), SIOCOUTQ
    return size_bytes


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
