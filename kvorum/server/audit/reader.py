"""Reads an audit log, which has one JSON object per line, as a stream of entries.

It also accepts what other tools make of a log: gzip, UTF-16, and lines with a prefix such as grep's. A line that is
torn, lacks its time or method, or has a field of the wrong type is skipped, and one warning counts these. The input is
rejected with `Unreadable` if its compression is damaged, or if it has invalid lines but no valid one; a single torn
line is tolerated.
"""

from __future__ import annotations

import gzip
import io
import json
import zlib
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any, Final, NamedTuple

from kvorum.base import compact_json

MAX_LINE_CHARS: Final = 1 << 20
"""The longest line that is read in one piece, which is far above any line that a server writes."""

_LINE_START: Final = '{"time"'
_TYPES: Final = {
    **dict.fromkeys(("source", "server", "keyspace", "user", "operator", "tenant", "certificate", "client"), str),
    "proxy": str,
    **dict.fromkeys(("method", "result", "error", "cluster", "lease", "name", "role", "op", "key", "range_end"), str),
    **dict.fromkeys(("member", "action"), str),
    **dict.fromkeys(("revision", "compact_revision", "request_bytes", "response_bytes", "part", "deleted"), int),
    "dropped": int,
    "ops": list,
}

Line = dict[str, Any]


class Entry(NamedTuple):
    """One valid line, with its time as a Unix time."""

    time_s: float
    line: Line


class Unreadable(Exception):
    """The input is not an audit log, or its compression is damaged."""


def read_entries(file: io.BufferedReader, warn: Callable[[str], None]) -> Iterator[Entry]:
    """Yields the valid lines, and reports the others to `warn` at the end. Raises Unreadable and OSError."""
    skipped = first_skipped = number = 0
    has_entries = is_foreign = False
    try:
        with _open_text(file) as text:
            while raw := text.readline(MAX_LINE_CHARS):
                number += 1
                entries = [_parse(raw)] if raw.strip() else []
                if None in entries and _LINE_START in raw:
                    # A line may follow a torn one, or a prefix such as that of grep.
                    entries = [_parse(_LINE_START + rest) for rest in raw.split(_LINE_START)[1:]]
                for entry in entries:
                    if entry is None:
                        skipped = skipped + 1
                        first_skipped = first_skipped or number
                        is_foreign = is_foreign or not raw.startswith(_LINE_START[: len(raw)])
                    else:
                        has_entries = True
                        yield entry
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise Unreadable(f"the compressed data is damaged after line {number}: {error}") from None
    if (is_foreign or skipped > 1) and not has_entries:
        raise Unreadable("not an audit log, which has one JSON object per line (with jq, use -c)")
    if skipped:
        noun = "lines" if skipped > 1 else "line"
        warn(f"skipped {skipped} incomplete or invalid {noun}, starting at line {first_skipped}")


def _open_text(file: io.BufferedReader) -> io.TextIOWrapper[Any]:
    source: Any = gzip.GzipFile(fileobj=file) if file.peek(2).startswith(b"\x1f\x8b") else file
    # Three bytes reveal only a byte order mark. More would take the zeros of a truncated log for UTF-32.
    encoding = json.detect_encoding(source.peek(3)[:3])
    return io.TextIOWrapper(source, encoding, "replace")


def _parse(raw: str) -> Entry | None:
    """Returns the entry of a line, or None if it is invalid."""
    try:
        line = compact_json.loads(raw)
        time = datetime.fromisoformat(line["time"])
        is_valid = time.tzinfo is not None and 1970 <= time.year < 3000 and "method" in line and _has_valid_types(line)
        if is_valid and all("op" in op and "key" in op and _has_valid_types(op) for op in line.get("ops", ())):
            return Entry(time.timestamp(), line)
    except ValueError, TypeError, KeyError, AttributeError:
        return None
    return None


def _has_valid_types(fields: Line) -> bool:
    return all(type(value) is _TYPES[name] for name, value in fields.items() if name in _TYPES)
