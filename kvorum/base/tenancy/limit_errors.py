"""The text with which a proxy rejects a call that exceeds one of its tenant's limits.

All limits have the same gRPC code, so a client can tell a rate, which it can wait out, from a fixed limit only by this
text. Proxies of earlier releases send it too, so it must not change. The console's `api.js` has the only
copy of it, which a test compares with this module.
"""

from __future__ import annotations

import re
from typing import Final

_RATE_SUFFIX: Final = "_per_second"
"""The names of all rate limits end with this."""
_OVER_LIMIT: Final = "is over its limit"
_SEPARATOR: Final = " is "
_READ_RATE: Final = re.compile(rf"{_OVER_LIMIT}: read_bytes{_RATE_SUFFIX}{_SEPARATOR}([1-9][0-9]*)")


def over_limit_text(tenant: str, limit: str, maximum: object) -> str:
    return f'tenant "{tenant}" {_OVER_LIMIT}: {limit}{_SEPARATOR}{maximum}'


def names_limit(text: str) -> bool:
    """Returns whether an error text contains one from `over_limit_text`."""
    return _OVER_LIMIT in text


def names_rate_limit(text: str) -> bool:
    """Returns whether an error text from `over_limit_text` is about a rate."""
    return _RATE_SUFFIX + _SEPARATOR in text


def named_read_rate(text: str) -> int | None:
    """The limit in bytes per second, if an error text from `over_limit_text` is about the read rate."""
    match = _READ_RATE.search(text)
    return int(match[1]) if match else None
