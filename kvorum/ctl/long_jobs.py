"""Calls, range reads and deletions for long kvorumctl commands, which must outlast rate limits and failovers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import Final, cast

from google.protobuf.message import Message

from kvorum import AsyncClient, Busy, Compacted, EtcdError, NoSpace, Timeout, Unavailable, errors
from kvorum.base.backoff import Backoff
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.tenancy.limit_errors import names_rate_limit
from kvorum.client import api
from kvorum.ctl.session import argument_bytes
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeStreamResponse

OUTAGE_S: Final = 30.0
BACKOFF: Final = Backoff(0.05, 1.0)
RETRY_DELAY_S: Final = 0.5
"""The pause between the retries of a command that waits out any outage."""

MAX_IN_FLIGHT: Final = 64

STALL_S: Final = 60.0
"""The timeout for each chunk of a stream. A member scans all versions in the range before it sends the first."""

PAGE_BYTES: Final = 4 << 20
MAX_PAGE_KEYS: Final = 2000

BATCH_KEYS: Final = 1000
BATCH_BYTES: Final = 4 << 20


class Retries:
    """The pauses between the attempts at one call. A rate limit is waited out, and an outage for `outage_s`."""

    def __init__(self, outage_s: float = OUTAGE_S) -> None:
        self._outage_s = outage_s
        self._give_up_at: float | None = None
        self._delay_s = 0.0

    async def wait(self, error: EtcdError) -> None:
        """Raises the error unless another attempt may succeed."""
        if not _is_rate_limit(error):
            self._give_up_at = self._give_up_at or time.monotonic() + self._outage_s
            if not _is_transient(error) or time.monotonic() >= self._give_up_at:
                raise error
        self._delay_s = BACKOFF.after(self._delay_s)
        await asyncio.sleep(self._delay_s)


def _is_rate_limit(error: EtcdError) -> bool:
    return isinstance(error, Busy) and names_rate_limit(error.message)


def _is_transient(error: EtcdError) -> bool:
    return (
        isinstance(error, Unavailable | Timeout)
        or error.message == errors.REQUEST_TOO_MANY_REQUESTS.message
        or (error.maybe_applied and not isinstance(error, NoSpace))
    )


async def _wait_out_any_outage(error: EtcdError) -> None:
    """The retry policy of a command that runs until it is stopped, such as `make-mirror`."""
    if not (isinstance(error, Unavailable | Timeout) or _is_rate_limit(error)):
        raise error
    await asyncio.sleep(RETRY_DELAY_S)


async def with_retries[T](
    request: Callable[[], Awaitable[T]], policy: Callable[[EtcdError], Awaitable[None]] = _wait_out_any_outage
) -> T:
    """Makes an idempotent request until it succeeds. After each error, `policy` either pauses or raises it."""
    while True:
        try:
            return await request()
        except EtcdError as error:
            await policy(error)


async def call[Q: Message, R: Message](
    client: AsyncClient, method: api.Method[Q, R], request: Q, outage_s: float = OUTAGE_S
) -> R:
    """Sends a request that is safe to repeat. A command's first call has no `outage_s`, so that it fails fast."""
    return await with_retries(lambda: client.call(method, request), Retries(outage_s).wait)


async def map_concurrently[K, T](request: Callable[[K], Awaitable[T]], items: Iterable[K]) -> AsyncIterator[T]:
    """Makes a call for each item, MAX_IN_FLIGHT at a time, and yields the results in order."""
    remaining = iter(list(items))
    while batch := list(islice(remaining, MAX_IN_FLIGHT)):
        for result in await asyncio.gather(*map(request, batch)):
            yield result


async def read_range(
    client: AsyncClient, key: bytes, range_end: bytes, revision: int = 0
) -> AsyncIterator[Sequence[KeyValue]]:
    """A range of any size in chunks, in key order. Without a revision, later chunks may be of later revisions.

    It prefers a stream: at a past revision, each page would scan the rest of the range again.
    """
    request = RangeRequest(key=key, range_end=range_end, revision=revision)
    read = _stream if range_end else _pages
    retries = Retries()
    while True:
        try:
            async with aclosing(read(client, request)) as chunks:
                async for chunk in chunks:
                    if chunk:
                        request.key, retries = chunk[-1].key + b"\0", Retries()
                        yield chunk
            return
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED and read is _stream:
                read = _pages
            elif revision or not isinstance(error, Compacted):  # a stream stays at the revision of its start
                await retries.wait(error)


async def _stream(client: AsyncClient, request: RangeRequest) -> AsyncGenerator[Sequence[KeyValue]]:
    replies = cast(AsyncGenerator[RangeStreamResponse], client.replies(api.RANGE_STREAM, request))
    async with aclosing(replies):
        while True:
            try:
                async with asyncio.timeout(STALL_S) as stall:
                    reply = await anext(replies, None)
            except TimeoutError:
                if not stall.expired():
                    raise
                raise Timeout(f"no keys arrived for {STALL_S:g} s", Code.DEADLINE_EXCEEDED) from None
            if reply is None:
                return
            yield reply.range_response.kvs


async def _pages(client: AsyncClient, request: RangeRequest) -> AsyncGenerator[Sequence[KeyValue]]:
    """The caller advances `request.key`. Pages grow gradually, since the size of the next values is unknown."""
    page = RangeRequest(range_end=request.range_end, revision=request.revision, limit=8)
    while True:
        page.key = request.key
        reply = await client.call(api.RANGE, page)
        yield reply.kvs
        if not reply.more:
            return
        page.limit = max(1, min(4 * page.limit, MAX_PAGE_KEYS, page.limit * PAGE_BYTES // reply.ByteSize()))


async def delete_in_batches(client: AsyncClient, prefix: str, value_bytes: int) -> int:
    """Deletes a prefix and returns the last revision. One large delete would stall the cluster's other clients."""
    start, end = argument_bytes(prefix), end_of_prefix(argument_bytes(prefix))
    limit = max(1, min(BATCH_KEYS, BATCH_BYTES // max(1, value_bytes)))

    async def when_admitted[T](request: Callable[[], Awaitable[T]]) -> T:
        return await with_retries(request, Retries(outage_s=0).wait)

    with ProgressBar("deleting", 0) as progress:
        while (
            page := await when_admitted(partial(client.range, start=start, end=end, limit=limit, keys_only=True))
        ).more:
            progress.total = progress.total or page.count
            next_key = page.items[-1].key + b"\0"
            progress.advance((await when_admitted(partial(client.delete, start=start, end=next_key))).count)
            start = next_key
    return (await when_admitted(partial(client.delete, start=start, end=end))).revision
