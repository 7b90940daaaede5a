"""When gathered requests leave the front: one batch at a time, as long as answers come quickly.

What comes while a batch is under way makes the next one. So with a few clients, each of which waits for its answer, the
other processes wake up for several requests and not for each, and everybody is answered sooner. Many requests do not
wait for that: the other processes work on some while this one takes in the next.

Clients that are answered together often ask again together, a moment later. To wait for them makes one batch of two
that would take turns, so that eight clients cost a third less CPU, and wait less. Whether they come is seen by trying.
Where they do not, or come late, it is tried ever more rarely.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvorum.timers import CallLater, CallSoon, Timer

HELD_S: Final = 0.002
"""Requests leave when the last batch has been under way for so long, answered or not."""

GATHERED_S: Final = 0.003
"""So long after an answer others are awaited who got it, too. The loop's timers may be a millisecond early."""

LEAST_PROPOSALS: Final = 16
LEAST_READS: Final = 32
"""When half of the clients have asked, and so many requests are there, these leave without waiting for those under way:
the others are worked on meanwhile. Smaller batches would cost more than that saves."""

MOST_AWAITED: Final = 16
"""More requests are not awaited: then another turn of the other processes costs each of them little, and meanwhile
these would idle."""

WORTH_WAITING: Final = 3
SHORT_S: Final = 0.0006
"""Whoever comes later than so many times of what the last batch took, and than this, comes too late."""

FEWEST_SKIPPED: Final = 16
MOST_SKIPPED: Final = 4096
"""Batches that leave without waiting for anybody after that was in vain: twice as many each time."""

PERSISTENCE: Final = 64
"""A persistent pace skips so many times fewer batches: none after an occasional miss."""


class Batcher:
    """Of one kind of requests. `leave` sends what has gathered, and calls `left`. `give_way` lets another process have
    this one's core: the kernel often wakes the one that was sent something there, and it would wait for no reason."""

    def __init__(
        self,
        leave: Callable[[], None],
        call_soon: CallSoon,
        call_later: CallLater,
        give_way: Callable[[], None],
        least: int,
        is_persistent: Callable[[], bool] = lambda: False,
    ) -> None:
        self._leave = leave
        self._give_way = give_way
        self._least = least
        self._call_soon = call_soon
        self._call_later = call_later
        self._is_persistent = is_persistent
        self.holds = True
        """If false, requests leave within the event loop iteration in which they arrive."""
        self.is_set = False
        """Whether it is settled when what has gathered will leave."""
        self.wanted = least
        """It leaves at once when so many have gathered."""
        self._awaits = False  # others who were answered, too
        self._is_in_progress = False
        self._left_at = 0.0
        self._took_s = 0.0  # the last batch, until it was answered
        self._gather_until = 0.0
        self._waits_since = 0.0  # the first request that has gathered waits for others alone
        self._skip = 0
        self._skipped_next = FEWEST_SKIPPED
        self._timer: Timer | None = None

    def set_least(self, least: int) -> None:
        """So many need not wait for those under way, if they are half of all; 0: all wait."""
        self._least = least
        if not self._awaits:
            self.wanted = least

    def set(self, now: float, *, is_lone: bool) -> None:
        """The first one has gathered; with `is_lone` nothing else is under way, of whatever kind, or came with it."""
        self.is_set = True
        self._waits_since = now
        if self._is_in_progress and now < self._left_at + HELD_S:
            self._timer = self._call_later(self._left_at + HELD_S - now, self._leave)
        elif self._awaits and now < self._gather_until:
            self._timer = self._call_later(self._gather_until - now, self._give_up)
        elif is_lone:  # to wait for the end of the turn would gather nothing
            self._leave()
            self._give_way()
        else:
            self._call_soon(self._leave)

    def left(self, now: float, waiting: int) -> None:
        """A batch has left, and so many requests wait for their answers."""
        if self._awaits:
            self._await_nobody()
            if now - self._waits_since <= max(SHORT_S, WORTH_WAITING * self._took_s):
                self._skipped_next = max(self._skipped_next // 2, FEWEST_SKIPPED)
            else:
                self._miss()
        if self._least:
            self.wanted = max(self._least, waiting // 2)
        self.is_set = False
        self._is_in_progress = self.holds
        self._left_at = now
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def answered(self, now: float, count: int, gathered: int) -> None:
        """The last batch was answered, of `count` requests; so many have gathered meanwhile."""
        self._is_in_progress = False
        self._took_s = now - self._left_at
        self._waits_since = now
        if 1 < count + gathered <= MOST_AWAITED and self._skip == 0 and self.holds:
            self._awaits = True
            self.wanted = count + gathered
            self._gather_until = now + GATHERED_S
            if self._timer is not None:
                self._timer.cancel()
                self._timer = self._call_later(GATHERED_S, self._give_up)
            return
        self._skip = max(0, self._skip - 1)
        if self._timer is not None:
            self._leave()

    def _give_up(self) -> None:
        """Those who were awaited do not come."""
        self._await_nobody()
        self._miss()
        self._leave()

    def _await_nobody(self) -> None:
        self._awaits = False
        self.wanted = self._least

    def _miss(self) -> None:
        self._skip = self._skipped_next // PERSISTENCE if self._is_persistent() else self._skipped_next
        self._skipped_next = min(2 * self._skipped_next, MOST_SKIPPED)
