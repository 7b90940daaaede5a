"""The interface of long MVCC reads, which run in slices so that they do not block other requests."""

from abc import ABC, abstractmethod
from typing import Final

LARGE_REPLY_BYTES: Final = 2 << 20
"""Larger replies wait for the front's reply budget, and are sent in pieces: one of 20 MiB would hold up apply and the
front for 10 ms each time that it is copied."""


class SlicedRead(ABC):
    """A read that builds its reply incrementally."""

    __slots__ = ()

    @property
    def expected_bytes(self) -> int:
        """An estimate of the memory that the read needs, from the slices so far."""
        return 0

    @property
    def whole_bytes(self) -> int:
        """The data that the read holds so far because its reply cannot have spans."""
        return 0

    @property
    def is_known_large(self) -> bool:
        """Whether the reply exceeds `LARGE_REPLY_BYTES`, if that is known without another slice."""
        return False

    @property
    def referred_bytes(self) -> int:
        """An estimate of the values that the reply has only references to."""
        return 0

    def hold_at_most(self, size_bytes: int) -> None:
        """Lets a reply above this size have spans (`spans.py`) instead of data. Call it before the store changes. A
        read that cannot do without the data fails if that exceeds its share of memory."""
        return

    @abstractmethod
    def step_in_pieces(self, rows: int) -> list[bytes] | None:
        """Processes about `rows` rows (0.3 to 5 us each) or 2 MiB; returns the reply when complete, in pieces, because
        joining 20 MiB takes several milliseconds.

        Raises the request's API errors. Do not call it again after a reply or an error.
        """

    def step(self, rows: int) -> bytes | None:
        pieces = self.step_in_pieces(rows)
        return None if pieces is None else b"".join(pieces)
