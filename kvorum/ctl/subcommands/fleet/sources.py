"""Keeps a renderer's prefixes open, and opens one again after an error such as a revoked permission."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Final, NoReturn

from kvorum import AsyncClient, EtcdError
from kvorum.base.backoff import Backoff
from kvorum.base.cli.commands import format_os_error
from kvorum.base.quoting import quoted
from kvorum.client.recipes.contents import LiveSnapshot
from kvorum.client.recipes.live import AsyncLive
from kvorum.ctl.subcommands.fleet.failure import RenderFailed
from kvorum.ctl.subcommands.fleet.pauses import jittered

REOPEN_BACKOFF: Final = Backoff(1.0, 30.0)


class Source:
    """One prefix. It is opening until it has either keys or an error."""

    def __init__(self, client: AsyncClient, prefix: bytes, cache_directory: Path | None) -> None:
        self.prefix = prefix
        self._client = client
        self._cache = cache_directory and cache_directory / sha256(prefix).hexdigest()[:32]
        self._state: AsyncLive | str | None = None

    @property
    def is_opening(self) -> bool:
        return self._state is None

    @property
    def is_from_cache(self) -> bool:
        return isinstance(self._state, AsyncLive) and self._state.from_cache

    def snapshot(self) -> LiveSnapshot:
        """Raises RenderFailed."""
        if not isinstance(self._state, AsyncLive):
            raise RenderFailed(f"cannot read {quoted(self.prefix)}: {self._state or 'the cluster has not responded'}")
        try:
            return self._state.snapshot()
        except EtcdError as error:
            raise RenderFailed(f"cannot read {quoted(self.prefix)}: {error}") from None

    async def read_once(self) -> None:
        """Raises EtcdError and OSError."""
        async with self._client.live(self.prefix, cache=self._cache) as live:
            self._state = live

    async def follow(self, on_changed: Callable[[], None]) -> NoReturn:
        pause_s = 0.0
        while True:
            try:
                async with self._client.live(self.prefix, cache=self._cache, wait=None) as live:
                    self._state = live
                    while True:
                        on_changed()
                        await live.changed()
                        pause_s = 0.0
            except EtcdError as error:
                self._state = str(error)
            except OSError as error:
                self._state = format_os_error(error)
            on_changed()
            pause_s = REOPEN_BACKOFF.after(pause_s)
            await asyncio.sleep(jittered(pause_s))
