"""Shared memory for frames that are too large for a datagram, which then carries only their position.

Such a frame is copied twice, whereas ZeroMQ and its socket copy it four times and wake two more threads. That halves
the cost of moving a list or a watch's history between processes.
"""

import mmap
from struct import Struct
from typing import Final

from kvorum.node.links.frames import Process

BUFFER_BYTES: Final = 3 << 20
"""Enough for the chunks of a large response, or the two slices of history, that are in flight. Pages that are never
written take no memory."""

POSITION: Final = Struct("<II")

_FIRST_OFFSET: Final = 64


class FrameBuffer:
    """The large frames from one process to another. They are appended, from the start again whenever all are taken."""

    def __init__(self, size_bytes: int = BUFFER_BYTES) -> None:
        self._memory = mmap.mmap(-1, size_bytes)
        self._taken = memoryview(self._memory)[:8].cast("Q")  # written by the receiver, atomically
        self._sent = 0
        self._end = _FIRST_OFFSET

    def write(self, header: bytes, payload: bytes) -> bytes | None:
        """Returns the frame's POSITION, or None if it does not fit. Call `on_sent` once the receiver will get that."""
        if self._taken[0] == self._sent:
            self._end = _FIRST_OFFSET
        start = self._end
        payload_at = start + len(header)
        end = payload_at + len(payload)
        if end > len(self._memory):
            return None
        self._memory[start:payload_at] = header
        self._memory[payload_at:end] = payload
        self._end = end
        return POSITION.pack(start, end)

    def on_sent(self) -> None:
        self._sent += 1

    def take(self, data: bytes, offset: int) -> bytes:
        """Returns a copy of the frame whose POSITION is in `data`, and frees its space."""
        start, end = POSITION.unpack_from(data, offset)
        frame = self._memory[start:end]
        self._taken[0] += 1
        return frame


FrameBuffers = dict[tuple[int, int], FrameBuffer]
"""By sender and receiver."""


def create_frame_buffers(front_count: int) -> FrameBuffers:
    """The buffers of the links that carry values, for the processes that are forked afterwards."""
    pairs: list[tuple[int, int]] = [(Process.RAFT, Process.APPLY), (Process.APPLY, Process.WATCH)]
    for front in range(Process.FRONT, Process.FRONT + front_count):
        pairs += [(front, Process.RAFT), (Process.APPLY, front), (Process.WATCH, front)]
    return {pair: FrameBuffer() for pair in pairs}
