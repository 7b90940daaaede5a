"""Collects the output of an HTTP/1.1 connection into few writes."""

import asyncio
from typing import Final

COALESCE_BYTES: Final = 64 * 1024
"""The most output that is coalesced into one write."""


class OutputBuffer:
    """Coalesces the output of a loop iteration, so that status and body leave in one packet and a client gets the whole
    response in one read."""

    __slots__ = ("_is_flush_scheduled", "_loop", "_size_bytes", "_transport", "owner_flushes", "pieces")

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport = transport
        self._loop = loop
        self.pieces: list[bytes] = []
        self._size_bytes = 0
        self._is_flush_scheduled = False
        self.owner_flushes = False
        """Set while the owner is about to call `flush`, so that a write need not schedule one."""

    def write(self, data: bytes | None) -> None:
        if not data:
            return
        self.pieces.append(data)
        self._size_bytes += len(data)
        if self._size_bytes > COALESCE_BYTES:
            self.flush()
        elif not (self._is_flush_scheduled or self.owner_flushes):
            self._is_flush_scheduled = True
            self._loop.call_soon(self._run_scheduled_flush)

    def flush(self) -> None:
        pieces = self.pieces
        size_bytes = self._size_bytes
        self.pieces = []
        self._size_bytes = 0
        if not pieces or self._transport.is_closing():
            return
        if size_bytes > COALESCE_BYTES:
            self._transport.writelines(pieces)  # one write too, without a copy
        else:
            self._transport.write(b"".join(pieces))

    def _run_scheduled_flush(self) -> None:
        self._is_flush_scheduled = False
        self.flush()
