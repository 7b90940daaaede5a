"""Shares a slowly read stream among its parked watches: the one that is furthest behind goes first.

A watch that has had less than half as many bytes as that one precedes it. It needs little of the stream, and would
otherwise have the whole lag of the busy ones.
"""

from __future__ import annotations

from collections.abc import Collection
from heapq import heappop, heappush
from itertools import count
from operator import attrgetter
from typing import Final

from kvorum.base.protocol.reader_pace import ReaderPace
from kvorum.proxy.watch.cohort import Cohort
from kvorum.proxy.watch.spec import Spec

SHARE_BYTES: Final = 8 << 10
"""The buffered events that a watch gets before the next is chosen."""

YIELD_BYTES: Final = 768 << 10
"""After this many bytes from the member, a watch yields to those that it has overtaken. The stream's limit does
not ensure that, because a client with a large window takes several responses at once."""

IDLE_S: Final = 0.5
"""How long a writable stream waits for a watch that gets its events from the member, before all others resume."""

DECAY: Final = 0.99
MIN_RECENT_BYTES: Final = 16


class ResumeQueue:
    """A stream has one while several of its watches are behind."""

    def __init__(self) -> None:
        self._recent_bytes: dict[Spec, float] = {}
        self._heap: list[tuple[int, int, Cohort]] = []
        self._numbers = count()
        self.pace = ReaderPace()
        self.catch_up: Cohort | None = None
        """The last cohort that has reserved the stream for a response from the member."""
        self.has_timer = False
        self.was_full = False
        """Whether the stream has been full since the timer started."""

    def refill(self, parked: Collection[Cohort]) -> None:
        sizes = {spec: recent * DECAY for spec, recent in self._recent_bytes.items() if recent > MIN_RECENT_BYTES}
        self._recent_bytes, self._heap = sizes, []
        quiet_below = sizes.get(min(parked, key=attrgetter("next")).group.spec, 0) / 2
        for cohort in parked:
            self.push(cohort, is_quiet=sizes.get(cohort.group.spec, 0) < quiet_below)

    def push(self, cohort: Cohort, *, is_quiet: bool = False) -> None:
        heappush(self._heap, (0 if is_quiet else cohort.next, next(self._numbers), cohort))

    def pop(self) -> Cohort | None:
        return heappop(self._heap)[2] if self._heap else None

    def count_share(self, spec: Spec, size_bytes: int) -> None:
        self._recent_bytes[spec] = self._recent_bytes.get(spec, 0) + size_bytes
