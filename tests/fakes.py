"""What stands around a core under test: who calls, what hears its answers, and a clock that is turned by hand."""

from __future__ import annotations

import heapq
import sys
from collections.abc import Callable, Mapping

from kvorum.wire.grpc import Metadata


class Head:
    """A call's headers."""

    def __init__(self, metadata: Mapping[str, tuple[str | bytes, ...]] | None = None) -> None:
        self.metadata = metadata or {}


class Sink:
    """Keeps the answers to unary calls: (token, message), ("part", token, message) or (token, code, text)."""

    def __init__(self) -> None:
        self.said: list[tuple[object, ...]] = []

    def reply(self, token: int, message: bytes) -> None:
        self.said.append((token, message))

    def partial_reply(self, token: int, message: bytes) -> None:
        self.said.append(("part", token, message))

    def fail(self, token: int, code: int, text: str) -> None:
        self.said.append((token, code, text))

    def take(self) -> list[tuple[object, ...]]:
        """What was said since the last look."""
        said, self.said = self.said, []
        return said


class Stream:
    """A client's stream, as its handler at the server sees it: writable for so many messages, unless a test says
    otherwise. Nothing may come after its end."""

    def __init__(self, room: int = sys.maxsize) -> None:
        self.room = room
        self.sent: list[bytes] = []
        self.ended: tuple[int, str] | None = None
        self.writable = True
        self.reading = True

    def send(self, message: bytes) -> None:
        assert self.ended is None, "something is sent after the end"
        self.sent.append(message)
        if len(self.sent) == self.room:
            self.writable = False

    def end(self, code: int = 0, text: str = "") -> None:
        assert self.ended is None, "ended twice"
        self.ended = (code, text)

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class Replies:
    """What a client hears of a stream that it opened at a server."""

    def __init__(self) -> None:
        self.messages: list[bytes] = []
        self.ended: tuple[int, str] | None = None

    def on_message(self, message: bytes) -> None:
        self.messages.append(message)

    def on_end(self, code: int, text: str, trailers: Metadata) -> None:
        assert self.ended is None, "ended twice"
        self.ended = (code, text)

    def on_writable(self) -> None:
        pass


class Timer:
    """A callback that comes once, unless it is cancelled before."""

    def __init__(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.delay_s = delay_s
        self._callback: Callable[[], None] | None = callback

    @property
    def running(self) -> bool:
        return self._callback is not None

    def cancel(self) -> None:
        self._callback = None

    def fire(self) -> None:
        """Its time has come."""
        callback, self._callback = self._callback, None
        assert callback is not None, "it was cancelled, or has fired"
        callback()


class Clock:
    """An event loop's time and timers. Time passes when a test says so; `after_each` follows each timer that fires."""

    def __init__(self, now: float = 0.0) -> None:
        self.now = now
        self.made = 0
        """How many timers there have been."""
        self.after_each: Callable[[], None] = lambda: None
        self._queue: list[tuple[float, int, Timer]] = []

    def time(self) -> float:
        return self.now

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        timer = Timer(delay_s, callback)
        self.made += 1
        heapq.heappush(self._queue, (self.now + delay_s, self.made, timer))
        return timer

    @property
    def running(self) -> list[Timer]:
        """The timers to come, the next one first."""
        return [timer for _, _, timer in sorted(self._queue) if timer.running]

    def advance(self, seconds: float) -> None:
        """Fires what falls due, each at its time."""
        until = self.now + seconds
        while self._queue and self._queue[0][0] <= until + 1e-9:
            self._fire_next()
        self.now = until

    def jump(self, seconds: float) -> None:
        """So much time passes at once: what fell due fires late, and nothing else happens in between."""
        self.now += seconds
        due = [timer for at, _, timer in sorted(self._queue) if at <= self.now]
        for timer in due:
            if timer.running:
                timer.fire()

    def run(self, until: Callable[[], bool], limit_s: float) -> None:
        """Lets time pass until it is so, which must be within the limit."""
        end = self.now + limit_s
        while not until():
            assert self._queue, "nothing happens any more"
            assert self._queue[0][0] <= end, "too late"
            self._fire_next()

    def _fire_next(self) -> None:
        at, _, timer = heapq.heappop(self._queue)
        if timer.running:
            self.now = max(self.now, at)
            timer.fire()
            self.after_each()
