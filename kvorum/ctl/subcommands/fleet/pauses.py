"""The waits of a fleet's commands, which must not act in step with those on other machines."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Final

MAX_DELAY_FACTOR: Final = 5


def jittered(seconds: float) -> float:
    """From once to one and a half times as long."""
    return seconds * random.uniform(1.0, 1.5)


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Returns whether the event is set within the time, and clears it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    is_set = event.is_set()
    event.clear()
    return is_set


async def wait_until_quiet(changed: asyncio.Event, delay_s: float) -> None:
    """Returns after a pause of `delay_s` between changes, or at the latest after a multiple of it."""
    with suppress(TimeoutError):
        async with asyncio.timeout(MAX_DELAY_FACTOR * delay_s):
            while await wait_for_event(changed, delay_s):
                pass
