"""Detects from a member's version whether the proxy can trust its watch progress responses."""

from __future__ import annotations

import re
from typing import Final

from kvorum.pb.rpc_pb2 import StatusResponse

ORDERED_PROGRESS: Final = (3, 5, 8)
"""Older members can send a progress response before the events that it covers (WP8, X14)."""

_NUMBERS: Final = re.compile(r"(\d+)\.(\d+)\.(\d+)")


def version_of(status: StatusResponse) -> tuple[int, ...]:
    """The version in a StatusResponse; () if it cannot be parsed."""
    match = _NUMBERS.match(status.version)
    return tuple(map(int, match.groups())) if match is not None else ()


def has_ordered_progress(version: tuple[int, ...]) -> bool:
    """Whether a progress response always follows all events up to its revision (WP5)."""
    return version >= ORDERED_PROGRESS
