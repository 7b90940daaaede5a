"""Writes a renderer's latest report to its leased key, at a pace that leaves the tenant's other writes their turn."""

from __future__ import annotations

import asyncio
from typing import Final, NoReturn

from kvorum import AsyncClient, EtcdError
from kvorum.base.backoff import Backoff
from kvorum.base.quoting import quoted
from kvorum.client.recipes.registration import AsyncRegistration
from kvorum.client.recipes.rollout import Report, encode_report
from kvorum.ctl.subcommands.fleet.pauses import jittered
from kvorum.tools.log import Log

INTERVAL_S: Final = 10.0
BACKOFF: Final = Backoff(INTERVAL_S, 120.0)


class Reporter:
    def __init__(self, client: AsyncClient, key: bytes, ttl: int, log: Log) -> None:
        self._client = client
        self._key = key
        self._ttl = ttl
        self._log = log
        self._latest = b""
        self._is_due = asyncio.Event()
        self._registration: AsyncRegistration | None = None

    def submit(self, report: Report) -> None:
        """Replaces any report that has not been sent. It never waits."""
        value = encode_report(report)
        if value != self._latest:
            self._latest = value
            self._is_due.set()

    async def run(self) -> NoReturn:
        """The key is deleted when the client closes."""
        backoff_s = 0.0
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            try:
                await self._send()
            except EtcdError as error:
                if not backoff_s:
                    self._log.warn(f"Warning: cannot write the report {quoted(self._key)}, and will retry: {error}")
                self._is_due.set()
                backoff_s = BACKOFF.after(backoff_s)
                await asyncio.sleep(jittered(backoff_s))
            else:
                backoff_s = 0.0
                await asyncio.sleep(INTERVAL_S)

    async def _send(self) -> None:
        if self._registration is None:
            self._registration = await self._client.register(self._key, self._latest, ttl=self._ttl, wait=None).open()
        else:
            await self._registration.update(self._latest)
