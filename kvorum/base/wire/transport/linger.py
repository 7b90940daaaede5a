"""Measures a socket's queues, and keeps a connection open past a timeout while its client reads the last output."""

import asyncio
import sys
from typing import Final

from kvorum.base.runtime.platforms import readable_check

if sys.platform == "win32":  # `kvorumctl console` serves HTTP there, with the fallbacks below.
    fcntl = termios = None
else:
    import fcntl
    import termios

STALL_S: Final = 120.0
"""A slow client's kernel acknowledges data in large steps, so it counts as stalled only after this long."""


def kernel_output_bytes(transport: asyncio.BaseTransport) -> int | None:
    """The output that a closed socket discards as soon as the client sends anything. None if the kernel does not
    report it, as under gVisor."""
    sock = transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0:
        return 0
    try:
        return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder)  # tcp(7), SIOCOUTQ
    except AttributeError, OSError:
        return None


def undelivered_bytes(transport: asyncio.WriteTransport) -> int:
    """Includes the kernel's part, if that is known."""
    return transport.get_write_buffer_size() + (kernel_output_bytes(transport) or 0)


def has_unread_input(transport: asyncio.BaseTransport) -> bool:
    sock = transport.get_extra_info("socket")
    if sock is None or sock.fileno() < 0:
        return False
    try:
        return any(fcntl.ioctl(sock, termios.FIONREAD, bytes(4)))
    except AttributeError, OSError:
        return bool(readable_check(sock)())


class Linger:
    __slots__ = ("_progress", "_stalled_at")

    def __init__(self) -> None:
        self._progress: tuple[int, int] | None = None
        self._stalled_at = 0.0

    def is_over(self, transport: asyncio.WriteTransport, now: float, calls: int = 0) -> bool:
        """Whether the client has received all output, or has stalled. A further call counts as progress.

        A kernel that does not report its queue may still hold output, so the client then gets all of STALL_S.
        """
        kernel_bytes = kernel_output_bytes(transport)
        size_bytes = transport.get_write_buffer_size() + (kernel_bytes or 0)
        if (size_bytes, calls) != self._progress:
            self._progress, self._stalled_at = (size_bytes, calls), now + STALL_S
        return (not size_bytes and kernel_bytes is not None) or now >= self._stalled_at
