"""Ends a wait at start-up when a stop signal arrives.

Discovery and --join can wait forever, and pid 1 ignores a signal that has no handler (S49).
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

from kvorum.base.runtime.spawn import STOP_SIGNALS

REPEAT_S: Final = 2.0
"""Longer than the cleanup of any wait, which a repetition would interrupt."""


class Interrupted(KeyboardInterrupt):
    """A stop signal arrived during discovery or the wait of --join. The base class makes asyncio propagate it."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.signal = number


@contextmanager
def interruptible(repeat_s: float = REPEAT_S) -> Iterator[None]:
    """Raises Interrupted in the block if a stop signal arrives. Use it in the main thread.

    A signal handler runs between any two bytecodes. If that is inside a finalizer, Python discards its exception, so a
    timer raises it again until the block ends. Inside an event loop, the exception could lose a task's wake-up, and the
    loop's cleanup would wait forever for that task. A callback of the loop raises it instead.
    """
    from asyncio import get_running_loop  # lazy: slow to import, and --help does not need it

    received: list[int] = []

    def raise_interrupted() -> NoReturn:
        raise Interrupted(received[0])

    def interrupt(number: int, _frame: object) -> None:
        received.append(number)
        if len(received) == 1:
            handlers[signal.SIGALRM] = signal.signal(signal.SIGALRM, interrupt)
            signal.setitimer(signal.ITIMER_REAL, repeat_s, repeat_s)
        try:
            loop = get_running_loop()
        except RuntimeError:
            raise Interrupted(received[0]) from None
        loop.call_soon_threadsafe(raise_interrupted)

    handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
    try:
        for number in STOP_SIGNALS:
            signal.signal(number, interrupt)
        yield
    finally:
        if received:
            signal.setitimer(signal.ITIMER_REAL, 0)
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if received:
        raise_interrupted()
