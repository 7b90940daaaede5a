"""The amount by which a recovery raises a revision, so that no revision of a lost write is used again."""

from typing import Final

DEFAULT_BUMP: Final = 1_000_000_000
"""More than a day of writes at 10,000 a second."""

MAX_BUMP: Final = 1 << 61
"""It leaves room to count on within 63 bits."""

MAX_EXACT_REVISION: Final = 1 << 53
"""JavaScript, jq and Prometheus round larger numbers."""

_CLOCK_START_MS: Final = 1_767_225_600_000  # 2026-01-01


def clock_revision(unix_ms: int) -> int:
    """Returns the revision at which a cluster starts if it is restored at this time.

    It rises by a million a second, which no cluster writes. So it is above every revision of an earlier restore,
    whatever snapshot that had, and it stays below MAX_EXACT_REVISION for 285 years.
    """
    return (unix_ms - _CLOCK_START_MS) * 1000


def bumped(revision: int, amount: int, min_revision: int = 0) -> int:
    """Returns `min_revision` if that is higher than `revision`, and otherwise adds `amount`."""
    return min_revision if min_revision > revision else revision + amount
