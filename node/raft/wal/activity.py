"""The system calls that are in flight on the WAL's files, so that another thread can see that one hangs."""

from collections.abc import Callable
from threading import get_ident
from time import monotonic


class DiskActivity:
    """The registry of blocking calls in flight. Thread-safe: each thread changes only its own entry."""

    def __init__(self) -> None:
        self._calls: dict[int, tuple[float, str]] = {}

    def call[**P, T](self, function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Calls a function that may block on the disk."""
        thread = get_ident()
        self._calls[thread] = (monotonic(), function.__name__)
        try:
            return function(*arguments, **keywords)
        finally:
            del self._calls[thread]

    def oldest(self) -> tuple[float, str] | None:
        """The start time (monotonic seconds) and the name of the oldest call in flight."""
        return min(self._calls.copy().values(), default=None)
