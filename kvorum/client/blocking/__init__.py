"""The blocking client, built on the asyncio client."""

from typing import Any

import kvorum


def __getattr__(name: str) -> Any:
    if name != "Client":  # defined here in releases up to 0.3
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return kvorum.Client
