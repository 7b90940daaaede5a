"""Decides whether a caller of the blocking client is busy enough for a dedicated connection. Pure.

Such a connection saves about 0.1 ms per call or event. But it costs the server a handshake and memory, which limit the
size of a fleet.
"""

from typing import Final

BUSY_USES: Final = 200
"""Within `PERIOD_S`. A burst of changes that a whole fleet gets must not make every agent connect."""

PERIOD_S: Final = 1.0

IDLE_S: Final = 10.0
"""A caller stays busy for this long, so that one that works in bursts keeps its connection."""


class Activity:
    """Counts calls, or waits for events. Threads may share it: a lost count only delays the decision."""

    __slots__ = ("_busy_until", "_period_ends_at", "_uses")

    def __init__(self) -> None:
        self._uses = 0
        self._period_ends_at = self._busy_until = 0.0

    def count_use(self, now: float) -> None:
        if now >= self._period_ends_at:
            self._uses, self._period_ends_at = 0, now + PERIOD_S
        self._uses += 1
        if self._uses >= BUSY_USES:
            self.set_busy(now)

    def set_busy(self, now: float) -> None:
        self._busy_until = now + IDLE_S

    def is_busy(self, now: float) -> bool:
        return now < self._busy_until
