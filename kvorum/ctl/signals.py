"""Turns SIGINT and SIGTERM into an exception, so that kvorumctl commands can clean up."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn


class Stopped(BaseException):
    """The command was interrupted by a signal."""


@contextmanager
def raise_on_signal() -> Iterator[None]:
    """Within the block, SIGINT and SIGTERM raise Stopped."""

    def stop(_number: int, _frame: object) -> NoReturn:
        raise Stopped

    previous = [(number, signal.signal(number, stop)) for number in (signal.SIGINT, signal.SIGTERM)]
    try:
        yield
    finally:
        for number, handler in previous:
            signal.signal(number, handler)
