"""Seeds of randomized tests: fixed, so that a failure repeats, unless `KVORUM_FRESH_SEEDS=1` requests new ones."""

import os
import random

FRESH = os.environ.get("KVORUM_FRESH_SEEDS") == "1"

FULL = os.environ.get("KVORUM_FULL") == "1"
"""Set by `make test-full`."""

FULL_ONLY = os.environ.get("KVORUM_FULL_ONLY") == "1"
"""Set by `make test-extra`, which leaves out what `make test` has."""

rounds_was_called = False
"""Lets tests/extra_stage.py detect a missing marker."""


def rounds(full: int, variable: str = "", *, in_make_test: int = 0) -> int:
    """The number of random cases: that of the environment variable, else `full`; in `make test`, an eighth."""
    global rounds_was_called
    rounds_was_called = True
    return int(os.environ.get(variable, full if FULL else in_make_test or (full + 7) // 8))


def seed(variable: str, fixed: int = 1) -> int:
    """The value of an environment variable if it is set, else a fresh seed or `fixed`.

    A fresh seed is printed and stored in the variable, so that one value replays the whole run.
    """
    if FRESH and variable not in os.environ:
        os.environ[variable] = str(random.SystemRandom().randrange(1 << 32))
        print(f"{variable}={os.environ[variable]}", flush=True)
    return int(os.environ.get(variable, fixed))
