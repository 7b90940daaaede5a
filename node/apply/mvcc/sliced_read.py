"""Replies that take time."""

from abc import ABC, abstractmethod
from typing import Final

WHOLE_BYTES: Final = 2 << 20
"""Larger replies wait for the front's reply budget, and are sent in pieces: one of 20 MiB would hold up apply and the
front for 10 ms each time that it is copied."""


class SlicedRead(ABC):
    """A reply that is worked out in slices, while others are served."""

    __slots__ = ()

    @property
    def expected_bytes(self) -> int:
        """An estimate of the memory that the read needs, from the slices so far."""
        return 0

    @abstractmethod
    def step(self, rows: int) -> bytes | None:
        """Work off about so many rows, of 0.3 to 5 us each, or 2 MiB of them; the reply when that was all.

        Raises what the request may raise. Not to be called again after either.
        """

    def pieces(self, rows: int) -> list[bytes] | None:
        """As `step`, but a large reply in pieces: joining 20 MiB takes several milliseconds."""
        reply = self.step(rows)
        return None if reply is None else [reply]
