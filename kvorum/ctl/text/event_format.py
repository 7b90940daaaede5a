"""Parses and renders the event templates of `kvorumctl watch --format`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from kvorum.cli.quoting import quoted
from kvorum.ctl.text.printers import TYPES, Style
from kvorum.ctl.text.tokenizer import unquoted

if TYPE_CHECKING:
    from kvorum.pb.mvcc_pb2 import Event

_PLACE: Final = re.compile(r"\{\{|\}\}|\{([^{}]*)\}|[{}]")

FIELDS: Final[Mapping[str, Callable[[Event], bytes | str | int]]] = {
    "type": lambda event: TYPES[event.type],
    "key": lambda event: event.kv.key,
    "value": lambda event: event.kv.value,
    "previous": lambda event: event.prev_kv.value,
    "revision": lambda event: event.kv.mod_revision,
    "created": lambda event: event.kv.create_revision,
    "version": lambda event: event.kv.version,
    "lease": lambda event: f"{event.kv.lease:x}",
}
"""Template fields. `{key}` is printed raw, `{key:q}` quoted and escaped."""

Part = bytes | tuple[Callable[["Event"], bytes | str | int], bool]


def read_format(text: str) -> list[Part]:
    """Parse a template. Raises ValueError."""
    text = unquoted(text)
    parts: list[Part] = []
    place = 0
    for found in _PLACE.finditer(text):
        parts.append(text[place : found.start()].encode("utf-8", "surrogateescape"))
        place = found.end()
        if found[0] in ("{{", "}}"):
            parts.append(found[0][:1].encode())
            continue
        name, _, how = (found[1] or "").partition(":")
        if name not in FIELDS or how not in ("", "q"):
            raise ValueError(f"{found[0]} is not a field: use {', '.join(f'{{{field}}}' for field in FIELDS)}")
        parts.append((FIELDS[name], how == "q"))
    parts.append(text[place:].encode("utf-8", "surrogateescape"))
    return parts


def line(parts: list[Part], event: Event, style: Style) -> bytes:
    """Render an event, with a trailing newline."""
    written = []
    for part in parts:
        if isinstance(part, bytes):
            written.append(part)
            continue
        value = part[0](event)
        if part[1]:
            value = quoted(value if isinstance(value, (bytes, str)) else str(value))
        written.append(style.raw(value) if isinstance(value, bytes) else str(value).encode())
    return b"".join(written) + b"\n"
