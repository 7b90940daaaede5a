"""Maps proxy clients to tenants by user, certificate or :authority header."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvorum.errors import Code, Status
from kvorum.proxy.namespaces_file import Account, NamespacesFile
from kvorum.proxy.tenants.shared_usage import SharedUsage
from kvorum.proxy.tenants.tenant import Tenant


class Tenants:
    def __init__(self, now: Callable[[], float], shared_usage: SharedUsage | None = None) -> None:
        """`shared_usage` holds the other workers' usage; None with a single worker."""
        self._now = now
        self._shared_usage = shared_usage
        self._by_name: dict[str, Tenant] = {}
        self._by_user: dict[str, Tenant] = {}
        self._by_common_name: dict[str, Tenant] = {}
        self._by_authority: dict[str, Tenant] = {}
        self._default: Tenant | None = None
        self.reader: Account | None = None

    def apply(self, file: NamespacesFile) -> None:
        """Applies a new configuration. Tenants that keep their name keep their usage."""
        previous = self._by_name
        self._by_name, self._by_user, self._by_common_name, self._by_authority = {}, {}, {}, {}
        self._default = None
        self.reader = file.reader
        for entry in file.tenants:
            tenant = previous.get(entry.name)
            if tenant is None:
                tenant = Tenant(
                    entry, self._now, None if self._shared_usage is None else self._shared_usage.row(entry.name)
                )
            else:
                tenant.update(entry)
            self._by_name[entry.name] = tenant
            self._by_user.update(dict.fromkeys(entry.users, tenant))
            self._by_common_name.update(dict.fromkeys(entry.common_names, tenant))
            self._by_authority.update(dict.fromkeys(entry.authorities, tenant))
            if entry.default:
                self._default = tenant
        for name, tenant in previous.items():
            if name not in self._by_name:
                status = Status(Code.PERMISSION_DENIED, f'tenant "{name}" is no longer served')
                tenant.fail_waiting(status)
                tenant.end_streams(status)

    @property
    def all(self) -> Iterable[Tenant]:
        return self._by_name.values()

    @property
    def has_user_tenants(self) -> bool:
        return bool(self._by_user)

    @property
    def users(self) -> Iterable[str]:
        return self._by_user.keys()

    def for_user(self, user: str) -> Tenant | None:
        """The tenant that lists this user, ignoring the default tenant."""
        return self._by_user.get(user)

    def find(self, user: str | None, common_name: str | None, authority: str) -> Tenant | None:
        """Matches by user, then certificate common name, then authority, then falls back to the default tenant."""
        tenant = None
        if user is not None:
            tenant = self._by_user.get(user)
        if tenant is None and common_name is not None:
            tenant = self._by_common_name.get(common_name)
        if tenant is None and self._by_authority:
            lowered = authority.lower()
            tenant = self._by_authority.get(lowered)
            if tenant is None:
                host, colon, port = lowered.rpartition(":")
                if colon and port.isdigit():
                    tenant = self._by_authority.get(host)
        return tenant if tenant is not None else self._default
