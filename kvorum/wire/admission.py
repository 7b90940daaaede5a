"""Bounds the bytes of large writes that handlers are executing. Further writes wait in their connection's buffer, where
flow control slows their sender, instead of being rejected by an overloaded member."""

from collections.abc import Callable
from typing import Final

from kvorum.timers import CallSoon

EXECUTING_BYTES: Final = 32 << 20
"""Half of what a front accepts in flight, which leaves the other half to small requests."""


class WriteAdmission:
    """A FIFO queue of calls. A call is any hashable object."""

    __slots__ = ("_call_soon", "_executing", "_executing_bytes", "_is_scheduled", "_waiting")

    def __init__(self, call_soon: CallSoon) -> None:
        self._call_soon = call_soon
        self._waiting: dict[object, tuple[int, Callable[[], None]]] = {}
        self._executing: dict[object, int] = {}
        self._executing_bytes = 0
        self._is_scheduled = False

    def submit(self, call: object, size_bytes: int, start: Callable[[], None]) -> None:
        """Calls `start` now, or when earlier calls have been released."""
        self._waiting[call] = (size_bytes, start)
        if len(self._waiting) == 1:
            self._admit()

    def release(self, call: object) -> None:
        """The call has finished, whether or not it had started."""
        self._waiting.pop(call, None)
        self._executing_bytes -= self._executing.pop(call, 0)
        if self._waiting and not self._is_scheduled:
            # Not now: the handler that is responding has not finished its own accounting.
            self._is_scheduled = True
            self._call_soon(self._admit)

    def _admit(self) -> None:
        self._is_scheduled = False
        while self._waiting:
            call, (size_bytes, start) = next(iter(self._waiting.items()))
            if self._executing and self._executing_bytes + size_bytes > EXECUTING_BYTES:
                return
            del self._waiting[call]
            self._executing[call] = size_bytes
            self._executing_bytes += size_bytes
            start()
