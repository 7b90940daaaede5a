"""The timer of the Raft core. It pauses while a cluster of one is idle, where its wake-ups are a third of all CPU."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from kvorum.base.timers import CallLater, Timer

LATE_TICKS: Final = 2
"""A heartbeat this many intervals late is logged: the machine is overloaded or the timeouts are too short."""


class _State(Enum):
    RUNNING = auto()
    PAUSED = auto()
    STOPPED = auto()


class Ticker:
    """Calls `tick` at each interval until that returns False, and `on_late` with the delay of a late tick."""

    def __init__(
        self,
        interval_s: float,
        now: Callable[[], float],
        call_later: CallLater,
        tick: Callable[[], bool],
        on_late: Callable[[float], None],
    ) -> None:
        self._interval_s = interval_s
        self._now = now
        self._call_later = call_later
        self._tick = tick
        self._on_late = on_late
        self._state = _State.PAUSED
        self._due_at = 0.0
        self._timer: Timer | None = None
        self.resume()

    def resume(self) -> None:
        """Ends a pause. Call it for every input."""
        if self._state is _State.PAUSED:
            self._state = _State.RUNNING
            self._schedule(self._now() + self._interval_s)

    def tick_if_paused(self) -> None:
        """Call it from a slower timer, so that periodic checks continue during a pause."""
        if self._state is _State.PAUSED and self._tick():
            self.resume()

    def stop(self) -> None:
        self._state = _State.STOPPED
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, due_at: float) -> None:
        self._due_at = due_at
        self._timer = self._call_later(due_at - self._now(), self._on_timer)

    def _on_timer(self) -> None:
        now = self._now()
        late_s = now - self._due_at
        if late_s > LATE_TICKS * self._interval_s:
            self._on_late(late_s)
            self._due_at = now  # skip missed ticks: no messages were received during them either
        if self._tick():
            self._schedule(self._due_at + self._interval_s)
        else:
            self._state = _State.PAUSED
