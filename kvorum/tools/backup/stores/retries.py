"""Retries the calls to an object store that fail with StoreUnavailable, with exponential backoff.

`backup follow` retries without a limit; the commands that read a backup give up after COMMAND_TIMEOUT_S. StoreFull and
all other errors are raised at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from math import inf
from typing import Final

from kvorum.base.backoff import Backoff
from kvorum.tools.backup.interfaces import MissingObject, ObjectExists, ObjectStore, StoreFull, StoreUnavailable
from kvorum.tools.log import Log

BACKOFF: Final = Backoff(0.1, 5.0)
COMMAND_TIMEOUT_S: Final = 300.0
"""How long a command other than `backup follow` repeats one call."""
PROGRESS_S: Final = 15.0


class Retries:
    """Runs calls with retries, and logs each outage once, however many calls it affects.

    An outage lasts while `_failing`, the number of calls that are being retried, is above 0. With a timeout, the time
    that is left is also logged every PROGRESS_S.
    """

    def __init__(self, log: Log, timeout_s: float = inf) -> None:
        self._log = log
        self._timeout_s = timeout_s
        self._failing = 0
        self._logged_at = -inf
        self.errors = 0

    async def __call__[T](self, call: Callable[[], Awaitable[T]]) -> T:
        """Returns the call's result. It raises StoreFull at once, since only the caller can free space."""
        now = asyncio.get_running_loop().time
        deadline = now() + self._timeout_s
        delay_s = 0.0
        has_failed = False
        try:
            while True:
                try:
                    result = await call()
                except StoreFull:
                    self.errors += 1
                    raise
                except StoreUnavailable as error:
                    self.errors += 1
                    if now() >= deadline:
                        raise StoreUnavailable(f"{error} (retried for {self._timeout_s:.0f} s)") from None
                    self._log_failure(error, now(), deadline)
                    if not has_failed:
                        self._failing += 1
                    has_failed = True
                except MissingObject, ObjectExists:
                    self._log_response(has_failed)
                    raise
                else:
                    self._log_response(has_failed)
                    return result
                delay_s = BACKOFF.after(delay_s)
                await asyncio.sleep(delay_s)
        finally:
            if has_failed:
                self._failing -= 1

    def _log_response(self, has_failed: bool) -> None:
        if has_failed and self._failing == 1:
            self._log.info("The store responds again")

    def _log_failure(self, error: StoreUnavailable, now: float, deadline: float) -> None:
        if deadline == inf:
            if not self._failing:
                self._log.warn(f"Retrying: {error}")
        elif not self._failing or now - self._logged_at >= PROGRESS_S:
            self._logged_at = now
            self._log.warn(f"Retrying for up to {deadline - now:.0f} s: {error}")


class RetryingStore:
    """An `ObjectStore` that retries each call of another, for the commands that read a backup."""

    def __init__(self, store: ObjectStore, log: Log) -> None:
        self._store = store
        self._retry = Retries(log, COMMAND_TIMEOUT_S)

    async def get(self, name: str) -> bytes:
        return await self._retry(partial(self._store.get, name))

    async def put(self, name: str, data: bytes) -> None:
        await self._retry(partial(self._store.put, name, data))

    async def delete(self, name: str) -> None:
        await self._retry(partial(self._store.delete, name))

    async def names(self, directory: str) -> AsyncIterator[str]:
        async def list_all() -> list[str]:
            return [name async for name in self._store.names(directory)]

        for name in await self._retry(list_all):
            yield name
