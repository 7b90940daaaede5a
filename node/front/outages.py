"""Tracks whether this member has recently hung or lacked a leader, so that its clients may have moved to another."""

import math
from collections.abc import Callable
from typing import Final

MIN_OUTAGE_S: Final = 1.25
"""Proxies and gateways leave a member only after a longer time."""

RECENT_S: Final = 10.0
"""The time for a member that resumes to notice its closed connections and expired calls."""


class Outages:
    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._available_at = math.inf  # a member has no clients before its first leader
        self._outage_at = -math.inf

    def is_recent(self) -> bool:
        now = self._now()
        if now - self._available_at >= MIN_OUTAGE_S:
            self._outage_at = now
        return now - self._outage_at < RECENT_S

    def update(self, *, has_leader: bool) -> None:
        """Call it on every tick, and when the leader changes, because the member may hang before the next tick."""
        self.is_recent()
        if has_leader:
            self._available_at = self._now()
