"""Decides whether the parked watches of a stream catch up together or take turns, at member and proxy.

Taking turns is fair, but each watch then scans the history on its own. That only pays while the client is the
bottleneck. One that reads as fast as the server sends gets every event sooner from a common scan.
"""

from typing import Final

MEMORY_S: Final = 1.0
"""Earlier times fade with this half-life."""

MIN_OBSERVED_S: Final = 0.05


class ReaderPace:
    __slots__ = ("_full_at", "_full_s", "_oldest_revision", "_total_s", "_writable_at", "is_fast")

    def __init__(self) -> None:
        self.is_fast = False
        self._writable_at: float | None = None
        self._full_at: float | None = None
        self._full_s = self._total_s = 0.0
        self._oldest_revision = 0

    def on_full(self, now: float) -> None:
        if self._full_at is None:
            self._full_at = now

    def on_writable(self, now: float, oldest_revision: int) -> None:
        """`oldest_revision` is that of the watch that is furthest behind. If it has got nothing, it goes first."""
        if self._writable_at is not None:
            elapsed_s = now - self._writable_at
            fade = 0.5 ** (elapsed_s / MEMORY_S)
            self._total_s = fade * self._total_s + elapsed_s
            self._full_s = fade * self._full_s + (elapsed_s if self._full_at is None else now - self._full_at)
        has_advanced = oldest_revision != self._oldest_revision
        self.is_fast = has_advanced and self._total_s > max(MIN_OBSERVED_S, 2 * self._full_s)
        self._writable_at, self._full_at, self._oldest_revision = now, None, oldest_revision
