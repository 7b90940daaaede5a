"""The tenants in the catalogs of all clusters, by name and identity. A change costs time only for its keyspace."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvorum.base.tenancy.tenant_settings import AUTHORITY, Identity, host_of, identities_of
from kvorum.errors import Code, Status
from kvorum.pb.operator_pb2 import CatalogEntry, Settings
from kvorum.proxy.tenants.routing import Copy, Route, choose_route


class Listing(NamedTuple):
    """A keyspace, as its most authoritative copy describes it."""

    route: Route
    settings: Settings
    identities: frozenset[Identity]
    revoked: frozenset[bytes]
    revoked_names: frozenset[str]
    is_serving: bool
    """Otherwise its identities yield to those of a keyspace that is: a standby or a retired copy may be outdated."""
    is_ambiguous: bool
    """Several clusters serve the name, and neither succeeds the other."""


def _listing_of(name: str, copies: Sequence[Copy]) -> Listing:
    serving = [copy for copy in copies if copy.state in (CatalogEntry.ACTIVE, CatalogEntry.FROZEN)]
    best = max(serving or copies, key=lambda copy: (copy.route.epoch, copy.version))
    route = choose_route(name, copies, None, all_responded=True)
    is_ambiguous = isinstance(route, Status) and route.code == Code.FAILED_PRECONDITION
    claims = [Settings.FromString(copy.settings) for copy in (serving if is_ambiguous else [best])]
    return Listing(
        best.route,
        claims[0],
        frozenset(identity for settings in claims for identity in identities_of(settings)),
        frozenset(revoked.digest for settings in claims for revoked in settings.revoked_certificates),
        frozenset(name for settings in claims for name in settings.revoked_names),
        bool(serving),
        is_ambiguous,
    )


class Directory:
    def __init__(self) -> None:
        self.listings: dict[str, Listing] = {}
        self.conflicts: dict[str, list[Identity]] = {}
        """By keyspace: its identities that another cluster also claims."""
        self.claims = 0
        """Rises when a keyspace may have taken clients from any other tenant."""
        self._owners: dict[Identity, set[str]] = {}

    def update(self, name: str, copies: Sequence[Copy]) -> set[str]:
        """Without copies the keyspace is removed. Returns the keyspaces that are affected."""
        old, new = self.listings.get(name), _listing_of(name, copies) if copies else None
        if new == old:
            return set()
        before, after = (listing.identities if listing else frozenset() for listing in (old, new))
        self.claims += not after <= before
        for key in {key for identity in before for key in identity.index_keys()}:
            self._owners[key].remove(name)
            if not self._owners[key]:
                del self._owners[key]
        for key in (key for identity in after for key in identity.index_keys()):
            self._owners.setdefault(key, set()).add(name)
        if new is None:
            del self.listings[name]
        else:
            self.listings[name] = new
        affected = {name} | self._names(key for identity in before | after for key in identity.rival_keys())
        for other in affected:
            self._update_conflicts(other)
        return affected

    def owners(self, identity: Identity) -> list[str]:
        """The keyspaces that claim a client's identity. An authority also matches as its host."""
        host = host_of(identity.value) if identity.kind == AUTHORITY else None
        names = self._names((identity,) if host is None else (identity, Identity(AUTHORITY, host)))
        return [name for name in names if self.listings[name].is_serving] or list(names)

    def _names(self, keys: Iterable[Identity]) -> set[str]:
        return {name for key in keys for name in self._owners.get(key, ())}

    def _update_conflicts(self, name: str) -> None:
        self.conflicts.pop(name, None)
        listing = self.listings.get(name)
        if listing is None or not listing.is_serving:
            return
        contested = [
            identity
            for identity in listing.identities
            if listing.is_ambiguous
            or any(self.listings[other].is_serving for other in self._names(identity.rival_keys()) - {name})
        ]
        if contested:
            self.conflicts[name] = sorted(contested)
