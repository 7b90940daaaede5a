"""Counts the memory that clients make a process hold, and decides who may take more of it.

Each connection has an *account*, which belongs to a tenant and is charged for what the process really holds. While the
pool is less than 70 % full, everything fits. Above that, each account has a fill of the pool at which it stops, and the
more it holds, the lower that is:

- The connections of the largest tenants stop between 80 and 95 %, by their own size.
- The other tenants stop between 90 and 105 %, by the tenant's size.

The scale is logarithmic. So however many large holders there are, they leave a part of the pool to the smaller ones,
and a decision needs no sorting. A *level* shifts these points for a kind of work.
"""

from collections.abc import Hashable
from math import log2
from typing import Final

from kvorum.base.runtime.memory import UNLIMITED

CONNECTION_BYTES: Final = 6 << 10
STREAM_BYTES: Final = 3 << 10
CALL_BYTES: Final = 2 << 10
"""The memory of each, in all processes together. A call's includes a request of half that size."""

COUNTED_REQUEST_BYTES: Final = CALL_BYTES // 2
REQUEST_COPIES: Final = 2
"""A request that is being executed is also held in its encoding for the next hop."""

SMALL_BYTES: Final = 16 << 10
"""A request or response up to this size fits in one frame, and never waits by itself."""

WAIT: Final = -0.1
"""The level at which work waits: large requests and responses, past events and new watches."""
_FIRST_WATCHES: Final = -0.03
"""Watches do not end by themselves, so even these stop before calls do."""
REJECT: Final = 0.0
"""The level at which new calls and streams are rejected, and output that has begun waits too."""
WITH_MEMORY_GRANT: Final = 0.05
"""The level up to which a large request that has waited may arrive."""
SESSION: Final = 0.1
"""The level up to which work that keeps or ends a session continues."""

_LARGEST_TENANTS: Final = (0.8, 0.95)
_OTHER_TENANTS: Final = (0.9, 1.05)
_LIGHT_BYTES: Final = 64 << 10
"""An account up to this size stops last."""

CONNECTIONS: Final = "connections"
CALLS: Final = "calls"
REQUESTS: Final = "requests"
INPUT: Final = "input"
RESPONSES: Final = "responses"
"""The purposes of memory, which only the metrics distinguish."""


class Tenant:
    __slots__ = ("size_bytes",)

    def __init__(self) -> None:
        self.size_bytes = 0


