"""The rate-limited slow request log of the front and apply processes (P20)."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Final

from kvorum.base.durations import format_duration

MAX_LINES_PER_S: Final = 100
"""Rate limit, so that an overloaded member does not spend its time on logging."""


class SlowLog:
    """The logger for requests slower than `limit_s`. It calls `warn(message, **fields)`; `unix_s` is the wall clock."""

    def __init__(self, warn: Callable[..., None], limit_s: float, unix_s: Callable[[], float] = time.time) -> None:
        self.limit_s = limit_s
        self.unix_s = unix_s
        self._warn = warn
        self._second = 0
        self._lines = 0

    @property
    def is_over_limit(self) -> bool:
        """Whether the rate limit has dropped a line in the current second."""
        return self._lines > MAX_LINES_PER_S and self._second == int(self.unix_s())

    def write(self, message: str, fields: Callable[[], Mapping[str, object]]) -> None:
        """Logs one line. `fields` is evaluated only within the rate limit."""
        second = int(self.unix_s())
        if second != self._second:
            self._second = second
            self._lines = 0
        self._lines += 1
        if self._lines <= MAX_LINES_PER_S:
            self._warn(message, **fields())


def format_go_duration(seconds: float) -> str:
    """Formats a duration as Go does, with microsecond precision."""
    return format_duration(round(seconds * 1e6) * 1000)
