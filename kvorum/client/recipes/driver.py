"""Executes the lock and election recipes of `protocol.py` on the asyncio client, as requests and watches."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Compacted, EtcdError, LockTimeout
from kvorum.client.layers.base import CoreLayer
from kvorum.client.recipes.protocol import NextEvent, Notify, Stepper, Steps
from kvorum.client.retry_loop import RECIPE, with_retries
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import ApiError, Code, Status
from kvorum.pb import rpc_pb2 as rpc

POLL_INTERVAL_S: Final = 1.0
"""How often a recipe reads its keys while the tenant is at its limit of watches."""

_METHODS: Final[dict[type[Message], Method[Any, Any]]] = {
    method.request: method for method in (api.TXN, api.RANGE, api.DELETE_RANGE, api.LEASE_GRANT)
}


async def run_recipe[T](core: Core, steps: Steps[T], deadline_at: float | None = None) -> T:
    """Run a recipe and return its result. Raises EtcdError, and LockTimeout at `deadline_at` (monotonic clock). The
    caller cleans up."""
    for step in (recipe := Stepper(steps)):
        if isinstance(step, NextEvent):
            try:
                async with asyncio.timeout(None if deadline_at is None else deadline_at - time.monotonic()):
                    recipe.outcome = await first_event(core, step)
            except TimeoutError:
                raise LockTimeout("timed out waiting for the current holder", Code.DEADLINE_EXCEEDED) from None
        elif not isinstance(step, Notify):
            try:
                recipe.outcome = await call_idempotent(core, _METHODS[type(step)], step, deadline_at)
            except Busy:
                raise
            except EtcdError as error:
                recipe.outcome = ApiError(Status(error.code, error.message))
    return recipe.result


async def call_idempotent(core: Core, method: Method[Any, Any], request: Any, deadline_at: float | None = None) -> Any:
    """Send a recipe's request, with retries. These requests are guarded, and so idempotent."""
    is_expired = None if deadline_at is None else lambda: time.monotonic() >= deadline_at
    call = partial(core.call, method, request)
    return await with_retries(call, RECIPE, is_expired=is_expired, sleep=core.sleep_with_jitter)


class RetryingReads(CoreLayer):
    """Retries each page of a list. Starting over at a rate limit, a long list would never finish."""

    async def call(self, method: Method[Any, Any], request: Any, **_options: Any) -> Any:
        return await call_idempotent(self._wrapped, method, request)


async def first_event(core: Core, step: NextEvent) -> rpc.WatchResponse:
    """The first event of any of the watches. The response is empty after a compaction or a rollback, and after a
    pause if a limit rejects the watch, so that the caller polls."""
    watches = [
        AsyncWatchReplies(core, request, seen=request.start_revision - 1, can_poll=True) for request in step.watches
    ]
    tasks = [asyncio.ensure_future(watch.next()) for watch in watches]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        reply = done.pop().result()
    except Compacted:
        return rpc.WatchResponse()
    except Busy:
        await core.sleep_with_jitter(POLL_INTERVAL_S)
        return rpc.WatchResponse()
    finally:
        for task, watch in zip(tasks, watches, strict=True):
            task.cancel()
            watch.close()
    first = reply.events[0]
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=first.kv.mod_revision), events=[first])
