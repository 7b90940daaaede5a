"""Parsers for the values of member flags, compatible with Go's flag package and etcd.

Each takes the text and returns the value, or raises ValueError with a user-facing reason.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import Any, Final

from kvorum.base.cli import flags
from kvorum.base.durations import PARSE_ERROR, parse_duration_ns
from kvorum.base.net.urls import parse_urls
from kvorum.base.sizes import parse_size
from kvorum.node.flags.gates import parse_gates

OUT_OF_RANGE: Final = "value out of range"


class ValueKind(Enum):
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


def _parse(kind: str, text: str) -> Any:
    """Go's flag package accepts the same values as pflag, but shortens the errors."""
    try:
        return flags.parse_value(kind, text)
    except ValueError as error:
        raise ValueError(OUT_OF_RANGE if str(error).endswith(OUT_OF_RANGE) else PARSE_ERROR) from None


parse_bool: Final[Callable[[str], bool]] = partial(_parse, flags.BOOL)
parse_int: Final[Callable[[str], int]] = partial(_parse, flags.INT)
parse_uint: Final[Callable[[str], int]] = partial(_parse, flags.UINT)


def parse_uint32(text: str) -> int:
    """Parses an unsigned 32-bit decimal integer, with etcd's error messages."""
    return flags.parse_int(text, 0, 2**32 - 1, "ParseUint", 10)


def parse_strings(text: str) -> tuple[str, ...]:
    """A comma-separated list: each string once, sorted."""
    return tuple(sorted(set(text.split(",")))) if text else ()


def size_hint(name: str, text: str) -> str:
    """Returns the end of an error message for a size with a unit where etcd's flag takes only a number, or ""."""
    if not name.endswith("-bytes") or not text[-1:].isalpha():
        return ""
    try:
        return f"; give the number of bytes, {parse_size(text)}"
    except ValueError:
        return ""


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
