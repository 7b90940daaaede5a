"""Long requests as generators, which yield after each step of about a millisecond.

Where a step ends must never influence a result: members step differently.
"""

from collections.abc import Callable, Generator, Iterator
from heapq import merge
from typing import Any, Final

from kvorum.node.apply.mvcc.sliced_read import SlicedRead
from kvorum.node.apply.mvcc.spans import join

type Steps[T] = Generator[None, None, T]

Reply = bytes | Steps[list[bytes]]
"""A response, or the remaining steps of its request, which return it in pieces."""

STEP_ROWS: Final = 500
"""The work in one step. A row stands for 2 to 4 us."""

ROW_BYTES: Final = 2048
"""Copying this much counts as one row."""

_SORTED_PER_ROW: Final = 8


class Work:
    """The work since the last yield."""

    __slots__ = ("_rows",)

    def __init__(self) -> None:
        self._rows = 0

    def spend(self, rows: int, size_bytes: int = 0) -> bool:
        """Returns whether the step is complete, so that the caller must yield."""
        self._rows += rows + size_bytes // ROW_BYTES
        if self._rows < STEP_ROWS:
            return False
        self._rows = 0
        return True


def advance[T](steps: Steps[T]) -> T | None:
    """Runs one step. Returns the result after the last."""
    try:
        next(steps)
    except StopIteration as end:
        result: T = end.value
        return result
    return None


def run_to_end[T](steps: Steps[T]) -> T:
    while (result := advance(steps)) is None:
        pass
    return result


def finish(reply: Reply) -> bytes:
    """Runs all remaining steps."""
    return reply if isinstance(reply, bytes) else join(run_to_end(reply))


def chain(first: Steps[None], begin_next: Callable[[], Reply]) -> Steps[list[bytes]]:
    yield from first
    reply = begin_next()
    if isinstance(reply, bytes):
        return [reply]
    yield
    return (yield from reply)


def sort_in_steps[T](items: list[T], key: Callable[[T], Any] | None = None) -> Steps[Iterator[T]]:
    size = STEP_ROWS * _SORTED_PER_ROW
    runs: list[list[Any]] = []
    for first in range(0, len(items), size):
        if runs:
            yield
        run = items[first : first + size]
        runs.append(run if key is None else list(zip(map(key, run), range(first, first + size), run, strict=False)))
        runs[-1].sort()
    merged: Iterator[Any] = merge(*runs)
    return merged if key is None else (item for _, _, item in merged)


class ReadInSteps(SlicedRead):
    """A read whose slices are these steps."""

    __slots__ = ("_steps",)

    def __init__(self, steps: Steps[list[bytes]]) -> None:
        self._steps = steps

    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        return advance(self._steps)
