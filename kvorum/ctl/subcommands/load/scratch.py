"""Shared by `check` and `benchmark`, which write temporary keys and must delete them even after a signal."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Final

from kvorum import AsyncClient
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.base.cli.progress_bar import ProgressBar
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.base.runtime.platforms import signal_handler
from kvorum.ctl.long_jobs import Retries, with_retries
from kvorum.ctl.session import Session, argument_bytes, as_command_errors, create_client

SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
BATCH_KEYS: Final = 1000
BATCH_BYTES: Final = 4 << 20


@asynccontextmanager
async def open_client(session: Session, endpoint: str | None = None) -> AsyncIterator[AsyncClient]:
    """A logged-in client for one endpoint, or for all. An EtcdError in the block fails the command."""
    session.check_format()
    if not session.flags["prefix"]:
        raise CommandFailed(
            "--prefix must not be empty: it separates temporary keys from your data", EXIT_BAD_ARGUMENTS
        )
    if session.timeout_s is None:
        await asyncio.to_thread(session.warn_if_unreachable)
    with as_command_errors():
        async with create_client(
            AsyncClient, session.client_kwargs | ({"endpoints": [endpoint]} if endpoint else {})
        ) as client:
            await session.log_in(client)
            yield client


@contextmanager
def on_first_signal(stop: Callable[[], object]) -> Iterator[None]:
    """SIGINT or SIGTERM calls `stop`. A second one kills the process, which may be waiting for a lost cluster."""

    def handle() -> None:
        stop()
        for number in SIGNALS:
            signal.signal(number, signal.SIG_DFL)

    loop = asyncio.get_running_loop()
    with signal_handler(loop, signal.SIGINT, handle), signal_handler(loop, signal.SIGTERM, handle):
        yield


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
