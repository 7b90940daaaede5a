"""Executes the lock and election recipes of `protocol.py` on the asyncio client, as requests and watches."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import Message

from kvorum.client import api
from kvorum.client.api import Method
from kvorum.client.core import Core
from kvorum.client.exceptions import Busy, Compacted, EtcdError, LockTimeout
from kvorum.client.interfaces import Deadline
from kvorum.client.layers.base import CoreLayer
from kvorum.client.recipes.protocol import NextEvent, Notify, Stepper, Steps
from kvorum.client.retry_loop import OPENING, RECIPE, with_retries
from kvorum.client.settings import log
from kvorum.client.watch import AsyncWatchReplies
from kvorum.errors import ApiError, Code, Status
from kvorum.pb import mvcc_pb2 as mvcc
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


async def open_within[T](core: Core, wait_s: float | None, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeats an attempt during an outage or at a limit, for `wait_s`, or forever if that is None.

    The first attempt always has the client's whole timeout. Raises the last attempt's error.
    """
    deadline = Deadline(wait_s)
    errors: list[Exception] = []
    limit = asyncio.timeout(None)

    def on_retry(error: Exception) -> None:
        if not errors:
            log().warning("waiting for the cluster: %s", error)
            remaining_s = deadline.remaining_s
            limit.reschedule(None if remaining_s is None else asyncio.get_running_loop().time() + remaining_s)
        errors[:] = [error]

    try:
        async with limit:
            return await with_retries(
                attempt,
                OPENING,
                is_expired=lambda: deadline.is_expired,
                on_retry=on_retry,
                sleep=core.sleep_with_jitter,
            )
    except TimeoutError:
        if not limit.expired():
            raise
        raise errors[0] from None


class RetryingReads(CoreLayer):
    """Retries each page of a list. Starting over at a rate limit, a long list would never finish."""

    async def call(self, method: Method[Any, Any], request: Any, **_options: Any) -> Any:
        return await call_idempotent(self._wrapped, method, request)


async def first_event(
    core: Core, step: NextEvent, is_expected: Callable[[mvcc.Event], bool] | None = None
) -> rpc.WatchResponse:
    """The first event of any of the watches. The response is empty after a compaction or a rollback, and after a
    pause if a limit rejects the watch, so that the caller polls. It skips the events that are expected."""
    watches = [
        AsyncWatchReplies(core, request, seen=request.start_revision - 1, can_poll=True) for request in step.watches
    ]
    tasks = [asyncio.ensure_future(_next_event(watch, is_expected)) for watch in watches]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first = done.pop().result()
    except Compacted:
        return rpc.WatchResponse()
    except Busy:
        await core.sleep_with_jitter(POLL_INTERVAL_S)
        return rpc.WatchResponse()
    finally:
        for task, watch in zip(tasks, watches, strict=True):
            task.cancel()
            watch.close()
    return rpc.WatchResponse(header=rpc.ResponseHeader(revision=first.kv.mod_revision), events=[first])


async def _next_event(watch: AsyncWatchReplies, is_expected: Callable[[mvcc.Event], bool] | None) -> mvcc.Event:
    while True:
        for event in (await watch.next()).events:
            if is_expected is None or not is_expected(event):
                return event
