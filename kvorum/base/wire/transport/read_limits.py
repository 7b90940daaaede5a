"""Decides how much input a server reads in one iteration of its event loop. This module is pure.

A connection is *stale* while its clients keep giving up on their ranges. These limits do not apply to it: stale
connections *catch up* in turns, each with whole reads.
"""

from dataclasses import dataclass
from typing import Final

from kvorum.base.wire.limits import KIB

MAX_READS: Final = 256
"""Established connections that are served in one iteration. The others are next in line."""
MIN_READS: Final = 8

READ_BYTES: Final = 256 * KIB
MIN_READ_BYTES: Final = 8 * KIB

MAX_READING_S: Final = 0.05
READING_LIMIT_S: Final = 2 * MAX_READING_S
"""An iteration starts no further read after this time. A burst arrives before the limits can adapt to it."""

CATCH_UP_S: Final = MAX_READING_S / 2
"""Further stale connections catch up in an iteration only until this time has passed."""
CATCH_UP_PAUSE: Final = 1 / 4
"""The next ones then wait for this part of that time, because a response takes several iterations."""
MAX_CATCH_UP_READS: Final = 8
"""A stale connection keeps its turn for so many full reads in a row."""


@dataclass(slots=True)
class ReadLimits:
    """Reads get fewer, and only then smaller, while those of one iteration take too long.

    Without a limit, each iteration of an overloaded server would take longer than the last one, and the responses that
    wait for the next one would be late. The size shrinks last, because a whole read brings a connection's newest calls
    with the cancellations of the older ones. It must shrink for a few busy connections, because shedding measures the
    input that remains unread.
    """

    reads: int = MAX_READS
    read_bytes: int = READ_BYTES

    def adapt(self, reading_s: float) -> None:
        """Takes the time of an iteration's reads."""
        if reading_s > MAX_READING_S:
            self._lower()
        elif reading_s < MAX_READING_S / 4 and self.reads < MAX_READS:
            self._raise()

    def _lower(self) -> None:
        if self.reads > MIN_READS:
            self.reads = max(MIN_READS, self.reads // 4)
        else:
            self.read_bytes = max(MIN_READ_BYTES, self.read_bytes // 4)

    def _raise(self) -> None:
        if self.read_bytes < READ_BYTES:
            self.read_bytes *= 2
        else:
            self.reads *= 2
