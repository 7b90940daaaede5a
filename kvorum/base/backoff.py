"""The delays between the retries of a failing operation."""

from typing import Final, NamedTuple

_MAX_DOUBLINGS: Final = 30
"""Keeps the power from overflowing after many failures."""


class Backoff(NamedTuple):
    """Exponential backoff, without jitter. Callers hold the current delay, so a successful call allocates nothing."""

    first_s: float
    max_s: float

    def after(self, delay_s: float) -> float:
        """The next delay; `first_s` follows 0."""
        return min(max(2 * delay_s, self.first_s), self.max_s)

    def after_failures(self, failures: int) -> float:
        """The delay after this many consecutive failures, for callers that count them; `first_s` follows one."""
        return min(self.first_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS), self.max_s)
