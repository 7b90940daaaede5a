"""Tells which rate a locustfile requests with one of locust's `wait_time` functions."""

import functools
from collections.abc import Callable
from typing import Final

import locust
from locust.env import Environment

_PACING: Final = (locust.constant_pacing(1).__code__, locust.constant_throughput(1).__code__)
_PROBES: Final = 10
"""A probe is short of the period by the time that it takes, so the longest of several counts."""


def is_from_locust(wait_time: Callable[..., float]) -> bool:
    """Returns whether this is one of locust's functions, which ignore --user-rate."""
    return getattr(wait_time, "__module__", None) == locust.between.__module__


@functools.cache
def paced_rate(wait_time: Callable[..., float], environment: Environment) -> float | None:
    """Returns the tasks per second of `constant_throughput` or `constant_pacing`, and None for any other function.

    Locust has no attribute for the rate, but a new user's first wait is one period.
    """
    if getattr(wait_time, "__code__", None) not in _PACING:
        return None
    period_s = max(wait_time(locust.User(environment)) for _ in range(_PROBES))
    return 1 / period_s if period_s else 0.0
