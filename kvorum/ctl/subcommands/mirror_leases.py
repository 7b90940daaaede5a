"""`kvorumctl make-mirror --leases`: copies leases with their IDs and renews them while the source's exist."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, TypeVar

from kvorum import AsyncClient, EtcdError, LeaseNotFound, Timeout, Unavailable
from kvorum.client.values import LeaseInfo

K = TypeVar("K")
T = TypeVar("T")

AT_ONCE: Final = 64
"""Maximum calls in flight."""

LOOKS: Final = 4
"""Checks per lease TTL."""

INTERVAL_MAX_S: Final = 10.0

PAUSE_S: Final = 0.5
"""Delay before retrying a call to an unreachable cluster."""


class MirrorLeases:
    """The destination's copies of the source's leases."""

    def __init__(
        self,
        source: AsyncClient,
        mirror: AsyncClient,
        on_ended: Callable[[], object],
        warn: Callable[[str], object],
    ) -> None:
        """`on_ended` is called when `ended` grows. `warn` receives warnings for the user."""
        self._source = source
        self._mirror = mirror
        self._on_ended = on_ended
        self._warn = warn
        self._known: dict[int, int] = {}
        """Granted TTLs by lease ID."""
        self.ended: set[int] = set()
        """Leases that expired only in the destination, as in a long outage. They are granted again, and the mirror's
        writer takes them from this set and rewrites their keys."""
        self._following: asyncio.Task[None] | None = None
        self._warned = False

    async def carried(self, lease: int) -> int:
        """The lease for a mirrored key; 0 if the source lease just expired, so the key is about to be deleted."""
        if not lease or lease in self._known:
            return lease
        try:
            found = await patiently(lambda: self._source.lease_info(lease))
        except LeaseNotFound:
            return 0
        await self._grant(lease, found.granted_ttl)
        self._know(lease, found.granted_ttl)
        return lease

    async def take_up(self, prefix: bytes) -> None:
        """Resume renewing an earlier run's leases that have keys under the prefix."""

        async def found(lease: int) -> LeaseInfo | None:
            try:
                return await patiently(partial(self._source.lease_info, lease, keys=True))
            except LeaseNotFound:
                return None

        async for lease in for_each(found, await patiently(self._source.leases)):
            if lease is not None and any(key.startswith(prefix) for key in lease.keys):
                self._know(lease.id, lease.granted_ttl)
                await patiently(partial(self._renew, lease.id))

    async def carried_again(self, lease: int) -> int:
        """Like `carried`, after the destination rejected a write because a lease was missing."""
        if lease not in self._known:
            return 0
        await patiently(lambda: self._renew(lease))
        return lease if lease in self._known else 0

    def _know(self, lease: int, ttl: int) -> None:
        self._known[lease] = ttl
        if self._following is None:
            self._following = asyncio.create_task(self._follow())

    async def _grant(self, lease: int, ttl: int) -> None:
        try:
            await patiently(lambda: self._mirror.grant_lease(ttl, id=lease))
        except EtcdError as error:
            if "lease already exists" not in error.message:
                raise

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(min([INTERVAL_MAX_S, *(ttl / LOOKS for ttl in self._known.values())]))
            problems = [problem async for problem in for_each(self._look, self._known) if problem]
            if problems and not self._warned:
                self._warn(f"Warning: leases of the mirror are not renewed: {problems[0]}")
            self._warned = bool(problems)

    async def _look(self, lease: int) -> str:
        """Renew the lease, or revoke it if the source's is gone. Returns the error text, if any."""
        try:
            await self._renew_or_end(lease)
        except EtcdError as error:
            return error.message
        return ""

    async def _renew_or_end(self, lease: int) -> None:
        try:
            await self._source.lease_info(lease)
        except LeaseNotFound:
            self._known.pop(lease, None)
            self.ended.discard(lease)
            with suppress(LeaseNotFound):  # already expired
                await self._mirror.revoke_lease(lease)
            return
        await self._renew(lease)

    async def _renew(self, lease: int) -> None:
        """Renew it in the mirror, or grant it again there."""
        try:
            await self._mirror.renew_lease(lease)
        except LeaseNotFound:
            ttl = self._known.get(lease)
            if ttl is None:
                return  # the source lease is gone by now
            await self._grant(lease, ttl)
            self._warn(f"Lease {lease:016x} expired in the mirror: rewriting its keys")
            self.ended.add(lease)
            self._on_ended()


async def patiently(ask: Callable[[], Awaitable[T]]) -> T:
    """Retry a call until the cluster is reachable."""
    while True:
        try:
            return await ask()
        except (Unavailable, Timeout):
            await asyncio.sleep(PAUSE_S)


async def for_each(ask: Callable[[K], Awaitable[T]], items: Iterable[K]) -> AsyncIterator[T]:
    """Run a call for each item concurrently, and yield the results in order."""
    left = iter(list(items))
    while part := list(islice(left, AT_ONCE)):
        for found in await asyncio.gather(*map(ask, part)):
            yield found
