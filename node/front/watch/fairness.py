"""Chooses which parked registrations of a slowly read stream catch up next.

The watch process serves registrations in the order of its scan, and the first responses fill the stream. If all of them
resumed together, the same ones would win each time.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter
from typing import Final

from kvorum.base.protocol.reader_pace import ReaderPace
from kvorum.node.front.watch.groups import Registration

DECAY: Final = 0.99
"""Applied to each registration's `recent_bytes` whenever its stream becomes writable. With a shorter memory, a busy
watch would count as quiet while it waits for the others."""

STRICT_ROUNDS: Final = 8
"""After so many rounds without a pause, the client keeps up, and each round resumes twice as many registrations."""

YIELD_BYTES: Final = 256 << 10
"""After a smaller response, a registration is probably about to become live."""

MAX_SLICE_BYTES: Final = 2 << 20
"""A full stream still takes this much of the slice of history that has filled it, so its watches advance together."""


def next_to_resume(parked: Collection[Registration], min_count: int) -> list[Registration]:
    """Those that are furthest behind, but first any that have had at most half as many bytes: these need little of
    the stream, and would otherwise share the whole lag of the busy ones."""
    ordered = sorted(parked, key=attrgetter("next_revision"))
    quiet = [item for item in ordered if 2 * item.recent_bytes <= ordered[0].recent_bytes]
    # A stream fills up within a revision, so watches that were live together can be one apart.
    last_revision = ordered[min(min_count, len(ordered)) - 1].next_revision + 1
    return quiet or [item for item in ordered if item.next_revision <= last_revision]


class CatchUpOrder:
    """The state of a stream from its first pause until all its watches are live."""

    __slots__ = ("_rounds", "_waiting_from", "pace", "resumed")

    def __init__(self) -> None:
        self.resumed: set[Registration] = set()
        """The parked registrations wait until these are live or have overtaken them."""
        self.pace = ReaderPace()
        self._waiting_from = 0
        self._rounds = 0

    def on_writable(self, parked: Collection[Registration], now: float) -> None:
        self.pace.on_writable(now, min((item.next_revision for item in parked), default=0))
        self.resumed.clear()
        self._rounds = 0
        for registration in parked:
            registration.recent_bytes *= DECAY

    def take(self, parked: dict[Registration, None], revision: int) -> list[Registration]:
        """Removes the next registrations from `parked`. Those that start after `revision` delay no others."""
        taken = list(parked) if self.pace.is_fast else next_to_resume(parked, 1 << max(0, self._rounds - STRICT_ROUNDS))
        self._rounds += 1
        for registration in taken:
            del parked[registration]
        self.resumed.update(item for item in taken if item.next_revision <= revision + 1)
        self._waiting_from = min((item.next_revision for item in parked), default=0)
        return taken

    def on_served(self, registration: Registration, size_bytes: int) -> bool:
        """Returns whether it must yield to the parked ones. The stream's limit does not ensure that, because a client
        with a large window takes several slices at once."""
        registration.recent_bytes += size_bytes
        if registration.next_revision <= self._waiting_from:
            return False
        self.resumed.discard(registration)
        return size_bytes >= YIELD_BYTES and self._rounds <= STRICT_ROUNDS
