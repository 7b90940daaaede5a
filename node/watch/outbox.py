"""Buffers the watch process's output to one front and sends it in frames, subject to credit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

FRAME_BYTES: Final = 1 << 20
"""A frame is sent at this size, so that the front can start on it."""

Pieces = list[bytes | memoryview]
"""Items or their parts, which are copied only once: into the frame."""


class Outbox:
    """The ordered item queue of one front. `has_credit()` and `send(items, size_bytes)` use the link.

    Responses are queued even without credit, since the front limits its requests, and so are small live events.
    """

    __slots__ = ("_has_credit", "_items", "_send", "size_bytes")

    def __init__(self, has_credit: Callable[[], bool], send: Callable[[Pieces, int], None]) -> None:
        self._has_credit = has_credit
        self._send = send
        self._items: Pieces = []
        self.size_bytes = 0

    def push(self, item: bytes) -> None:
        self._items.append(item)
        self.size_bytes += len(item)

    def extend(self, pieces: Pieces) -> None:
        self._items += pieces
        self.size_bytes += sum(map(len, pieces))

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
            self._send(self._items, self.size_bytes)
            self._items, self.size_bytes = [], 0
