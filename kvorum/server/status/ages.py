"""The ages in a status."""

from typing import Final

DAY_S: Final = 86400
STALE_S: Final = 60
"""The age from which a replica or the continuous backup is behind."""


def format_age(seconds: float) -> str:
    for unit, unit_s in (("days", DAY_S), ("h", 3600), ("min", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"
