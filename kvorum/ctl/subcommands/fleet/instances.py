"""The instances of a service, as templates see them."""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple

from kvorum.base.net.urls import split_host_port
from kvorum.client.recipes.naming import parse_address

_SYNTAX: Final = " ;#{}\"'`$\\"
WORD_RULE: Final = f"a name or address must have no space, control character or any of {_SYNTAX.strip()}"

MAX_METADATA_DEPTH: Final = 32
_SURROGATE: Final = re.compile(r"[\ud800-\udfff]")


class Instance(NamedTuple):
    name: str
    address: str
    host: str
    port: str
    """Empty if the address has none."""
    metadata: Any


def is_one_word(text: str) -> bool:
    """Any agent can register, so its name or address must not add directives to the files of others."""
    return text != "" and text.isprintable() and set(text).isdisjoint(_SYNTAX)


def parse_instance(name: str, value: bytes) -> Instance:
    """Raises ValueError."""
    parsed = parse_address(value)
    if parsed is None:
        raise ValueError("its value is no registration")
    if not (is_one_word(name) and is_one_word(parsed.address)):
        raise ValueError(WORD_RULE)
    _check_metadata(parsed.metadata)
    host, port = split_host_port(parsed.address) or (parsed.address, "")
    return Instance(name, parsed.address, host, port, parsed.metadata)


def _check_metadata(value: Any, depth: int = 0) -> None:
    """Raises ValueError for JSON that no file can hold, with which one agent would fail the templates of all."""
    if depth > MAX_METADATA_DEPTH:
        raise ValueError(f"its metadata is nested more than {MAX_METADATA_DEPTH} levels deep")
    if isinstance(value, str) and _SURROGATE.search(value):
        raise ValueError("its metadata is not valid Unicode")
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        for item in value:
            _check_metadata(item, depth + 1)
