"""Rejects lock attempts in the proxy while a member rejects them. This module is pure.

Forwarding an attempt that the member rejects costs several times as much as rejecting it here. The proxy cannot see the
overload itself, because an attempt that waits for the member looks like one that waits for its lock.
"""

from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from math import frexp, inf
from typing import Final

from kvorum.errors import REQUEST_TOO_MANY_REQUESTS

GROWTH_S: Final = 1.0
"""In this time without a rejection, the limit grows by as many attempts as were open at the last one."""

LIMIT_S: Final = 5.0
"""The limit ends this long after the last rejection, even if all open attempts wait for a held lock."""

MIN_ATTEMPTS: Final = 128
"""So many may always be open, so that a rejection with another cause does not hold up a small client."""

OnEnd = Callable[[int, str], None]
"""Takes the code and the text of a status."""


@dataclass(slots=True)
class _Attempts:
    open: int = 0
    open_at_rejection: float = inf
    rejected_at: float = -inf

    def max_open(self, now: float) -> float:
        calm_s = now - self.rejected_at
        return self.open_at_rejection * (1 + calm_s / GROWTH_S) if calm_s < LIMIT_S else inf


class LockLimits:
    """After a rejection, a tenant may have only as many attempts with a similar timeout open as it had then."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._attempts: dict[Hashable, _Attempts] = {}

    def try_start(self, tenant: Hashable, timeout_s: float) -> OnEnd | None:
        """Returns None if the attempt must be rejected, and otherwise a function to call once with its status."""
        key = (tenant, frexp(timeout_s)[1])
        attempts = self._attempts.get(key)
        if attempts is None:
            attempts = self._attempts[key] = _Attempts()
        if attempts.open >= attempts.max_open(self._now()):
            return None
        attempts.open += 1
        return partial(self._on_end, key)

    def _on_end(self, key: Hashable, _code: int, text: str) -> None:
        attempts = self._attempts[key]
        attempts.open -= 1
        if not attempts.open:
            del self._attempts[key]
        elif text == REQUEST_TOO_MANY_REQUESTS.message:
            now = self._now()
            attempts.open_at_rejection = max(MIN_ATTEMPTS, min(attempts.max_open(now), attempts.open))
            attempts.rejected_at = now
