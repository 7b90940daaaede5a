"""The simple tokens that this member knows, and whose they are (A10 to A13).

The log brings each token to every member; how long it lives is each member's own matter, since only that which is asked
sees it used. Whether its user may still do anything is not decided here.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

DEFAULT_TTL_S: Final = 300

MAX_TOKENS: Final = 100_000
"""Some 30 MB. Beyond, the one goes that was not used for the longest time."""

RESOLUTION_S: Final = 1.0
"""A token may live so much longer: fronts do not tell of each use."""


class SimpleTokens:
    """Tokens in the order in which they were used last, which is that in which they end."""

    def __init__(self, ttl_s: float) -> None:
        """`ttl_s` counts from a token's last use; 0 or less is the default."""
        self._ttl_s = (ttl_s if ttl_s > 0 else DEFAULT_TTL_S) + RESOLUTION_S
        self._tokens: OrderedDict[str, tuple[bytes, float]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._tokens)

    def add(self, text: str, who: bytes, now: float) -> None:
        """A user has logged in. `who` is what `find` gives; `now` never goes back."""
        self._tokens.pop(text, None)
        self._tokens[text] = who, now + self._ttl_s
        self._end_old(now)
        if len(self._tokens) > MAX_TOKENS:
            self._tokens.popitem(last=False)

    def find(self, text: str, now: float) -> bytes | None:
        """Whose token it is, and it lives on; None if it is no token, or has ended."""
        self._end_old(now)
        found = self._tokens.pop(text, None)
        if found is None:
            return None
        self._tokens[text] = found[0], now + self._ttl_s
        return found[0]

    def _end_old(self, now: float) -> None:
        while self._tokens:
            oldest = next(iter(self._tokens))
            if self._tokens[oldest][1] > now:
                break
            del self._tokens[oldest]
