"""The revision at which a recovery continues, so that no revision of a lost write is issued again.

It derives from the clock, which rises faster than any cluster writes. So it is above every revision that was issued
after an earlier recovery, whatever data that started from, and any recovery is safe to repeat.
"""

from typing import Final

DEFAULT_BUMP: Final = 1_000_000_000
"""The amount that is added if the clock is of no use: more than a day of writes at 10,000 a second."""

MAX_BUMP: Final = 1 << 61
"""It leaves room to count on within 63 bits."""

MAX_EXACT_REVISION: Final = 1 << 53
"""JavaScript, jq and Prometheus round larger numbers."""

WRONG_CLOCK: Final = (
    f"the revision that derives from the clock is not above the data's, so {DEFAULT_BUMP} was added instead, and a "
    "second recovery from the same data could issue revisions twice: check the clock"
)

_CLOCK_START_MS: Final = 1_767_225_600_000  # 2026-01-01
_PAST_MS: Final = 1_798_761_600_000  # 2027-01-01
_SLOWDOWN_MS: Final = 1_830_297_600_000  # 2028-01-01
_EARLY_PER_MS: Final = 1000
_LATE_PER_MS: Final = 50

_FIRST_REVISION: Final = 1


def clock_revision(unix_ms: int) -> int:
    """Returns the clock's value as a revision, or 1, which is above no data, for a clock that is absurd.

    It rises by a million a second from 2026, and by 50,000 from 2028. So it stays below 1e14 until 2051: Lua prints
    only 14 digits, and its clients would resume a watch at a rounded revision.
    """
    early_ms = min(unix_ms, _SLOWDOWN_MS) - _CLOCK_START_MS
    late_ms = max(unix_ms - _SLOWDOWN_MS, 0)
    revision = early_ms * _EARLY_PER_MS + late_ms * _LATE_PER_MS
    return revision if _FIRST_REVISION < revision < MAX_EXACT_REVISION // 2 else _FIRST_REVISION


def recovery_revision(source: int, clock: int, amount: int | None = None) -> int:
    """Returns the revision, or v2 index, at which a recovery continues from data that ends at `source`.

    `clock` is a `clock_revision`. `amount` is an operator's explicit --bump-revision, which is added instead.
    """
    if amount is not None:
        return source + amount
    return source + DEFAULT_BUMP if is_clock_behind(source, clock) else clock


def is_clock_behind(source: int, clock: int) -> bool:
    """Returns whether `recovery_revision` cannot use the clock, so that the operator must get WRONG_CLOCK."""
    return clock <= source


def provisional_revision(source: int) -> int:
    """Returns the revision of a restored data directory until its cluster starts and agrees on a clock.

    It depends on no clock, because each member restores separately. It must stay below every right clock: otherwise
    two restores of a snapshot that was taken soon after a recovery would continue at the same revision.
    """
    bumped = source + DEFAULT_BUMP
    return bumped if bumped < clock_revision(_PAST_MS) else source + 1
