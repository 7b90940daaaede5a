"""Sets the TCP options of a gRPC connection: keep-alive, and a limit on unsent data."""

import asyncio
import contextlib
import socket
import struct
from typing import Final

from kvorum.base.net.tcp_keepalive import TCP_FAMILIES, enable_keepalive, tune_socket
from kvorum.base.runtime.platforms import is_linux, unsent_limit_option

TCP_NOTSENT_LOWAT: Final = unsent_limit_option()

_TCP_INFO: Final = 11
_TCP_INFO_FIELDS: Final = struct.Struct("=120xQ16xI")  # tcpi_bytes_acked and tcpi_notsent_bytes in linux/tcp.h


def set_tcp_options(transport: asyncio.BaseTransport, unsent_bytes: int) -> None:
    """Enables TCP keepalive and limits unsent data in the kernel. Unix sockets need neither."""
    sock: socket.socket = transport.get_extra_info("socket")
    enable_keepalive(sock)
    if sock.family in TCP_FAMILIES and TCP_NOTSENT_LOWAT is not None:
        tune_socket(sock, socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, unsent_bytes)


def upload_state(transport: asyncio.BaseTransport) -> tuple[int, int]:
    """The bytes that the peer's kernel has acknowledged, and those that wait to be sent. Zeros except for TCP on
    Linux."""
    sock: socket.socket | None = transport.get_extra_info("socket")
    if sock is None or not is_linux():
        return 0, 0
    try:
        return _TCP_INFO_FIELDS.unpack(sock.getsockopt(socket.IPPROTO_TCP, _TCP_INFO, _TCP_INFO_FIELDS.size))
    except OSError, struct.error:  # a Unix socket, a closed one, or a sandbox with a shorter structure
        return 0, 0


def discard_output_on_close(transport: asyncio.BaseTransport) -> None:
    """Makes closing the socket reset the connection, and drop its unsent data.

    Otherwise the kernel retransmits for minutes, and a write that has long failed arrives when a partition ends.
    """
    sock: socket.socket | None = transport.get_extra_info("socket")
    if sock is not None:
        with contextlib.suppress(OSError):  # the socket is already closed or reset
            # The structure has two shorts on Windows, and two ints elsewhere. Both are read as (1, 0).
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
