"""The ages in a status."""

import time
from typing import Final

DAY_S: Final = 86400
STALE_S: Final = 60
"""The age from which a replica or the continuous backup is behind."""


def format_age(seconds: float) -> str:
    for unit, unit_s in (("days", DAY_S), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"


def format_time_left(expires_at: int) -> str:
    left_s = expires_at - time.time()
    return f"in {format_age(left_s)}" if left_s > 0 else "expired"
