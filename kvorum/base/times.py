"""Periods and points in time as operators type and read them."""

from __future__ import annotations

import re
import time
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from typing import Final

from kvorum.base.durations import PARSE_ERROR, parse_duration_ns

TIME_FORMS: Final = "RFC 3339, '2026-03-01 14:02' or '14:02' (local, or followed by UTC), or '10 minutes ago'"

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)

_UNIT_NAMES: Final = {
    1: ("s", "sec", "secs", "second", "seconds"),
    60: ("m", "min", "mins", "minute", "minutes"),
    3600: ("h", "hr", "hrs", "hour", "hours"),
    86_400: ("d", "day", "days"),
    604_800: ("w", "week", "weeks"),
}
_UNIT_SECONDS: Final = {name: seconds for seconds, names in _UNIT_NAMES.items() for name in names}
_PERIOD_PART: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,12})?|an?(?= )) ?([a-zµμ]+)(?:,? (?:and )?)?", re.I)

_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAY: Final = re.compile(r"^(?:mon|tue|wed|thu|fri|sat|sun),? ")
_DATE_OUTPUT: Final = re.compile(rf"({'|'.join(_MONTHS)}) (\d\d?) (.+) (\d{{4}})")
_OFFSET: Final = r"(?:utc|gmt)?(?P<sign>[+-])(?P<offset_hours>\d\d?)(?::?(?P<offset_minutes>[0-5]\d))?"
_CLOCK_TIME: Final = re.compile(
    r"(?:(?P<day>\d{4}-\d\d-\d\d|today|yesterday)(?:t| at | |$))?"
    r"(?:(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?(?: ?(?P<half>[ap]m))?)?"
    rf" ?(?:{_OFFSET})? ?(?P<zone>[a-z]{{1,5}})?",
    re.ASCII,
)


def parse_period_ns(text: str) -> int:
    """A Go duration, or one with days, weeks or words: `7d`, `1d12h`, `10 minutes`. Raises ValueError."""
    words = " ".join(text.split())
    parts = list(_PERIOD_PART.finditer(words))
    if parts and "".join(part[0] for part in parts) == words:
        total_ns = sum(_part_ns("1" if part[1].isalpha() else part[1], part[2]) for part in parts)
    else:
        total_ns = parse_duration_ns(words)
    if words.startswith("-") or total_ns >= 2**63:
        raise ValueError(PARSE_ERROR)
    return total_ns


def _part_ns(count: str, unit: str) -> int:
    # Elsewhere `M` is a month, so it must not pass as a minute.
    if unit == "M" or (seconds := _UNIT_SECONDS.get(unit.lower())) is None:
        return parse_duration_ns(count + unit)
    from decimal import Decimal  # lazy: a member rarely needs it

    return int(Decimal(count) * seconds * 10**9)


def parse_period_ms(text: str) -> int:
    return parse_period_ns(text) // 10**6


def parse_time_ms(text: str, now_ms: int) -> int:
    """Unix milliseconds, rounded down, for one of TIME_FORMS. Raises ValueError with a message for the user.

    A time of day without a date is its latest occurrence: shortly after midnight, `22:58` is yesterday's.
    """
    words = " ".join(text.split())
    try:
        if words.lower() == "now":
            return now_ms
        if ":" not in words and not re.match(r"\d{4}-", words):
            return now_ms - parse_period_ms(re.sub(r"(?i) ?ago$", "", words))
        moment = _parse_clock_time(words.lower(), _EPOCH + now_ms * _MILLISECOND)
        early, late = (moment.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
    except ValueError, OverflowError, OSError:
        raise ValueError(f"{text!r} is not a time: use {TIME_FORMS}") from None
    if early != late:
        raise ValueError(f"local clocks changed at {text!r}: add the offset from UTC, such as +01:00")
    return (early - _EPOCH) // _MILLISECOND


def _parse_clock_time(words: str, now: datetime) -> datetime:
    """The result has no time zone if it is local."""
    words = _WEEKDAY.sub("", words)
    if printed := _DATE_OUTPUT.fullmatch(words):
        words = f"{printed[4]}-{_MONTHS.index(printed[1]) + 1:02}-{printed[2]:0>2} {printed[3]}"
    match = _CLOCK_TIME.fullmatch(words)
    if match is None or not (match["day"] or match["hour"]):
        raise ValueError
    zone, hour = _zone_of(match), int(match["hour"] or 0)
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError
        hour = hour % 12 + 12 * (match["half"] == "pm")
    if match["day"] in (None, "today", "yesterday"):
        day = now.astimezone(zone).date() - timedelta(days=match["day"] == "yesterday")
    else:
        day = date.fromisoformat(match["day"])
    minute, second = int(match["minute"] or 0), int(match["second"] or 0)
    microsecond = int((match["fraction"] or "")[:6].ljust(6, "0"))
    moment = datetime(day.year, day.month, day.day, hour, minute, second, microsecond, zone)
    return moment - timedelta(days=1) if not match["day"] and moment.astimezone(UTC) > now else moment


def _zone_of(match: re.Match[str]) -> tzinfo | None:
    """An offset decides, as in Go's `+0100 CET`. Abbreviations are ambiguous, so only the local ones are known."""
    if match["sign"]:
        offset = timedelta(hours=int(match["offset_hours"]), minutes=int(match["offset_minutes"] or 0))
        return timezone(-offset if match["sign"] == "-" else offset)
    if not match["zone"]:
        return None
    west_s = {time.tzname[1].lower(): time.altzone, time.tzname[0].lower(): time.timezone, "z": 0, "utc": 0, "gmt": 0}
    if match["zone"] not in west_s:
        raise ValueError
    return timezone(timedelta(seconds=-west_s[match["zone"]]))


def format_time(unix_ms: int) -> str:
    """RFC 3339 in the local time zone, which `parse_time_ms` reads back exactly."""
    return (_EPOCH + unix_ms * _MILLISECOND).astimezone().isoformat(timespec="milliseconds").replace("+00:00", "Z")
