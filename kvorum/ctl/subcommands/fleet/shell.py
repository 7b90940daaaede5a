"""What the fleet's commands share: their client, their flags' checks, and the client's warnings on standard error."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any

from kvorum import AsyncClient
from kvorum.base.cli.commands import EXIT_BAD_ARGUMENTS, CommandFailed
from kvorum.ctl.first_signal import on_first_signal
from kvorum.ctl.session import Session, create_client
from kvorum.ctl.stderr import log
from kvorum.ctl.tls_hints import tls_hint


def bad_arguments(text: str) -> CommandFailed:
    return CommandFailed(text, EXIT_BAD_ARGUMENTS)


def seconds_of(session: Session, flag: str, *, may_be_zero: bool = False) -> float:
    seconds: float = session.flags[flag] / 1e9
    if seconds < 0 or not (seconds or may_be_zero):
        raise bad_arguments(f"--{flag} must {'not be negative' if may_be_zero else 'be positive'}")
    return seconds


def ttl_of(session: Session) -> int:
    ttl: int = session.flags["ttl"]
    if ttl <= 0:
        raise bad_arguments("--ttl must be positive")
    return ttl


def new_client(session: Session) -> AsyncClient:
    """It logs in at its first call, so that a command can start during an outage."""
    session.check_format()
    return create_client(AsyncClient, session.client_kwargs)


async def until_signal(work: Coroutine[Any, Any, None]) -> bool:
    """Returns False if a signal has cancelled the work."""
    task = asyncio.create_task(work)
    with on_first_signal(task.cancel):
        await asyncio.wait([task])
    if task.cancelled():
        return False
    task.result()
    return True


class _Warnings(logging.Handler):
    """Repeats no line, since a retry during a long outage has the same one each time."""

    _last = ""

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if text != self._last:
            log.warn(f"Warning: {text}. {tls_hint(text)}".removesuffix(". "))
        self._last = text


@contextmanager
def client_warnings() -> Iterator[None]:
    """Within the block, the recipes report outages, lost leases and failures of a cache."""
    handler = _Warnings(logging.WARNING)
    logger = logging.getLogger("kvorum")
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
