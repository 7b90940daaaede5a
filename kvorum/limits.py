"""Limits that both members and tools check."""

from typing import Final

MAX_NAME_BYTES: Final = 4096
"""User name limit, because every request carries the name. In a named keyspace it also applies to roles."""

MAX_PATH_BYTES: Final = 4096
"""The limit of a v2 key."""
