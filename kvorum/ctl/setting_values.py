"""Parses the values of a keyspace's settings, for the flags of `kvorumctl keyspace` and the keys of a cluster file.

Each parser raises ValueError with the end of a sentence that begins with the setting's name.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvorum.base.sizes import parse_size
from kvorum.base.tenancy.tenant_settings import MAX_WEIGHT
from kvorum.base.times import parse_period_ns

RETENTION: Final = "auto-compaction-retention"
MODE: Final = "auto-compaction-mode"

UNLIKELY_HOURS: Final = 500
"""From here on, a retention without a unit is more likely a number of revisions."""


def _number(kind: Callable[[str], float], pattern: str, expected: str) -> Callable[[str], float]:
    def parse(text: str) -> float:
        if not re.fullmatch(pattern, text):
            raise ValueError(f'must be {expected}, not "{text}"')
        return kind(text)

    return parse


NUMBERS: Final[dict[str, tuple[str, Callable[[str], float]]]] = {
    "quota": ("quota_bytes", parse_size),
    "weight": ("weight", _number(int, r"[1-9][0-9]{0,8}", f"an integer between 1 and {MAX_WEIGHT}")),
    "requests-per-second": ("requests_per_second", _number(float, r"[0-9]+(\.[0-9]+)?", "a number from 0")),
    "write-bytes-per-second": ("write_bytes_per_second", parse_size),
    "read-bytes-per-second": ("read_bytes_per_second", parse_size),
    "watches": ("watches", _number(int, r"[0-9]{1,18}", "an integer from 0")),
}
"""By flag: the field of Settings, and the parser."""

IDENTITY_FIELDS: Final = {"common-name": "common_names", "authority": "authorities"}


def parse_retention(mode: str, text: str) -> tuple[int, int]:
    """Returns the seconds and the revisions, of which at least one is 0."""
    with suppress(ValueError):
        if mode == "revision" and text.isdecimal() and int(text) < 1 << 63:
            return 0, int(text)
        if mode == "periodic":
            return -(-parse_period_ns(f"{text}h" if text.isdecimal() else text) // 10**9), 0
    raise ValueError("needs a duration in the mode periodic, or a count in the mode revision")


def is_bare_retention(text: str) -> bool:
    """Whether its unit depends on the mode."""
    return text.isdecimal() and float(text) > 0
