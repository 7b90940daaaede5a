"""Stops an asynchronous command at the first signal."""

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from kvorum.base.runtime.platforms import signal_handler

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def on_first_signal(stop: Callable[[], object]) -> Iterator[None]:
    """SIGINT or SIGTERM calls `stop`. A second one kills the process, which may be waiting for a lost cluster."""

    def handle() -> None:
        stop()
        for number in SIGNALS:
            signal.signal(number, signal.SIG_DFL)

    loop = asyncio.get_running_loop()
    with signal_handler(loop, signal.SIGINT, handle), signal_handler(loop, signal.SIGTERM, handle):
        yield
