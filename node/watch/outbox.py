"""Buffers the watch process's output to one front and sends it in frames, subject to credit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

FRAME_BYTES: Final = 1 << 20
"""A frame is sent at this size, so that the front can start on it."""


class Outbox:
    """The ordered item queue of one front. `has_credit()` and `send(payload)` use the link.

    Responses are queued even without credit, since the front limits its requests; events only while `has_capacity`.
    """

    __slots__ = ("_has_credit", "_items", "_send", "size_bytes")

    def __init__(self, has_credit: Callable[[], bool], send: Callable[[bytes], None]) -> None:
        self._has_credit = has_credit
        self._send = send
        self._items: list[bytes] = []
        self.size_bytes = 0

    def push(self, item: bytes) -> None:
        self._items.append(item)
        self.size_bytes += len(item)

    def has_capacity(self) -> bool:
        """Whether more events may be pushed. Sends a frame if one is full."""
        if not self._has_credit():
            return False
        if self.size_bytes >= FRAME_BYTES:
            self.flush()
            return self._has_credit()
        return True

    def flush(self) -> None:
        if self._items and self._has_credit():
            payload = b"".join(self._items)
            self._items.clear()
            self.size_bytes = 0
            self._send(payload)
