"""Seeds and sizes of randomized tests. The seeds are fixed, so that a failure repeats, unless `--seed` is given.

The options are stored in the environment, where other test processes inherit them.
"""

import os
import random
from fractions import Fraction
from math import ceil

FULL = os.environ.get("KVORUM_FULL") == "1"
"""Set by the Makefile for the full tier, which has all random cases."""

rounds_was_called = False
"""Lets tests/tiers.py detect a missing marker."""


def parse_seed(text: str) -> int:
    return random.SystemRandom().randrange(1 << 32) if text == "random" else int(text)


def use_options(seed: int | None, scale: Fraction | None) -> None:
    for variable, value in (("KVORUM_SEED", seed), ("KVORUM_SCALE", scale)):
        if value is not None:
            os.environ.setdefault(variable, str(value))  # a worker of xdist would otherwise draw its own seed


def seed(fixed: int | None = 1) -> int | None:
    return int(text) if (text := os.environ.get("KVORUM_SEED")) else fixed


def scaled(size: int, default: int | None = None) -> int:
    """`size` times `--scale`. Without that option it is `default`, if there is one."""
    scale = os.environ.get("KVORUM_SCALE")
    return ceil(size * Fraction(scale)) if scale else size if default is None else default


def rounds(full: int, *, in_make_test: int = 0) -> int:
    """The number of random cases: `full` times `--scale`; outside the full tier, an eighth."""
    global rounds_was_called
    rounds_was_called = True
    return scaled(full, full if FULL else in_make_test or (full + 7) // 8)
