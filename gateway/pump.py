"""Forwards one saturated direction of a connection in a thread, which leaves the event loop to small messages.

splice(2) releases the GIL, so such threads use several cores.
"""

import os
import select
import threading
from typing import Final

from kvorum.gateway.wakeup import Wakeup

SPLICE_FLAGS: Final = 3  # SPLICE_F_MOVE | SPLICE_F_NONBLOCK, for which a Python without splice has no names

WAIT_MS: Final = 10
"""After this long without progress, the direction returns to the event loop."""

SHORT_READ_BYTES: Final = 1 << 14
SHORT_READS_MAX: Final = 8
"""After this many consecutive short reads, the direction returns to the event loop too."""


class ByteCount:
    """The event loop and pumps add to it without a lock: the GIL is not released within such an addition."""

    __slots__ = ("total",)

    def __init__(self) -> None:
        self.total = 0


class Pump(threading.Thread):
    """Until it `is_done` and signals `wakeup`, only it reads the source, writes the sink and uses the pipe.

    The pipe must be empty at first, and holds `pipe_bytes` at the end.
    """

    def __init__(
        self, source_fd: int, sink_fd: int, pipe: tuple[int, int], read_bytes: int, wakeup: Wakeup, count: ByteCount
    ) -> None:
        super().__init__(name="pump", daemon=True)
        self._wakeup = wakeup
        self._source_fd = source_fd
        self._sink_fd = sink_fd
        self._pipe = pipe
        self._count = count
        self._read_bytes = read_bytes
        self.must_stop = False
        self.pipe_bytes = 0
        self.has_failed = False
        self.is_done = False

    def run(self) -> None:
        try:
            self._forward()
        except OSError:
            self.has_failed = True
        finally:
            self.is_done = True
            self._wakeup.set()

    def _forward(self) -> None:
        """Copies bytes until it must stop, the reads become short, or EOF, which the event loop then reads again."""
        read_fd, write_fd = self._pipe
        readable, writable = select.poll(), select.poll()
        readable.register(self._source_fd, select.POLLIN)
        writable.register(self._sink_fd, select.POLLOUT)
        short_reads = 0
        while not self.must_stop and short_reads < SHORT_READS_MAX:
            try:
                if self.pipe_bytes:
                    self.pipe_bytes -= os.splice(read_fd, self._sink_fd, self.pipe_bytes, flags=SPLICE_FLAGS)
                else:
                    self.pipe_bytes = os.splice(self._source_fd, write_fd, self._read_bytes, flags=SPLICE_FLAGS)
                    self._count.total += self.pipe_bytes
                    short_reads = short_reads + 1 if self.pipe_bytes < SHORT_READ_BYTES else 0
            except BlockingIOError:
                if not (writable if self.pipe_bytes else readable).poll(WAIT_MS):
                    return
