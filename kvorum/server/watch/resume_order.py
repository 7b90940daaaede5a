"""Chooses which parked watches of a slowly read stream catch up next (WP9).

The first responses fill the stream, so if all watches resumed together, the same ones would win each time. Taking turns
is fair, but each watch then scans the history on its own. That only pays while the client is the bottleneck. One that
reads as fast as the server sends gets every event sooner from a common scan.
"""

from collections.abc import Collection, Hashable
from operator import attrgetter
from typing import Final, Protocol

MEMORY_S: Final = 1.0
"""A reader's earlier times fade with this half-life."""

MIN_OBSERVED_S: Final = 0.05

DECAY: Final = 0.99
"""Applied to each watch's recent bytes whenever its stream becomes writable. With a shorter memory, a busy watch would
count as quiet while it waits for the others."""

MIN_RECENT_BYTES: Final = 16

MAX_RECENT_WATCHES: Final = 4096
"""With more, the recent bytes are forgotten, so that their decay stays a short step."""

STRICT_ROUNDS: Final = 8
"""After so many rounds without a pause, the client keeps up, and each round resumes twice as many."""

YIELD_BYTES: Final = 256 << 10
"""After a smaller response, a watch is probably about to become live."""


class ParkedWatch(Protocol):
    """Identical watches of one stream at the same revision."""

    next_revision: int

    @property
    def spec(self) -> Hashable: ...


class ReaderPace:
    __slots__ = ("_full_at", "_full_s", "_oldest_revision", "_total_s", "_writable_at", "is_fast")

    def __init__(self) -> None:
        self.is_fast = False
        self._writable_at: float | None = None
        self._full_at: float | None = None
        self._full_s = self._total_s = 0.0
        self._oldest_revision = 0

    def on_full(self, now: float) -> None:
        if self._full_at is None:
            self._full_at = now

    def on_writable(self, now: float, oldest_revision: int) -> None:
        """`oldest_revision` is that of the watch that is furthest behind. If it has got nothing, it goes first."""
        if self._writable_at is not None:
            elapsed_s = now - self._writable_at
            fade = 0.5 ** (elapsed_s / MEMORY_S)
            self._total_s = fade * self._total_s + elapsed_s
            self._full_s = fade * self._full_s + (elapsed_s if self._full_at is None else now - self._full_at)
        has_advanced = oldest_revision != self._oldest_revision
        self.is_fast = has_advanced and self._total_s > max(MIN_OBSERVED_S, 2 * self._full_s)
        self._writable_at, self._full_at, self._oldest_revision = now, None, oldest_revision


class ResumeOrder:
    """The state of a stream while its watches are behind."""

    __slots__ = ("_recent_bytes", "_rounds", "_waiting_from", "pace")

    def __init__(self) -> None:
        self.pace = ReaderPace()
        self._recent_bytes: dict[Hashable, float] = {}
        self._waiting_from = self._rounds = 0

    def on_writable(self, parked: Collection[ParkedWatch], now: float) -> None:
        self.pace.on_writable(now, min((item.next_revision for item in parked), default=0))
        self._rounds = 0
        if len(self._recent_bytes) > MAX_RECENT_WATCHES:
            self._recent_bytes = {}
        self._recent_bytes = {key: size * DECAY for key, size in self._recent_bytes.items() if size > MIN_RECENT_BYTES}

    def next_round[P: ParkedWatch](self, parked: Collection[P]) -> list[P]:
        """Returns the watches to resume next, which are those that are furthest behind.

        Any that have had at most half as many bytes come first: they need little of the stream, and would otherwise
        share the whole lag of the busy ones.
        """
        ordered, sizes = sorted(parked, key=attrgetter("next_revision")), self._recent_bytes
        count = len(ordered) if self.pace.is_fast else min(len(ordered), 1 << max(0, self._rounds - STRICT_ROUNDS))
        self._rounds += 1
        max_bytes = -1 if self.pace.is_fast else sizes.get(ordered[0].spec, 0) / 2
        # A stream fills up within a revision, so watches that were live together can be one apart.
        last_revision = ordered[count - 1].next_revision + 1
        chosen = [item for item in ordered if sizes.get(item.spec, 0) <= max_bytes]
        chosen = chosen or [item for item in ordered if item.next_revision <= last_revision]
        self._waiting_from = min((item.next_revision for item in set(parked).difference(chosen)), default=0)
        return chosen

    @property
    def is_strict(self) -> bool:
        return self._rounds <= STRICT_ROUNDS

    def has_overtaken(self, next_revision: int) -> bool:
        return next_revision > self._waiting_from

    def on_served(self, spec: Hashable, size_bytes: int, next_revision: int) -> bool:
        """Returns whether the watch must yield to the parked ones. The stream's limit does not ensure that, because a
        client with a large window takes several responses at once."""
        self._recent_bytes[spec] = self._recent_bytes.get(spec, 0) + size_bytes
        return self.has_overtaken(next_revision) and size_bytes >= YIELD_BYTES
