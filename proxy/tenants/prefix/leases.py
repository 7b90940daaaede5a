"""Enforces the proxy's per-tenant lease limit.

The cluster records no lease owners and emits no lease events. So each worker counts the grants that it forwards, and
queries the cluster when a lease may have expired.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Final

from kvorum.base.telemetry.log import Logger
from kvorum.client import api
from kvorum.client.core import Core
from kvorum.client.exceptions import EtcdError
from kvorum.client.recipes.protocol import SESSION_TTL_S
from kvorum.pb.rpc_pb2 import LeaseGrantRequest, LeaseTimeToLiveRequest
from kvorum.proxy.tenants.prefix.usage import NOT_APPLIED_CODES, UNKNOWN_OUTCOME_S
from kvorum.proxy.tenants.shared_usage import Field, UsageRow

POLL_INTERVAL_S: Final = 1.0
CHECKS_IN_FLIGHT: Final = 32

EARLY_CHECKS: Final = 200
"""Unexpired leases that are checked in a round after a rejected grant: they may have been revoked elsewhere."""


@dataclass(slots=True)
class Lease:
    id: int
    check_at: float = math.inf
    is_confirmed: bool = False
    """False while the grant may be in flight, when a missing lease does not imply expiry."""


class TenantLeases:
    """The leases that one worker has granted to one tenant."""

    def __init__(self, usage_row: UsageRow, now: Callable[[], float]) -> None:
        self._counts = usage_row.column(Field.LEASES)
        self._rejections = usage_row.column(Field.LEASE_REJECTIONS)
        self._rejections_seen = self._rejections.total()
        self._now = now
        self._leases: dict[int, Lease] = {}  # the least recently checked first
        self._publish()

    def __len__(self) -> int:
        return len(self._leases)

    def admits(self, limit: int) -> bool:
        """Whether another lease is within the limit. If not, the workers check for revoked ones."""
        if self._counts.total() < limit:
            return True
        self._rejections.add(1)
        return False

    def grant_implicit(self) -> Callable[[int], None]:
        """Counts the lease that a member grants for a Lock or Campaign without one; returns the callback for its ID.

        Until then it has a random ID, which the check after its TTL finds missing.
        """
        lease = Lease(secrets.randbits(63), self._now() + SESSION_TTL_S)
        self._leases[lease.id] = lease
        self._publish()
        return partial(self._on_identified, lease)

    def _on_identified(self, placeholder: Lease, lease_id: int) -> None:
        self._leases.pop(placeholder.id, None)
        self._leases[lease_id] = Lease(lease_id, placeholder.check_at, is_confirmed=True)
        self._publish()

    def grant(self, request: LeaseGrantRequest, limit: int) -> Callable[[int], None] | None:
        """Counts a lease, and returns the callback for the grant's status code; None at the limit.

        A request without an ID gets one, so that the lease can be checked if the response is lost.
        """
        is_new = request.ID not in self._leases
        if is_new and not self.admits(limit):
            return None
        while not request.ID:
            request.ID = secrets.randbits(63)
        lease = self._leases[request.ID] = Lease(request.ID)
        self._publish()
        return partial(self._on_granted, lease, request.TTL, is_new)

    def _on_granted(self, lease: Lease, ttl_s: int, is_new: bool, code: int) -> None:
        if not code:
            self.on_ttl(lease, max(ttl_s, 0))
        elif is_new and code in NOT_APPLIED_CODES:
            self.on_ttl(lease, -1)
        else:
            lease.check_at = self._now() + UNKNOWN_OUTCOME_S

    def revoke(self, lease_id: int) -> Callable[[int], None]:
        return partial(self._on_revoked, self._leases.get(lease_id))

    def _on_revoked(self, lease: Lease | None, code: int) -> None:
        if lease is not None and lease.is_confirmed and not code:
            self.on_ttl(lease, -1)

    def on_ttl(self, lease: Lease, ttl_s: int) -> None:
        """Records the remaining TTL, which is negative if the lease does not exist."""
        if self._leases.get(lease.id) is not lease:  # the ID was granted again meanwhile
            return
        del self._leases[lease.id]
        if ttl_s >= 0:
            self._leases[lease.id] = lease
            lease.check_at, lease.is_confirmed = self._now() + ttl_s, True
        self._publish()

    def due_for_check(self) -> list[Lease]:
        now, leases = self._now(), self._leases.values()
        due = [lease for lease in leases if lease.check_at <= now]
        if (rejections := self._rejections.total()) != self._rejections_seen:
            self._rejections_seen = rejections
            due += islice((lease for lease in leases if lease.is_confirmed and lease.check_at > now), EARLY_CHECKS)
        return due

    def _publish(self) -> None:
        self._counts.set(len(self._leases))


async def check_leases_forever(tenants: Callable[[], Iterable[TenantLeases]], reader: Core, logger: Logger) -> None:
    """Polls the leases of all tenants."""
    due: list[tuple[TenantLeases, Lease]] = []
    last_error = ""

    async def check_due() -> None:
        nonlocal last_error
        while due:
            leases, lease = due.pop()
            try:
                leases.on_ttl(lease, (await reader.call(api.TIME_TO_LIVE, LeaseTimeToLiveRequest(ID=lease.id))).TTL)
                last_error = ""
            except EtcdError as error:
                due.clear()  # the next round retries
                if error.message != last_error:
                    logger.warn("cannot check the leases of tenants; expired ones still count", error=error.message)
                last_error = error.message

    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        due += [(leases, lease) for leases in tenants() if leases for lease in leases.due_for_check()]
        await asyncio.gather(*(check_due() for _ in due[:CHECKS_IN_FLIGHT]))
