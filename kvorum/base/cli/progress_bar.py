"""A progress bar for the command-line tools, shown only on a terminal and after one second."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from types import TracebackType
from typing import Final, Self, TextIO

from kvorum.base.cli.terminal import supports_escapes

SHOW_AFTER_S: Final = 1.0
REDRAW_S: Final = 0.1
CELLS: Final = 30

_CLEAR: Final = "\r\x1b[K"


class ProgressBar:
    """A progress bar: `with ProgressBar("restoring", total) as bar: bar.advance(amount)`. It is erased on exit.

    A total of 0 means unknown, and the bar then shows only activity.
    """

    def __init__(
        self,
        label: str,
        total: int,
        *,
        file: TextIO | None = None,
        now: Callable[[], float] = time.monotonic,
        enabled: bool = True,
    ) -> None:
        self.label = label
        self.total = total
        self._file = sys.stderr if file is None else file
        self._now = now
        self._started_at = now()
        visible = supports_escapes(sys.stderr) if file is None else file.isatty()
        self._next_draw_at = self._started_at + SHOW_AFTER_S if visible and enabled else float("inf")
        self._done = 0
        self._drawn = False

    def advance(self, amount: int) -> None:
        self._done += amount
        now = self._now()
        if now >= self._next_draw_at:
            self._next_draw_at = now + REDRAW_S
            self._draw(now - self._started_at)

    def close(self) -> None:
        if self._drawn:
            self._file.write(_CLEAR)
            self._file.flush()
            self._drawn = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def _draw(self, elapsed_s: float) -> None:
        minutes, seconds = divmod(int(elapsed_s), 60)
        text = f"{self.label} {minutes}:{seconds:02}"
        if self.total:
            fraction = min(1.0, self._done / self.total)
            filled_cells = int(fraction * CELLS)
            text = (
                f"{self.label} {'█' * filled_cells}{'░' * (CELLS - filled_cells)} "
                f"{fraction:4.0%} {minutes}:{seconds:02}"
            )
        self._file.write(_CLEAR + text)
        self._file.flush()
        self._drawn = True
