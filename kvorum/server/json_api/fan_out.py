"""Limits the JSON streams that convert a message in one iteration of the event loop."""

from typing import Final

from kvorum.base.timers import CallLater

MAX_DIRECT_STREAMS: Final = 100
"""The streams that convert at once in one iteration. Converting and writing a small message takes 50 to 200 us."""


class FanOutLimit:
    """Admits a limited number of streams in each iteration, because an event may concern thousands.

    The limit counts streams, not messages. A stream that has to wait looks like a slow client to its service, which
    would make one with many watches much slower.
    """

    def __init__(self, call_later: CallLater) -> None:
        self._call_later = call_later
        self._admitted: set[object] = set()

    def admits(self, stream: object) -> bool:
        """Returns whether the stream may convert its messages at once in this iteration."""
        admitted = self._admitted
        if not admitted:
            self._call_later(0, admitted.clear)
        if len(admitted) < MAX_DIRECT_STREAMS:
            admitted.add(stream)
        return stream in admitted