class Account:
    __slots__ = ("is_shared", "ledger", "size_bytes", "tenant")

    def __init__(self, ledger: Ledger, tenant: Tenant, *, is_shared: bool = False) -> None:
        self.ledger = ledger
        self.tenant = tenant
        self.size_bytes = 0
        self.is_shared = is_shared
        """Whether it stands for many clients, as a proxy's does. Its own size is then not held against it."""

    def charge(self, size_bytes: int, purpose: str) -> None:
        """Adds to the account, its tenant and the pool. A negative size frees memory. Unary calls inline this, without
        a purpose."""
        self.size_bytes += size_bytes
        self.tenant.size_bytes += size_bytes
        self.ledger.used_bytes += size_bytes
        self.ledger.by_purpose[purpose] += size_bytes

    def move_to(self, tenant: Hashable) -> None:
        self.tenant.size_bytes -= self.size_bytes
        self.tenant = self.ledger.shared_account(tenant).tenant
        self.tenant.size_bytes += self.size_bytes

    def fits(self, level: float, expected_bytes: int = 0, *, is_large: bool = False) -> bool:
        """Whether the account may grow. `expected_bytes` is memory that the pool will soon be charged for. A large
        message stops before the small calls of the smallest accounts, even in such an account."""
        ledger = self.ledger
        tenant = self.tenant
        used_bytes = ledger.used_bytes + expected_bytes
        if used_bytes < ledger.short_bytes:
            return True
        if tenant.size_bytes > ledger.largest.size_bytes:
            ledger.largest = tenant
        if 2 * tenant.size_bytes >= ledger.largest.size_bytes:
            first, last = _LARGEST_TENANTS
            size_bytes = 0 if self.is_shared else self.size_bytes
        else:
            first, last = _OTHER_TENANTS
            size_bytes = tenant.size_bytes
        weight = min(1.0, max(is_large / 2, log2(max(1.0, size_bytes / _LIGHT_BYTES)) / ledger.doublings))
        return used_bytes < (last - weight * (last - first) + level) * ledger.max_bytes

    def fits_request(self, expected_bytes: int = 0) -> bool:
        """Whether a large request need not wait. Requests weigh more here, because they fragment the heap, and
        because the input that is already in flight must still fit."""
        by_purpose = self.ledger.by_purpose
        return self.fits(WAIT, expected_bytes + (by_purpose[REQUESTS] + by_purpose[INPUT]) // 2, is_large=True)

    def fits_call(self) -> bool:
        """Whether a new call is admitted. A client that holds next to nothing outlasts all others that could wait or be
        rejected."""
        return self.fits(WITH_MEMORY_GRANT if self.size_bytes <= _LIGHT_BYTES and not self.is_shared else REJECT)

    def fits_watch(self, expected_bytes: int = 0) -> bool:
        """Whether a new watch need not wait. Every connection that is accepted can also have a few watches, which Go's
        locks need too."""
        return self.fits(_FIRST_WATCHES if self.size_bytes <= _LIGHT_BYTES else WAIT, expected_bytes)

    def for_watches(self) -> Account:
        """Returns the account for the watches of one stream. A proxy has a stream for each tenant and user. Each gets
        its own account, so that only the one that leaks waits."""
        return Account(self.ledger, self.tenant) if self.is_shared else self

    def fits_session(self, *, is_flood: bool) -> bool:
        """Whether work that keeps or ends a session is admitted. It is small, so the account's size counts only if
        there is a flood of it."""
        return self.fits(SESSION) if is_flood else self.ledger.used_bytes < (1 + SESSION) * self.ledger.max_bytes


class Ledger:
    """The accounts of one pool."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.short_bytes = int((_LARGEST_TENANTS[0] + WAIT) * max_bytes)
        self.min_progress_bytes = max_bytes // 32
        """Requests and responses in transit may each take this much in any case, so that neither can deadlock."""
        self.doublings = log2(max(2.0, max_bytes / _LIGHT_BYTES))
        self.used_bytes = 0
        self.by_purpose = dict.fromkeys((CONNECTIONS, CALLS, REQUESTS, INPUT, RESPONSES), 0)
        self.largest = self._default_tenant = Tenant()
        self._by_tenant: dict[Hashable, Account] = {}

    @property
    def is_short(self) -> bool:
        return self.used_bytes >= self.short_bytes

    def new_account(self, *, is_shared: bool = False) -> Account:
        return Account(self, self._default_tenant, is_shared=is_shared)

    def shared_account(self, tenant: Hashable) -> Account:
        """Returns the account for a tenant's work that arrives through proxies. The clients without a tenant are the
        tenant ""."""
        account = self._by_tenant.get(tenant)
        if account is None:
            account = Account(self, Tenant() if tenant else self._default_tenant, is_shared=True)
            self._by_tenant[tenant] = account
        return account

    def review_tenants(self) -> None:
        """Forgets the tenants that hold nothing, and finds the largest even if it has made no call lately."""
        self._by_tenant = {key: account for key, account in self._by_tenant.items() if account.tenant.size_bytes}
        tenants = [self._default_tenant, *(account.tenant for account in self._by_tenant.values())]
        self.largest = max(tenants, key=lambda tenant: tenant.size_bytes)


class Charge:
    """Memory that is counted for as long as this object exists. A call whose client has left still holds its request
    in some queue, and only the last reference to it knows for how long."""

    __slots__ = ("_account", "_purpose", "size_bytes")

    def __init__(self, account: Account, purpose: str, size_bytes: int = 0) -> None:
        self._account = account
        self._purpose = purpose
        self.size_bytes = size_bytes
        account.charge(size_bytes, purpose)

    def resize(self, size_bytes: int) -> None:
        self._account.charge(size_bytes - self.size_bytes, self._purpose)
        self.size_bytes = size_bytes

    def __del__(self) -> None:
        self.resize(0)


UNCHARGED: Final = Ledger(UNLIMITED).new_account(is_shared=True)
"""For a server's own requests, and for connections that no pool limits."""
