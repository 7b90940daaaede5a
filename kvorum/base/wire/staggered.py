"""Staggered connection attempts to the addresses of one name (RFC 8305, section 5).

The event loops' own versions end at the TCP handshake, which the kernel of a hung server completes too, and uvloop has
none.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final

STAGGER_S: Final = 0.25

Attempt = Callable[[], Coroutine[Any, Any, str]]
"""Returns the error, or an empty string on success. An exception in a task would form a reference cycle."""


async def run_staggered(attempts: Sequence[Attempt], errors: list[str]) -> bool:
    """Starts each attempt when an earlier one fails or is slow, and cancels the rest at the first success.

    Failures are appended to `errors`, where the caller also finds them after a timeout.
    """
    waiting = list(reversed(attempts))
    running: set[asyncio.Task[str]] = set()
    try:
        while waiting or running:
            if waiting:
                running.add(asyncio.create_task(waiting.pop()()))
            timeout_s = STAGGER_S if waiting else None
            done, running = await asyncio.wait(running, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            results = [task.result() for task in done]
            if "" in results:
                return True
            errors += results
        return False
    finally:
        for task in running:
            task.cancel()
        if running:
            await asyncio.wait(running)
