"""The lines that the log has for requests that took too long (P20)."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

from kvorum.durations import format_duration

LINES_PER_S: Final = 100
"""What is slow beyond that is passed over: a member that is behind with everything must not spend its time on texts."""


class SlowLog:
    """Writes them by `warn(message, **fields)`, for what took longer than `limit_s`; `unix_s` is the time of day."""

    def __init__(self, warn: Callable[..., None], limit_s: float, unix_s: Callable[[], float] = time.time) -> None:
        self.limit_s = limit_s
        self.unix_s = unix_s
        self._warn = warn
        self._second = 0
        self._lines = 0

    def write(self, message: str, fields: Callable[[], Mapping[str, object]]) -> None:
        """One line, whose fields are worked out only if there is room for it."""
        second = int(self.unix_s())
        if second != self._second:
            self._second = second
            self._lines = 0
        self._lines += 1
        if self._lines <= LINES_PER_S:
            self._warn(message, **fields())


def duration_text(seconds: float) -> str:
    """As Go writes it, to the microsecond."""
    return format_duration(round(seconds * 1e6) * 1000)
