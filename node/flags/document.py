"""The syntax tree of a configuration file. Scalars stay text, so that a name like `1.10` or `on` is preserved.

Each setting's type determines how its text is parsed.
"""

from __future__ import annotations

from typing import NamedTuple


class Scalar(NamedTuple):
    """A single value. Quoted values are strings; others take the type of their setting."""

    text: str
    quoted: bool


class Sequence(NamedTuple):
    items: tuple[Value, ...]


class Section(NamedTuple):
    """A mapping in file order; keys may repeat."""

    settings: tuple[tuple[str, Value], ...]


type Value = Scalar | Sequence | Section | None
"""None is an empty value."""


class ConfigSyntaxError(Exception):
    """A syntax error; the message gives the line and cause."""
