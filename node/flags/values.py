"""Parsers for the values of member flags, compatible with Go's flag package and etcd.

Each takes the text and returns the value, or raises ValueError with a user-facing reason.
"""

import re
from collections.abc import Callable
from enum import Enum
from typing import Final

from kvorum.durations import PARSE_ERROR, parse_duration_ns
from kvorum.node.flags.gates import parse_gates
from kvorum.urls import parse_urls

OUT_OF_RANGE: Final = "value out of range"

_TRUE: Final = frozenset(("1", "t", "T", "true", "TRUE", "True"))
_FALSE: Final = frozenset(("0", "f", "F", "false", "FALSE", "False"))

# Go's strconv with base 0: the prefix selects the base, and underscores are allowed only with a prefix.
_INTEGER: Final = re.compile(
    r"([+-]?)(?:0[xX](_?[0-9a-fA-F]+(?:_[0-9a-fA-F]+)*)|0[bB](_?[01]+(?:_[01]+)*)"
    r"|0[oO]?(_?[0-7]+(?:_[0-7]+)*)|(0|[1-9][0-9]*(?:_[0-9]+)*))"
)
_BASES: Final = (16, 2, 8, 10)


class ValueKind(Enum):
    """The type of a flag's value."""

    STRING = "string"
    BOOL = "bool"
    INT = "int"
    UINT = "uint"
    UINT32 = "uint32"
    DURATION = "duration"
    URLS = "urls"
    STRINGS = "strings"
    GATES = "gates"
    IGNORED = "ignored"


def parse_bool(text: str) -> bool:
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(PARSE_ERROR)


def _parse_integer(text: str, least: int, most: int) -> int:
    match = _INTEGER.fullmatch(text)
    if match is None or (least == 0 and match[1]):
        raise ValueError(PARSE_ERROR)
    digits, base = next((group, base) for group, base in zip(match.groups()[1:], _BASES, strict=True) if group)
    if len(digits) > 100:  # Python would refuse to read thousands of digits
        raise ValueError(OUT_OF_RANGE)
    value = int(digits.replace("_", ""), base)
    if match[1] == "-":
        value = -value
    if not least <= value <= most:
        raise ValueError(OUT_OF_RANGE)
    return value


def parse_int(text: str) -> int:
    """Parses a signed 64-bit integer."""
    return _parse_integer(text, -(2**63), 2**63 - 1)


def parse_uint(text: str) -> int:
    """Parses an unsigned 64-bit integer."""
    return _parse_integer(text, 0, 2**64 - 1)


def parse_uint32(text: str) -> int:
    """Parses an unsigned 32-bit decimal integer, with etcd's error messages."""
    if re.fullmatch("[0-9]+", text) is None:
        raise ValueError(f'strconv.ParseUint: parsing "{text}": invalid syntax')
    if len(text) > 100 or int(text) > 2**32 - 1:
        raise ValueError(f'strconv.ParseUint: parsing "{text}": {OUT_OF_RANGE}')
    return int(text)


def parse_strings(text: str) -> tuple[str, ...]:
    """A comma-separated list: each string once, sorted."""
    return tuple(sorted(set(text.split(",")))) if text else ()


READERS: Final[dict[ValueKind, Callable[[str], object]]] = {
    ValueKind.STRING: str,
    ValueKind.BOOL: parse_bool,
    ValueKind.INT: parse_int,
    ValueKind.UINT: parse_uint,
    ValueKind.UINT32: parse_uint32,
    ValueKind.DURATION: parse_duration_ns,
    ValueKind.URLS: parse_urls,
    ValueKind.STRINGS: parse_strings,
    ValueKind.GATES: parse_gates,
    ValueKind.IGNORED: str,
}
"""The parser for each kind. Durations are in nanoseconds."""
