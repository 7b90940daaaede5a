"""Points in time as operators type and read them."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from kvorum.durations import parse_duration_ns

TIME_FORMS: Final = "RFC 3339, a local time such as '2026-03-01 14:02', or a duration ago such as 10m"

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d(?:[T ]\d\d:\d\d(?::\d\d(?:[.,]\d+)?)? ?(?:Z|[+-]\d\d(?::?\d\d)?)?)?")
_DAYS: Final = re.compile(r"(\d{1,6}(?:\.\d+)?)d(.*)")


def parse_period_ms(text: str) -> int:
    """A Go duration that may start with days, such as `7d` or `1d12h`. Raises ValueError."""
    days = _DAYS.fullmatch(text)
    rest = text if days is None else days[2] or "0"
    if rest.startswith(("-", "+")):
        raise ValueError("a period has no sign")
    return parse_duration_ns(rest) // 10**6 + (0 if days is None else round(float(days[1]) * 86_400_000))


def parse_time_ms(text: str, now_ms: int) -> int:
    """Unix milliseconds, rounded down, for one of TIME_FORMS. Raises ValueError with a message for the user."""
    words = " ".join(text.split())
    try:
        if not _DATE.fullmatch(words.upper()):
            return now_ms - parse_period_ms(words.removesuffix("ago").rstrip())
        time = datetime.fromisoformat(re.sub(r" (?=[Z+-])", "", words.upper()))
        early, late = (time.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
    except (ValueError, OverflowError, OSError):
        raise ValueError(f"{text!r} is not a time: use {TIME_FORMS}") from None
    if early != late:
        raise ValueError(f"local clocks changed at {text!r}: add the offset from UTC, such as +01:00")
    return (early - _EPOCH) // _MILLISECOND


def format_time(unix_ms: int) -> str:
    """RFC 3339 in the local time zone, which `parse_time_ms` reads back exactly."""
    return (_EPOCH + unix_ms * _MILLISECOND).astimezone().isoformat(timespec="milliseconds").replace("+00:00", "Z")
