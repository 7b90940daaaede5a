"""The client of `check` and `benchmark`, which write temporary keys under --prefix."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvorum import AsyncClient
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.ctl.session import Session, as_command_errors, create_client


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
