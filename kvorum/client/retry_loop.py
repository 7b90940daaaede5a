"""Repeats an idempotent call after temporary errors: one loop, its blocking twin, and the table of their policies.

The loop is for callers that must outlast the client's own retries (`retry.py`), which end with a call's timeout.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from math import inf
from typing import Final, NamedTuple

from kvorum.base.backoff import Backoff
from kvorum.base.tenancy.limit_errors import names_rate_limit
from kvorum.client.exceptions import Busy, EtcdError, NoSpace, Timeout, Unavailable
from kvorum.client.retry import CALL_BACKOFF
from kvorum.errors import REQUEST_TOO_MANY_REQUESTS, Code


class TemporaryFailure(Exception):
    """The base of a tool's own errors that a retry may resolve."""


class Policy(NamedTuple):
    """Which errors are retried, with which pauses, and for how long."""

    is_temporary: Callable[[Exception], bool]
    backoff: Backoff
    outage_s: float = inf
    """The time from the first failure after which the next one is raised."""
    max_attempts: float = inf
    waits_out_rate_limits: bool = False
    """Whether a tenant's rate limit is retried too, and counts against neither limit."""


def _is_outage(error: Exception) -> bool:
    return isinstance(error, Unavailable | Timeout)


def _is_busy(error: Exception) -> bool:
    return isinstance(error, Busy)


def _is_rate_limit(error: Exception) -> bool:
    return isinstance(error, Busy) and names_rate_limit(error.message)


def _is_outage_or_busy(error: Exception) -> bool:
    return _is_outage(error) or _is_busy(error)


def _is_busy_or_unknown(error: Exception) -> bool:
    return _is_busy(error) or (isinstance(error, EtcdError) and error.maybe_applied)


def _is_outage_or_overload(error: Exception) -> bool:
    return isinstance(error, EtcdError) and (
        _is_outage(error)
        or error.message == REQUEST_TOO_MANY_REQUESTS.message
        or (error.maybe_applied and not isinstance(error, NoSpace))
    )


def _is_not_ready(error: Exception) -> bool:
    codes = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.RESOURCE_EXHAUSTED)
    return isinstance(error, EtcdError) and error.code in codes


def _is_temporary_failure(error: Exception) -> bool:
    return isinstance(error, TemporaryFailure)


RECIPE: Final = Policy(_is_outage_or_busy, CALL_BACKOFF)
"""The guarded requests of locks and other recipes, until the caller's deadline."""
OPENING: Final = Policy(_is_outage_or_busy, Backoff(0.2, 10.0))
"""The first calls of a recipe, until its `wait` has passed. A whole fleet may be repeating them."""
MANY_READS: Final = Policy(_is_busy, CALL_BACKOFF)
"""Reads that can exceed a rate limit by their own number, until the command's timeout."""
LOAD_TEST: Final = Policy(_is_busy_or_unknown, CALL_BACKOFF)
"""The deletions after a load test, which may have left the cluster overloaded, for as long as any call succeeds."""
LONG_JOB: Final = Policy(_is_outage_or_overload, Backoff(0.05, 1.0), outage_s=30.0, waits_out_rate_limits=True)
"""The calls of a command that makes many, and must outlast a failover."""
FAIL_FAST: Final = LONG_JOB._replace(outage_s=0.0)
"""The first call of such a command, or its clean-up, which must not wait for an unreachable cluster."""
MIRROR: Final = Policy(_is_outage, Backoff(0.5, 0.5), waits_out_rate_limits=True)
"""The calls of `make-mirror`, which runs until it is stopped."""
WAITING_MEMBER: Final = Policy(_is_not_ready, Backoff(0.2, 0.2))
"""The calls to a member that waits for its cluster, until --wait has passed."""
TOOL_STEP: Final = Policy(_is_temporary_failure, Backoff(0.2, 0.2), max_attempts=5)
"""One step of the replicator, the backup or an operator's command."""


class Attempts:
    """The failed attempts at one call. `is_expired` is the caller's own deadline, if it has one."""

    def __init__(self, policy: Policy, is_expired: Callable[[], bool] | None = None) -> None:
        self._policy = policy
        self._is_expired = is_expired
        self._failures = 0
        self._give_up_at = inf
        self._pause_s = 0.0

    def pause_after(self, error: Exception) -> float | None:
        """Returns the seconds to wait before the next attempt, or None if the caller must raise the error."""
        if not self._may_retry(error) or (self._is_expired is not None and self._is_expired()):
            return None
        self._pause_s = self._policy.backoff.after(self._pause_s)
        return self._pause_s

    def _may_retry(self, error: Exception) -> bool:
        policy = self._policy
        if policy.waits_out_rate_limits and _is_rate_limit(error):
            return True
        now = time.monotonic()
        self._failures += 1
        if self._failures == 1:
            self._give_up_at = now + policy.outage_s
        return policy.is_temporary(error) and self._failures < policy.max_attempts and now < self._give_up_at


async def _sleep(seconds: float) -> None:
    import asyncio  # a large import, which the users of the blocking loop do not need

    await asyncio.sleep(seconds)


async def with_retries[T](
    call: Callable[[], Awaitable[T]],
    policy: Policy,
    *,
    is_expired: Callable[[], bool] | None = None,
    on_retry: Callable[[Exception], None] | None = None,
    sleep: Callable[[float], Awaitable[None]] = _sleep,
) -> T:
    """Returns the result of an idempotent call, or raises the first error that the policy does not retry.

    `on_retry` gets each other error. `sleep` replaces that of asyncio, such as to add jitter.
    """
    attempts = Attempts(policy, is_expired)
    while True:
        try:
            return await call()
        except Exception as error:
            pause_s = attempts.pause_after(error)
            if pause_s is None:
                raise
            if on_retry is not None:
                on_retry(error)
        await sleep(pause_s)


def with_blocking_retries[T](
    call: Callable[[], T],
    policy: Policy,
    *,
    is_expired: Callable[[], bool] | None = None,
    on_retry: Callable[[Exception], None] | None = None,
) -> T:
    """`with_retries` for a blocking call."""
    attempts = Attempts(policy, is_expired)
    while True:
        try:
            return call()
        except Exception as error:
            pause_s = attempts.pause_after(error)
            if pause_s is None:
                raise
            if on_retry is not None:
                on_retry(error)
        time.sleep(pause_s)
