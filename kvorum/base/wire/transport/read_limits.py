"""Decides how much input a server reads in one iteration of its event loop. This module is pure."""

from dataclasses import dataclass
from typing import Final

from kvorum.base.wire.limits import KIB

MAX_READS: Final = 256
"""Established connections that are served in one iteration. The others are next in line."""
MIN_READS: Final = 8

READ_BYTES: Final = 256 * KIB
MIN_READ_BYTES: Final = 8 * KIB

MAX_READING_S: Final = 0.05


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
