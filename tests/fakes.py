"""Fakes for testing I/O-free cores: call headers, calls, streams and a manual clock."""

from __future__ import annotations

import heapq
import io
import sys
from collections.abc import Callable, Mapping

from kvorum.base.wire.admission.accounts import UNCHARGED
from kvorum.base.wire.admission.pool import MemoryPool
from kvorum.base.wire.call import ServerCall
from kvorum.base.wire.grpc.codec import Metadata
from kvorum.base.wire.peer import NO_PEER


class Head:
    """A call's headers."""

    path = ""

    def __init__(self, metadata: Mapping[str, tuple[str | bytes, ...]] | None = None) -> None:
        self.metadata = metadata or {}


class Responses:
    """Records the responses to its calls: (number, message), ("part", number, message) or (number, code, text)."""

    peer = NO_PEER

    def __init__(self) -> None:
        self.responses: list[tuple[object, ...]] = []
        self.on_closed: Callable[[], None] | None = None
        self.is_closed = False

    def __call__(self, number: int = 0) -> ServerCall:
        return _RecordedCall(self, number)

    def close(self) -> None:
        """The client leaves."""
        self.is_closed = True
        if self.on_closed is not None:
            self.on_closed()

    def take(self) -> list[tuple[object, ...]]:
        """Returns and clears the recorded responses."""
        responses, self.responses = self.responses, []
        return responses


class _RecordedCall(ServerCall):
    def __init__(self, client: Responses, number: int) -> None:
        self._client, self._number, self.peer = client, number, client.peer

    @property
    def is_closed(self) -> bool:
        return self._client.is_closed

    def reply(self, message: bytes) -> None:
        self.report_end(0, "", message)
        self._client.responses.append((self._number, message))

    def partial_reply(self, message: bytes) -> None:
        self._client.responses.append(("part", self._number, message))

    def fail(self, code: int, text: str) -> None:
        if not self.has_recovered(code, text):
            self.report_end(code, text)
            self._client.responses.append((self._number, code, text))

    def on_abandon(self, on_cancel: Callable[[], None]) -> None:
        self._client.on_closed = on_cancel


class Stream:
    """The server side of a stream. It is writable for `capacity` messages; sending after the end fails."""

    peer = NO_PEER
    account = UNCHARGED

    def __init__(self, capacity: int = sys.maxsize) -> None:
        self.capacity = capacity
        self.sent: list[bytes] = []
        self.end_status: tuple[int, str] | None = None
        self.writable = True
        self.reading = True

    def send(self, message: bytes) -> None:
        assert self.end_status is None, "message sent after the end of the stream"
        self.sent.append(message)
        if len(self.sent) == self.capacity:
            self.writable = False

    def end(self, code: int = 0, text: str = "") -> None:
        assert self.end_status is None, "ended twice"
        self.end_status = (code, text)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class Replies:
    """Records the replies of a client-side stream."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.end_status: tuple[int, str] | None = None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_end(self, code: int, text: str, trailers: Metadata) -> None:
        assert self.end_status is None, "ended twice"
        self.end_status = (code, text)

    def on_writable(self) -> None:
        pass


class Timer:
    """A callback that fires once, unless it is cancelled first."""

    def __init__(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.delay_s = delay_s
        self._callback: Callable[[], None] | None = callback

    @property
    def running(self) -> bool:
        return self._callback is not None

    def cancel(self) -> None:
        self._callback = None

    def fire(self) -> None:
        callback, self._callback = self._callback, None
        assert callback is not None, "it was cancelled, or has fired"
        callback()


def pool_on(clock: Clock | None = None) -> MemoryPool:
    clock = clock or Clock()
    return MemoryPool(clock.call_later, clock.time)


class Clock:
    """An event loop's time and timers, advanced by the test. `after_each` runs after each timer that fires."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self.timer_count = 0
        self.after_each: Callable[[], None] = lambda: None
        self._queue: list[tuple[float, int, Timer]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        timer = Timer(delay_s, callback)
        self.timer_count += 1
        heapq.heappush(self._queue, (self.now + delay_s, self.timer_count, timer))
        return timer

    @property
    def running(self) -> list[Timer]:
        """The pending timers, earliest first."""
        return [timer for _, _, timer in sorted(self._queue) if timer.running]

    def advance(self, seconds: float) -> None:
        """Fires each due timer at its own time."""
        until = self.now + seconds
        while self._queue and self._queue[0][0] <= until + 1e-9:
            self._fire_next()
        self.now = until

    def jump(self, seconds: float) -> None:
        """Moves the time in one step, so that due timers fire late."""
        self.now += seconds
        due = [timer for due_at, _, timer in sorted(self._queue) if due_at <= self.now]
        for timer in due:
            if timer.running:
                timer.fire()

    def run(self, until: Callable[[], bool], limit_s: float) -> None:
        """Advances until the condition holds, for at most `limit_s`."""
        end = self.now + limit_s
        while not until():
            assert self._queue, "no timer is pending"
            assert self._queue[0][0] <= end, "the time limit has passed"
            self._fire_next()

    def _fire_next(self) -> None:
        due_at, _, timer = heapq.heappop(self._queue)
        if timer.running:
            self.now = max(self.now, due_at)
            timer.fire()
            self.after_each()


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True
