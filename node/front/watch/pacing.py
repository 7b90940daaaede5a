"""Briefly holds events for very many streams in the front, so that a burst of writes costs few socket writes.

An event for 4,000 streams occupies the front for 0.1 s, in which it reads no request. A sequential writer would get one
put done per fan-out, and every event would need its own write to every socket.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakMethod

from kvorum.base.timers import CallLater, Timer

MIN_STREAMS: Final = 500
"""Events for fewer streams are never held."""

WRITE_S: Final = 25e-6
"""The cost of a socket write with TLS. Events are held for no longer than their fan-out takes."""

MAX_HOLD_S: Final = 0.1

QUIET_SHARE: Final = 0.1
"""The hold ends once no such event has arrived for this share of its maximum."""

MAX_HELD_BYTES: Final = 128 << 10
"""Half of what a stream may buffer before it is paused."""


class FanOutPacer:
    """Passes frames to `deliver(items)` in order, joining those that it has held."""

    def __init__(self, deliver: Callable[[bytes], None], call_later: CallLater, now: Callable[[], float]) -> None:
        self._deliver = WeakMethod(deliver)  # a method of the pacer's owner, which a deleted keyspace must free
        self._call_later = call_later
        self._now = now
        self.held: list[bytes] = []
        self._held_bytes = 0
        self._deadline = 0.0
        self._timer: Timer | None = None

    def hold(self, items: bytes, streams: int) -> None:
        """`streams` will receive the first item. Below `MIN_STREAMS`, call it only to queue behind held frames."""
        now, max_hold_s = self._now(), min(MAX_HOLD_S, streams * WRITE_S)
        if not self.held:
            self._deadline = now + max_hold_s
        self.held.append(items)
        self._held_bytes += len(items)
        if self._held_bytes >= MAX_HELD_BYTES or now >= self._deadline:
            self._release()
        elif streams >= MIN_STREAMS:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._call_later(min(self._deadline - now, QUIET_SHARE * max_hold_s), self._release)

    def _release(self) -> None:
        items = b"".join(self.held)
        self.clear()
        if (deliver := self._deliver()) is not None:
            deliver(items)

    def clear(self) -> None:
        self.held.clear()
        self._held_bytes = 0
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
