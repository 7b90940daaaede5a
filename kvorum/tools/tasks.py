"""Runs tasks together, and leaves none of them running when the caller fails or is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Iterable
from typing import Any


async def cancel_and_wait(tasks: Iterable[asyncio.Future[Any]]) -> None:
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def gather_or_cancel[T](*steps: Awaitable[T]) -> list[T]:
    """Runs steps concurrently. The first error cancels the others and, unlike in a TaskGroup, is raised unwrapped."""
    tasks = [asyncio.ensure_future(step) for step in steps]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel_and_wait(tasks)


async def run_with_background[T](main: Coroutine[Any, Any, T], *background: Coroutine[Any, Any, Any]) -> T:
    """Returns the result of `main`, and runs the `background` loops meanwhile.

    Whichever task finishes first, normally `main`, supplies the result or the error, and the others are cancelled.
    """
    tasks = [asyncio.create_task(step) for step in (main, *background)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        result: T = next(task for task in tasks if task.done()).result()
        return result
    finally:
        await cancel_and_wait(tasks)
