"""Removes the watches of streams whose clients have left, a few in each iteration of the event loop."""

from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

SLICE_WATCHES: Final = 256
"""Removing a watch takes 2 to 10 us. A stream with no more than these closes at once."""


class DepartedStream(Protocol):
    def close_partly(self, max_watches: int) -> bool:
        """Removes that many watches, or closes the stream if it has no more. Returns whether it is closed."""


class Departures:
    """A queue of streams to close. Meanwhile each works like that of a client which discards all responses."""

    def __init__(self, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._call_soon = call_soon
        self._streams: deque[DepartedStream] = deque()

    def add(self, stream: DepartedStream) -> None:
        if not self._streams:
            self._call_soon(self._run_slice)
        self._streams.append(stream)

    def _run_slice(self) -> None:
        if self._streams[0].close_partly(SLICE_WATCHES):
            self._streams.popleft()
        if self._streams:
            self._call_soon(self._run_slice)
