"""Limits how many large responses a client assembles at once on one connection.

A server interleaves its streams, so each of a proxy's hundreds of streams could hold an almost complete message, which
no client is charged for. Here, such messages take turns: the others get no further window, and so stay at the server.
Small messages never wait, and neither do those that are forwarded in pieces.
"""

from kvorum.base.wire.grpc.calls import PIECEWISE_BYTES, ClientCall
from kvorum.base.wire.http2.receive_windows import ReceiveWindows


class AssemblyQueue:
    """Methods return the frames to send, which may be none."""

    __slots__ = ("_admitted", "_free_bytes", "_held_at_tick", "_waiting", "_was_bulk", "_windows")

    def __init__(self, windows: ReceiveWindows, max_bytes: int) -> None:
        self._windows, self._free_bytes = windows, max_bytes
        self._admitted: dict[ClientCall, int] = {}
        """The calls that may complete their message, and the bytes that are reserved for each."""
        self._waiting: tuple[dict[ClientCall, None], ...] = ({}, {})
        """By `is_bulk`. The two queues alternate, so that a current watcher does not wait for every catch-up."""
        self._was_bulk = True
        self._held_at_tick: dict[ClientCall, int] = {}

    def admits(self, call: ClientCall) -> bool:
        """Whether the call may get more window now. Otherwise it gets that when its turn comes."""
        reader, small_bytes = call.reader, self._windows.throttled_window
        if reader is None or reader.consume or reader.plain_bytes <= small_bytes or call in self._admitted:
            return True
        if self._free_bytes <= 0:
            self._waiting[call.is_bulk][call] = None
            return False
        # One huge message must not occupy the whole limit for as long as it takes.
        self._admitted[call] = reserved_bytes = min(reader.plain_bytes, PIECEWISE_BYTES)
        self._free_bytes -= reserved_bytes
        return True

    def release(self, call: ClientCall) -> bytes:
        """The call's message was delivered or discarded."""
        self._waiting[call.is_bulk].pop(call, None)
        self._held_at_tick.pop(call, None)
        self._free_bytes += self._admitted.pop(call, 0)
        out = b""
        while self._free_bytes > 0 and (queue := self._waiting[not self._was_bulk] or self._waiting[self._was_bulk]):
            del queue[successor := next(iter(queue))]
            self._was_bulk = successor.is_bulk
            if successor.reading:  # A paused call requests its window again when it resumes.
                out += self._windows.replenish(successor)
        return out

    def tick(self) -> bytes:
        """A message that has not advanced since the last tick loses its turn. Its call may be paused, or the server may
        be unable to continue it until the waiting streams have freed its memory."""
        before = self._held_at_tick
        self._held_at_tick = {call: call.reader.held_bytes for call in self._admitted if call.reader is not None}
        stalled = [call for call, held_bytes in self._held_at_tick.items() if before.get(call) == held_bytes]
        return b"".join(map(self.release, stalled))
