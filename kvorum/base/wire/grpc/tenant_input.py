"""Shares a server's time for reading requests among tenants, and limits the connections of each.

One socket read can hold thousands of requests. A tenant's connections are therefore processed in small steps, which
alternate among them and count against the tenant's `TimeShare`.
"""

from collections.abc import Callable, Hashable, Iterator
from math import inf
from typing import Final, Protocol

from kvorum.base.tenancy.time_slices import SLICE_S, TimeShare, TimeSlices
from kvorum.base.wire.peer import Peer

STEP_BYTES: Final = 1024
"""The input of one step, beside the rest of an incomplete frame: about twenty small requests."""

TURN_S: Final = SLICE_S / 2
"""A connection takes further steps for this time, before the tenant's next one. The parts of a large request cost
little, and would arrive too late if each waited for all of a thousand busy connections."""


class Connection(Protocol):
    """A client's connection, over HTTP/2 or HTTP/1.1."""

    @property
    def peer(self) -> Peer: ...

    @property
    def is_trusted(self) -> bool:
        """Whether the client is a proxy, which bounds its tenants itself."""


class InputShare:
    """The connections of one tenant."""

    __slots__ = ("_tenants", "connections", "output_time", "tenant", "time")

    def __init__(self, tenants: TenantInput, tenant: Hashable, time: TimeShare) -> None:
        self._tenants = tenants
        self.tenant = tenant
        self.time = time
        self.output_time = time.sibling()
        """The time for continuing long output, behind which the tenant's requests and renewals must not wait."""
        self.connections = 0

    def turn(self) -> Iterator[None]:
        """Yields once for each step that a connection may take before it goes behind the tenant's others."""
        now = self._tenants.now
        until = now() + TURN_S
        yield
        while now() < until:
            yield

    @property
    def limited_time(self) -> TimeShare | None:
        """The tenant's time, or None while the server has no tenants and nothing runs in steps."""
        return self.time if self._tenants.has_tenants else None


class TenantInput:
    """`tenant_of` is called for each read, since a request may identify the tenant. With None, input never waits."""

    def __init__(
        self,
        slices: TimeSlices,
        tenant_of: Callable[[Connection], Hashable | None],
        max_connections: Callable[[Hashable], float],
        has_relayed_tenants: Callable[[], bool] = lambda: False,
    ) -> None:
        """`has_relayed_tenants` returns whether the server is serving tenants through proxies, which have no share."""
        self._has_relayed_tenants = has_relayed_tenants
        self.tenant_of = tenant_of
        self._slices = slices
        self.now = slices.now
        self._max_connections = max_connections
        self._shares: dict[Hashable, InputShare] = {}

    @property
    def has_tenants(self) -> bool:
        """False while the server has only clients without a tenant, "". Without steps, they form larger batches."""
        return len(self._shares) > ("" in self._shares) or self._has_relayed_tenants()

    @classmethod
    def at_member(cls, slices: TimeSlices, has_relayed_tenants: Callable[[], bool]) -> TenantInput:
        """Makes the clients that connect directly one tenant. Proxies bound their tenants themselves."""
        return cls(
            slices,
            lambda connection: None if connection.is_trusted else "",
            lambda _tenant: inf,
            has_relayed_tenants,
        )

    def separate_time(self) -> TimeShare:
        """Returns a share of the server's time that belongs to no tenant."""
        return TimeShare(self._slices)

    def move(self, share: InputShare | None, tenant: Hashable | None) -> InputShare | None:
        """Moves a connection from its share, if any, to that of `tenant`. None: no tenant, or it is at its limit."""
        if share is not None:
            self.leave(share)
        return None if tenant is None else self._join(tenant)

    def _join(self, tenant: Hashable) -> InputShare | None:
        """Counts a connection. None: the tenant is at its limit."""
        share = self._shares.get(tenant)
        if share is None:
            time = TimeShare(self._slices, tenant=getattr(tenant, "name", ""))
            share = self._shares[tenant] = InputShare(self, tenant, time)
        elif share.connections >= self._max_connections(tenant):
            return None
        share.connections += 1
        return share

    def leave(self, share: InputShare) -> None:
        share.connections -= 1
        if not share.connections:
            del self._shares[share.tenant]
