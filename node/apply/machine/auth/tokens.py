"""The apply process's table of simple authentication tokens and their users (A10 to A13).

The Raft log delivers each token to every member. Expiry is local, because only the member that serves a request sees
the token used. Permissions are checked elsewhere.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

DEFAULT_TTL_S: Final = 300

MAX_TOKENS: Final = 100_000
"""About 30 MB. Above this, the least recently used token is evicted."""

RESOLUTION_S: Final = 1.0
"""A token may outlive its TTL by this much, because fronts do not report every use."""


class SimpleTokens:
    """Tokens in order of last use, which is also their order of expiry."""

    def __init__(self, ttl_s: float) -> None:
        """`ttl_s` counts from a token's last use; 0 or less is the default."""
        self._ttl_s = (ttl_s if ttl_s > 0 else DEFAULT_TTL_S) + RESOLUTION_S
        self._tokens: OrderedDict[str, tuple[bytes, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._tokens)

    def add(self, token: str, user: bytes, now: float) -> None:
        self._tokens.pop(token, None)
        self._tokens[token] = user, now + self._ttl_s
        self._evict_expired(now)
        if len(self._tokens) > MAX_TOKENS:
            self._tokens.popitem(last=False)

    def find(self, token: str, now: float) -> bytes | None:
        """Returns the token's user and refreshes its TTL; None if it is unknown or expired."""
        self._evict_expired(now)
        entry = self._tokens.pop(token, None)
        if entry is None:
            return None
        self._tokens[token] = entry[0], now + self._ttl_s
        return entry[0]

    def _evict_expired(self, now: float) -> None:
        while self._tokens:
            oldest = next(iter(self._tokens))
            if self._tokens[oldest][1] > now:
                break
            del self._tokens[oldest]
