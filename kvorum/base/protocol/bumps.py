"""The amount by which a recovery raises a revision, so that no revision of a lost write is used again."""

from typing import Final

DEFAULT_BUMP: Final = 1_000_000_000
"""More than a day of writes at 10,000 a second."""

MAX_BUMP: Final = 1 << 61
"""It leaves room to count on within 63 bits."""
