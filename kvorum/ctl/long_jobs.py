"""Calls, range reads and deletions for long kvorumctl commands, which must outlast rate limits and failovers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import Final, cast

from google.protobuf.message import Message

from kvorum import AsyncClient, Compacted, EtcdError, Timeout
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.client import api
from kvorum.client.retry_loop import FAIL_FAST, LONG_JOB, Attempts, Policy, with_retries
from kvorum.ctl.session import argument_bytes
from kvorum.errors import Code
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeStreamResponse

MAX_IN_FLIGHT: Final = 64

STALL_S: Final = 60.0
"""The timeout for each chunk of a stream. A member scans all versions in the range before it sends the first."""

PAGE_BYTES: Final = 4 << 20
MAX_PAGE_KEYS: Final = 2000

BATCH_KEYS: Final = 1000
BATCH_BYTES: Final = 4 << 20


async def call[Q: Message, R: Message](
    client: AsyncClient, method: api.Method[Q, R], request: Q, policy: Policy = LONG_JOB
) -> R:
    """Sends a request that is safe to repeat. A command's first call has the policy FAIL_FAST."""
    return await with_retries(lambda: client.call(method, request), policy)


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
    attempts = Attempts(LONG_JOB)
    while True:
        try:
            async with aclosing(read(client, request)) as chunks:
                async for chunk in chunks:
                    if chunk:
                        request.key = chunk[-1].key + b"\0"
                        attempts = Attempts(LONG_JOB)
                        yield chunk
            return
        except EtcdError as error:
            if error.code == Code.UNIMPLEMENTED and read is _stream:
                read = _pages
            elif revision or not isinstance(error, Compacted):  # a stream stays at the revision of its start
                pause_s = attempts.pause_after(error)
                if pause_s is None:
                    raise
                await asyncio.sleep(pause_s)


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
    start = argument_bytes(prefix)
    end = end_of_prefix(argument_bytes(prefix))
    limit = max(1, min(BATCH_KEYS, BATCH_BYTES // max(1, value_bytes)))

    async def when_admitted[T](request: Callable[[], Awaitable[T]]) -> T:
        return await with_retries(request, FAIL_FAST)

    with ProgressBar("deleting", 0) as progress:
        while (
            page := await when_admitted(partial(client.range, start=start, end=end, limit=limit, keys_only=True))
        ).more:
            progress.total = progress.total or page.count
            next_key = page.items[-1].key + b"\0"
            progress.advance((await when_admitted(partial(client.delete, start=start, end=next_key))).count)
            start = next_key
    return (await when_admitted(partial(client.delete, start=start, end=end))).revision
