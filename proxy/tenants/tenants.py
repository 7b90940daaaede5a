"""Maps proxy clients to tenants by user, certificate or :authority header: those of the file, then of the catalogs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain
from typing import Final

from kvorum.base.protocol.identities import MALFORMED_MARK, TenantMark
from kvorum.base.tenancy.tenant_settings import AUTHORITY, COMMON_NAME, Identity, host_of, rate_limit
from kvorum.base.wire.peer import Peer
from kvorum.errors import CERTIFICATE_REVOKED, ApiError, Code, Status
from kvorum.pb.operator_pb2 import RateReport
from kvorum.proxy.settings.namespaces_file import Limits, NamespacesFile, TenantEntry
from kvorum.proxy.tenants.directory import Directory, Listing
from kvorum.proxy.tenants.keyspace_tenant import KeyspaceTenant
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.released import ReleasedNames
from kvorum.proxy.tenants.shared_usage import SharedUsage, UsageRow
from kvorum.proxy.tenants.shares import SharedRate, SharePool
from kvorum.proxy.tenants.tenant import RATE_KINDS, Tenant

NO_TENANT: Final = Status(Code.PERMISSION_DENIED, "no namespace is served to this caller")
RELEASED: Final = Status(
    Code.PERMISSION_DENIED, "kvorum: the caller's tenant has released its name, so no namespace is served to it"
)
REASSIGNED: Final = Status(Code.UNAVAILABLE, "the tenant of this caller has changed")
OTHER_LINEAGE: Final = Status(
    Code.PERMISSION_DENIED, "kvorum: the client certificate was issued for another keyspace of this name"
)
NOT_LOADED: Final = Status(
    Code.UNAVAILABLE, "kvorum: the caller is unknown, and the proxy has not read the catalog of every cluster"
)


def _entry_of(name: str, listing: Listing) -> TenantEntry:
    settings = listing.settings
    limits = Limits(
        requests_per_second=rate_limit(settings, RateReport.REQUESTS),
        watches=max(settings.watches, 0) or None,
        write_bytes_per_second=max(settings.write_bytes_per_second, 0) or None,
        read_bytes_per_second=max(settings.read_bytes_per_second, 0) or None,
    )
    return TenantEntry(name=name, keyspace=name, limits=limits)


class Tenants:
    def __init__(
        self, now: Callable[[], float], shared_usage: SharedUsage | None = None, *, serves_catalog: bool = False
    ) -> None:
        """`shared_usage` holds the other workers' usage; None with a single worker."""
        self._now = now
        self._shared_usage = shared_usage
        self.serves_catalog: Final = serves_catalog
        self.directory = Directory()
        """Its revocations also apply to the file's tenants, and without `serves_catalog`."""
        self.revoked_names: frozenset[str] = frozenset()
        """Those of the default keyspace."""
        self.released = ReleasedNames()
        self.share_pools: Mapping[str, SharePool] = {}
        """By cluster."""
        self.is_loaded = not serves_catalog
        """Until all catalogs have been read, an unknown client may be a tenant's, and must not get the default."""
        self._by_name: dict[str, Tenant] = {}
        self._by_keyspace: dict[str, Tenant] = {}
        self._by_user: dict[str, Tenant] = {}
        self._by_common_name: dict[str, Tenant] = {}
        self._by_authority: dict[str, Tenant] = {}
        self._default: Tenant | None = None
        self._from_catalog: dict[str, KeyspaceTenant] = {}  # those that have had a client
        self._unlisted: dict[str, KeyspaceTenant] = {}  # the same, for marks whose keyspace no catalog has
        self._checked_claims = 0
        self.has_prefix_tenants = False
        self.on_change: Callable[[Collection[str] | None], None] = lambda _keyspaces: None
        """Gets the keyspaces whose clients may have another tenant, or None for all."""

    def apply(self, file: NamespacesFile) -> None:
        """Applies a new configuration. Tenants that keep their name keep their usage."""
        previous, previous_by_user = self._by_name, self._by_user
        self._by_name, self._by_user, self._by_common_name, self._by_authority = {}, {}, {}, {}
        self._default = None
        scopes = {tenant: (tenant.keyspace, tenant.namespace) for tenant in previous.values()}
        self.has_prefix_tenants = any(not entry.keyspace for entry in file.tenants)
        for entry in file.tenants:
            tenant = self._by_name[entry.name] = self._tenant_for(entry, previous.get(entry.name))
            self._by_user.update(dict.fromkeys(entry.users, tenant))
            self._by_common_name.update(dict.fromkeys(entry.common_names, tenant))
            self._by_authority.update(dict.fromkeys(entry.authorities, tenant))
            if entry.default:
                self._default = tenant
        self.released.on_file(set(self._by_common_name), set(self._by_user), has_prefix_tenants=self.has_prefix_tenants)
        self._by_keyspace = {tenant.keyspace: tenant for tenant in self._by_name.values() if tenant.keyspace}
        removed = [tenant for name, tenant in previous.items() if name not in self._by_name]
        for tenant in removed:
            if isinstance(tenant, PrefixTenant):
                status = Status(Code.PERMISSION_DENIED, f'tenant "{tenant.name}" is no longer served')
                tenant.fail_waiting(status)
                tenant.end_streams(status)
        # A stream does not record its user, so the remaining users of such a tenant reopen theirs too.
        removed += {tenant for user, tenant in previous_by_user.items() if self._by_user.get(user) is not tenant}
        if self._by_user.keys() - previous_by_user.keys():  # a newly listed user may have had any of these
            others = {self._default, *self._by_common_name.values(), *self._by_authority.values()}
            removed += [tenant for tenant in self.with_prefix if tenant in others]
        self._replace(removed + self._update_catalog_tenants(list(self._from_catalog)), None)
        for tenant, scope in scopes.items():  # only now, because the denials must come first
            if (current := self._by_name.get(tenant.name)) and (current.keyspace, current.namespace) != scope:
                tenant.end_streams_after_move()

    def _tenant_for(self, entry: TenantEntry, previous: Tenant | None) -> Tenant:
        """The tenant for an entry of the file. `previous` is the one that has had this name so far."""
        kind = KeyspaceTenant if entry.keyspace else PrefixTenant
        if previous is None:
            return kind(entry, self._now, self._usage_row(entry.name))
        if isinstance(previous, kind):
            previous.update(entry)
            return previous
        # The tenant changes from a prefix to a keyspace, or back. Its rates and metrics continue.
        tenant = kind(entry, self._now, previous.usage_row, previous.rates)
        tenant.requests, tenant.rejections = previous.requests, previous.rejections
        return tenant

    def on_listings_changed(self, names: Collection[str]) -> None:
        claims, self._checked_claims = self._checked_claims, self.directory.claims
        # A new identity may outrank any authority, user or default.
        self._replace(self._update_catalog_tenants(names), names if claims == self._checked_claims else None)

    def _update_catalog_tenants(self, names: Iterable[str]) -> list[Tenant]:
        """Applies the directory's entries of these keyspaces. Returns the tenants that it has removed."""
        removed: list[Tenant] = []
        for name in names:
            listing = self.directory.listings.get(name)
            if (tenant := self._from_catalog.get(name)) is not None:
                if listing is None or self.is_overridden(name):
                    removed.append(self._from_catalog.pop(name))
                    for rate in tenant.shared_rates:
                        rate.set_limit(None)  # so that its pool forgets it
                elif (pool := self.share_pools.get(listing.route.cluster)) is not None:
                    tenant.update(_entry_of(name, listing))
                    for rate in tenant.shared_rates:
                        rate.pool, rate.keyspace_id = pool, listing.route.id
            if listing is not None and name in self._unlisted:
                removed.append(self._unlisted.pop(name))
        return removed

    def _replace(self, removed: list[Tenant], keyspaces: Collection[str] | None) -> None:
        """Connections that lose their keyspace are denied first. The others reopen their streams at its new tenant."""
        self.on_change(keyspaces)
        for tenant in removed:
            tenant.end_streams(REASSIGNED)

    def is_overridden(self, keyspace: str) -> bool:
        """Whether the file has a tenant with this keyspace or name."""
        return keyspace in self._by_keyspace or keyspace in self._by_name

    @property
    def count(self) -> int:
        return len(self._by_name) + len(self.directory.listings)

    @property
    def all(self) -> Iterable[Tenant]:
        return chain(self._by_name.values(), self._from_catalog.values())

    @property
    def with_prefix(self) -> list[PrefixTenant]:
        return [tenant for tenant in self._by_name.values() if isinstance(tenant, PrefixTenant)]

    @property
    def has_user_tenants(self) -> bool:
        return bool(self._by_user or self.released.removed_users)

    @property
    def serves_default_keyspace(self) -> bool:
        """Whether a client without a keyspace may log in."""
        return not self.serves_catalog or len(self._by_name) > len(self._by_keyspace)

    @property
    def users(self) -> Iterable[str]:
        """The users whose tokens must be recognized."""
        return chain(self._by_user, self.released.removed_users)

    def for_user(self, user: str) -> Tenant | None:
        """The tenant that lists this user, ignoring the default tenant."""
        return self._by_user.get(user)

    def is_tenant_certificate(self, common_name: str) -> bool:
        """Whether the name is a tenant's, or has been one."""
        is_in_file = common_name in self._by_common_name or common_name in self._by_user
        is_in_catalog = bool(self.directory.owners(Identity(COMMON_NAME, common_name)))
        return is_in_file or is_in_catalog or self.is_released(common_name, common_name)

    def is_released(self, user: str | None, common_name: str | None) -> bool:
        """Whether a client that no tenant lists has had a tenant. It is then served nowhere."""
        return user in self.released.removed_users or self.released.has_name(common_name)

    def find_keyspace_tenant(self, peer: Peer, authority: str | None, *, is_assigned: bool = False) -> Tenant | None:
        """The client's tenant, if that has a keyspace. Raises ApiError if the client must not be served at all."""
        name, mark = peer.common_name, peer.tenant
        tenant = self._find_marked(mark) if mark else self.find(None, name, authority, is_assigned=is_assigned)
        if tenant is None or not tenant.keyspace:
            # A call's authority, or a catalog that is still unread, may yet select another keyspace.
            if name in self.revoked_names and authority is not None:
                raise ApiError(CERTIFICATE_REVOKED if self.is_loaded or is_assigned else NOT_LOADED)
            return None
        listing = self.directory.listings.get(tenant.keyspace)
        if listing is not None and (peer.certificate in listing.revoked or name in listing.revoked_names):
            raise ApiError(CERTIFICATE_REVOKED)
        return tenant

    def _find_marked(self, mark: TenantMark) -> Tenant:
        """Raises ApiError. It never falls back to another tenant."""
        if mark == MALFORMED_MARK:
            raise ApiError(NO_TENANT)
        name, listing = mark.keyspace, self.directory.listings.get(mark.keyspace)
        if listing is not None and listing.is_ambiguous:
            raise ApiError(Status(Code.FAILED_PRECONDITION, f'kvorum: several clusters serve the keyspace "{name}"'))
        if listing is not None and listing.route.lineage != mark.lineage:
            raise ApiError(OTHER_LINEAGE if listing.is_serving or self.is_loaded else NOT_LOADED)
        if name in self._by_keyspace:
            return self._by_keyspace[name]
        if not self.serves_catalog or self.is_overridden(name):
            raise ApiError(NO_TENANT)
        if listing is not None:
            return self._catalog_tenant(name, listing)
        # The keyspace may just have been created. Its calls wait for a route, and then resolve their tenant again.
        if name not in self._unlisted:
            self._unlisted[name] = KeyspaceTenant(TenantEntry(name=name, keyspace=name), self._now)
        return self._unlisted[name]

    def find(
        self, user: str | None, common_name: str | None, authority: str | None, *, is_assigned: bool = False
    ) -> Tenant | None:
        """Matches by user, then certificate common name, then authority, then falls back to the default tenant.

        Without an authority, only the first two count, as they do for a released name. A client that an unread catalog
        may claim gets None, unless it `is_assigned`. Raises ApiError for an identity in the catalogs that cannot be
        served.
        """
        if not (self._by_name or self.directory.listings):
            return None
        is_loaded = self.is_loaded or is_assigned
        tenant = None
        if user is not None:
            tenant = self._by_user.get(user)
        if tenant is None and common_name is not None:
            tenant = self._by_common_name.get(common_name) or self._find_in_catalog(COMMON_NAME, common_name)
        if authority is None or (tenant is None and self.is_released(user, common_name)):
            return tenant
        if tenant is None and (is_loaded or common_name is None):
            lowered = authority.lower()
            tenant = self._by_authority.get(lowered) or self._by_authority.get(host_of(lowered) or "")
            tenant = tenant or self._find_in_catalog(AUTHORITY, lowered)
        return tenant or (self._default if is_loaded else None)

    def has_authority(self, authority: str) -> bool:
        """Whether the file or a catalog lists this authority, or its host."""
        lowered = authority.lower()
        is_in_file = lowered in self._by_authority or host_of(lowered) in self._by_authority
        return is_in_file or bool(self.directory.owners(Identity(AUTHORITY, lowered)))

    def _find_in_catalog(self, kind: str, value: str) -> Tenant | None:
        identity = Identity(kind, value)
        if not self.serves_catalog or not (names := self.directory.owners(identity)):
            return None
        name = names[0]
        listing = self.directory.listings[name]
        if len(names) > 1 or listing.is_ambiguous:
            raise ApiError(Status(Code.FAILED_PRECONDITION, f"kvorum: several clusters claim the {identity}"))
        if self.is_overridden(name):
            raise ApiError(NO_TENANT)  # and not the default tenant, which its owner does not expect
        return self._catalog_tenant(name, listing)

    def _catalog_tenant(self, name: str, listing: Listing) -> Tenant:
        if name not in self._from_catalog:
            pool = self.share_pools.get(listing.route.cluster)
            if pool is None:  # its cluster has just been removed
                raise ApiError(REASSIGNED)
            rates = {int(rate): SharedRate(rate, pool, listing.route.id) for rate in RATE_KINDS}
            self._from_catalog[name] = KeyspaceTenant(_entry_of(name, listing), self._now, self._usage_row(name), rates)
        return self._from_catalog[name]

    def _usage_row(self, name: str) -> UsageRow | None:
        return None if self._shared_usage is None else self._shared_usage.row(name)
