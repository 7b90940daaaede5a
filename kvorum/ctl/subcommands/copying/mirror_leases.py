"""`kvorumctl make-mirror --leases`: copies leases with their IDs and renews them while the source's exist."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from kvorum import AsyncClient, EtcdError, LeaseNotFound, errors
from kvorum.client.retry_loop import MIRROR, with_retries
from kvorum.client.values import LeaseInfo
from kvorum.ctl.long_jobs import map_concurrently

CHECKS_PER_TTL: Final = 4

INTERVAL_MAX_S: Final = 10.0


class MirrorLeases:
    def __init__(
        self,
        source: AsyncClient,
        mirror: AsyncClient,
        on_expired: Callable[[], object],
        warn: Callable[[str], object],
    ) -> None:
        """`on_expired` is called when `expired` grows. `warn` receives warnings for the user."""
        self._source = source
        self._mirror = mirror
        self._on_expired = on_expired
        self._warn = warn
        self._ttls: dict[int, int] = {}
        self.expired: set[int] = set()
        """Leases that expired only in the destination, as in a long outage. They are granted again, and the mirror's
        writer takes them from this set and rewrites their keys."""
        self._renew_task: asyncio.Task[None] | None = None
        self._warned = False

    async def mirror_lease(self, lease: int) -> int:
        """The lease for a mirrored key; 0 if the source lease just expired, so the key is about to be deleted."""
        if not lease or lease in self._ttls:
            return lease
        try:
            info = await with_retries(lambda: self._source.lease_info(lease), MIRROR)
        except LeaseNotFound:
            return 0
        await self._grant(lease, info.granted_ttl)
        self._track(lease, info.granted_ttl)
        return lease

    async def resume(self, prefix: bytes) -> None:
        """Resume renewing an earlier run's leases that have keys under the prefix."""

        async def source_info(lease: int) -> LeaseInfo | None:
            try:
                return await with_retries(partial(self._source.lease_info, lease, keys=True), MIRROR)
            except LeaseNotFound:
                return None

        async for lease in map_concurrently(source_info, await with_retries(self._source.leases, MIRROR)):
            if lease is not None and any(key.startswith(prefix) for key in lease.keys):
                self._track(lease.id, lease.granted_ttl)
                await with_retries(partial(self._renew, lease.id), MIRROR)

    async def regrant_lease(self, lease: int) -> int:
        """Like `mirror_lease`, after the destination rejected a write because a lease was missing."""
        if lease not in self._ttls:
            return 0
        await with_retries(lambda: self._renew(lease), MIRROR)
        return lease if lease in self._ttls else 0

    def _track(self, lease: int, ttl: int) -> None:
        self._ttls[lease] = ttl
        if self._renew_task is None:
            self._renew_task = asyncio.create_task(self._renew_loop())

    async def _grant(self, lease: int, ttl: int) -> None:
        try:
            await with_retries(lambda: self._mirror.grant_lease(ttl, id=lease), MIRROR)
        except EtcdError as error:
            if errors.LEASE_EXIST.message not in error.message:
                raise

    async def _renew_loop(self) -> None:
        while True:
            await asyncio.sleep(min([INTERVAL_MAX_S, *(ttl / CHECKS_PER_TTL for ttl in self._ttls.values())]))
            problems = [problem async for problem in map_concurrently(self._check_lease, self._ttls) if problem]
            if problems and not self._warned:
                self._warn(f"Warning: leases of the mirror are not renewed: {problems[0]}")
            self._warned = bool(problems)

    async def _check_lease(self, lease: int) -> str:
        """Renew the lease, or revoke it if the source's is gone. Returns the error text, if any."""
        try:
            await self._renew_or_revoke(lease)
        except EtcdError as error:
            return error.message
        return ""

    async def _renew_or_revoke(self, lease: int) -> None:
        try:
            await self._source.lease_info(lease)
        except LeaseNotFound:
            self._ttls.pop(lease, None)
            self.expired.discard(lease)
            with suppress(LeaseNotFound):  # already expired
                await self._mirror.revoke_lease(lease)
            return
        await self._renew(lease)

    async def _renew(self, lease: int) -> None:
        try:
            await self._mirror.renew_lease(lease)
        except LeaseNotFound:
            ttl = self._ttls.get(lease)
            if ttl is None:
                return  # the source lease is gone by now
            await self._grant(lease, ttl)
            self._warn(f"Lease {lease:016x} expired in the mirror: rewriting its keys")
            self.expired.add(lease)
            self._on_expired()
