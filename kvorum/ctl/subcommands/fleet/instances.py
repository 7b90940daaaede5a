"""The instances of a service, as templates see them."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from kvorum.base.net.urls import split_host_port
from kvorum.client.recipes.naming import parse_address

_SYNTAX: Final = " ;#{}\"'`$\\"
WORD_RULE: Final = f"a name or address must have no space, control character or any of {_SYNTAX.strip()}"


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
    host, port = split_host_port(parsed.address) or (parsed.address, "")
    return Instance(name, parsed.address, host, port, parsed.metadata)
