"""Event loops with real sockets, on a clock that a pause of the machine does not move.

The clock counts ticks. A tick takes at least one iteration of an event loop and at least one real millisecond, and adds
exactly one millisecond. So a pause of any length counts as one millisecond, a timeout of 50 ms leaves 50 iterations for
the work that must come first, and the clock never overtakes the kernel. A test skips a long wait with `clock.advance`.

While such a loop is open, `time.monotonic` returns the same clock, because kvorum's deadlines use both. The timeouts of
blocking sockets and of `threading` stay real. Code without sockets needs only `Clock` of tests/fakes.py.
"""

import asyncio
import heapq
import itertools
import os
import selectors
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import uvloop

from tests.waiting import DEADLINE_S

TICK_S = 0.001

_real_monotonic = time.monotonic


class TickClock:
    """The time that all open loops share, also those in other threads."""

    def __init__(self) -> None:
        self._now = 0.0
        self._ticked_at = 0.0
        """The real time of the last tick."""
        self._open_loops = 0
        self._lock = threading.Lock()

    def monotonic(self) -> float:
        """An object that kept this method gets the real time once the last loop has closed."""
        return self._now if self._open_loops else _real_monotonic()

    def advance(self, seconds: float) -> None:
        """Moves the time in one step. The timers that this makes due fire within the next tick."""
        with self._lock:
            self._now += seconds

    def tick(self) -> None:
        with self._lock:
            if (real_now := _real_monotonic()) >= self._ticked_at + TICK_S:
                self._ticked_at = real_now
                self._now += TICK_S

    @contextmanager
    def installed(self) -> Iterator[None]:
        with self._lock:
            self._now = self.monotonic()
            self._open_loops += 1
            time.monotonic = self.monotonic
        try:
            yield
        finally:
            with self._lock:
                self._open_loops -= 1
                if not self._open_loops:
                    time.monotonic = _real_monotonic


clock = TickClock()

# A forked child runs none of the loops, so its clock would stand still.
os.register_at_fork(after_in_child=clock.__init__)


class _TickingSelector(selectors.DefaultSelector):
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        events = super().select(0 if timeout == 0 else TICK_S)
        clock.tick()
        return events


class AsyncioLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__(_TickingSelector())

    def time(self) -> float:
        return clock.monotonic()


class Uvloop(uvloop.Loop):
    """libuv reads the kernel's clock, so this loop keeps its timers itself. Like libuv, it counts whole milliseconds:
    its time lags behind `time.monotonic`, and a timer may fire slightly early."""

    def __init__(self) -> None:
        super().__init__()
        self._queue: list[tuple[int, int, asyncio.TimerHandle]] = []
        self._order = itertools.count()
        super().call_later(TICK_S, self._tick)

    def time(self) -> float:
        return self._now_ms() / 1000

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        delay_ms = round(min(delay, 1e9) * 1000)  # the delay may be infinite
        if delay_ms <= 0:
            return self.call_soon(callback, *args, context=context)
        timer = asyncio.TimerHandle(self.time() + delay, callback, args, self, context)
        heapq.heappush(self._queue, (self._now_ms() + delay_ms, next(self._order), timer))
        return timer

    def _timer_handle_cancelled(self, timer: asyncio.TimerHandle) -> None:
        """`TimerHandle.cancel` calls this. The timer stays in the queue, and `_tick` skips it."""

    def _now_ms(self) -> int:
        return int(clock.monotonic() * 1000)

    def _tick(self) -> None:
        super().call_later(TICK_S, self._tick)
        clock.tick()
        now_ms = self._now_ms()
        while self._queue and self._queue[0][0] <= now_ms:
            _, _, timer = heapq.heappop(self._queue)
            if not timer.cancelled():
                timer._run()


LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": AsyncioLoop, "uvloop": Uvloop}


@contextmanager
def virtual_runner(loop: str) -> Iterator[asyncio.Runner]:
    with clock.installed(), asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
        yield runner


def run[Result](test: Callable[[], Awaitable[Result]], loop: str = "asyncio") -> Result:
    """Runs a test on virtual time. It fails if it hangs, or if an exception reaches the loop's handler."""
    errors: list[dict[str, Any]] = []

    async def guarded() -> Result:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        task = asyncio.ensure_future(test())
        deadline_at = _real_monotonic() + DEADLINE_S  # real, because the test may advance the clock by hours
        while not task.done() and _real_monotonic() < deadline_at:
            await asyncio.wait([task], timeout=1)
        async with asyncio.timeout(0):  # cancels a test that hangs, so that the traceback shows where
            return await task

    with virtual_runner(loop) as runner:
        result = runner.run(guarded())
    assert not errors, errors
    return result
