"""The limits that both kinds of proxy tenant have: allowed methods, rates and open watches.

A `PrefixTenant` (`prefix/tenant.py`) has a key prefix in the default keyspace, so the proxy rewrites its requests and
enforces its quotas. A `KeyspaceTenant` (`keyspace_tenant.py`) has a keyspace of its own, which the members isolate.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Final

from kvorum.base.protocol import methods as paths
from kvorum.base.protocol.request_kinds import is_release
from kvorum.base.tenancy.limit_errors import over_limit_text
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.base.wire.admission.rejections import Reason, reject
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.base.wire.call import ServerCall
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.operator_pb2 import RateReport
from kvorum.pb.rpc_pb2 import PutRequest, TxnRequest
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter
from kvorum.proxy.settings.namespaces_file import LIMIT_NAMES, TenantEntry
from kvorum.proxy.tenants.rate import Pacer, PerProxyRate, Rate
from kvorum.proxy.tenants.shared_usage import Field, UsageRow
from kvorum.proxy.tenants.shares import SharedRate
from kvorum.proxy.tenants.walks import Walks

PUBLIC_METHODS: Final = frozenset({paths.HEALTH_CHECK, paths.HEALTH_WATCH, paths.AUTHENTICATE})
"""Methods open to all clients, including those without a tenant."""

READS: Final = frozenset({paths.RANGE, paths.RANGE_STREAM, paths.TXN, paths.SNAPSHOT, paths.USAGE})
"""Methods subject to `read_bytes_per_second`, if the response may contain keys."""

WRITES: Final = frozenset({paths.PUT, paths.TXN, paths.LOCK, paths.CAMPAIGN, paths.PROCLAIM})
"""Methods subject to `write_bytes_per_second`."""

UNKNOWN_VALUE_BYTES: Final = 3 << 19
"""What `ignore_value` is charged while the stored sizes are unknown: a member's default request limit."""

_RATE_FIELDS: Final = {
    RateReport.REQUESTS: Field.REQUESTS_PAID_AT,
    RateReport.WRITE_BYTES: Field.WRITES_PAID_AT,
    RateReport.READ_BYTES: Field.READS_PAID_AT,
    RateReport.NEW_WATCHES: Field.CREATES_PAID_AT,
}
RATE_KINDS: Final = tuple(_RATE_FIELDS)
_RATE_OF_LIMIT: Final = {
    "requests_per_second": RateReport.REQUESTS,
    "write_bytes_per_second": RateReport.WRITE_BYTES,
    "read_bytes_per_second": RateReport.READ_BYTES,
}


def written_bytes(request: Any, stored_bytes: Callable[[bytes], int] | None) -> int:
    """Bytes that a request adds to the history; for a transaction, the larger branch. Deletes are free.

    A put with `ignore_value` stores the old value again. `stored_bytes` gives its size by key; without it, it is free.
    """
    if isinstance(request, TxnRequest):
        return max(
            sum(
                written_bytes(getattr(operation, kind), stored_bytes)
                for operation in branch
                if (kind := operation.WhichOneof("request")) in ("request_put", "request_txn")
            )
            for branch in (request.success, request.failure)
        )
    size_bytes: int = request.ByteSize()
    if stored_bytes is not None and isinstance(request, PutRequest) and request.ignore_value:
        size_bytes += stored_bytes(request.key)
    return size_bytes


class Tenant(ABC):
    """One worker's state for a tenant. `now` returns monotonic seconds.

    `rates` has a rate for each of `RATE_KINDS`. By default they hold per proxy, through the counters of `usage_row`.
    """

    allowed_methods: ClassVar[frozenset[str]]
    namespace: Namespace | None = None
    keyspace = ""
    """A tenant has either a namespace or a keyspace."""
    walks: Walks[Any]

    def __init__(
        self,
        entry: TenantEntry,
        now: Callable[[], float],
        usage_row: UsageRow | None = None,
        rates: Mapping[int, Rate] | None = None,
    ) -> None:
        self._now = now
        self.walks = Walks(now)
        self.usage_row: Final = usage_row or UsageRow()
        self.name: Final = entry.name
        self.rates: Final[Mapping[int, Rate]] = rates or {
            kind: PerProxyRate(self.usage_row.column(field), now, keeps_debt=kind == RateReport.REQUESTS)
            for kind, field in _RATE_FIELDS.items()
        }
        self._request_rate = self.rates[RateReport.REQUESTS]
        self.write_rate = self.rates[RateReport.WRITE_BYTES]
        self.read_rate = self.rates[RateReport.READ_BYTES]
        self.create_pacer = Pacer(self.rates[RateReport.NEW_WATCHES])
        """New watches have an allowance of their own: after a reconnect, they would use up that of all calls."""
        self._release_pacer = Pacer(self._request_rate)
        self._is_prepaid = False
        self.watches = 0
        """Open now, in this worker."""
        self._all_watches = self.usage_row.column(Field.WATCHES)
        self.streams: dict[object, Callable[[Status], None]] = {}
        """Open streams, with callbacks that close them if the tenant is removed or changed."""
        self.requests = 0
        self.rejections = dict.fromkeys(LIMIT_NAMES, 0)
        """Rejected calls, by limit name."""
        self.update(entry)

    def update(self, entry: TenantEntry) -> None:
        """Applies the tenant's entry. A subclass extends this."""
        assert entry.name == self.name
        limits = self.limits = entry.limits
        self.write_rate.set_limit(limits.write_bytes_per_second)
        self.read_rate.set_limit(limits.read_bytes_per_second)
        self.rates[RateReport.NEW_WATCHES].set_limit(limits.requests_per_second)
        self._request_rate.set_limit(limits.requests_per_second)

    @abstractmethod
    def admit(self, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        """Admits a call. Returns the upstream request and an optional response filter.

        Raises ApiError if the call is denied, and AdmissionPending if it must wait.
        """

    def count_request(self, path: str, message: bytes = b"") -> None:
        """Counts a call, and raises as `admit`."""
        self.requests += not self._is_prepaid
        if path not in self.allowed_methods:
            text = f'tenant "{self.name}" may not call {path}: it concerns the whole cluster'
            raise ApiError(Status(Code.PERMISSION_DENIED, text))
        self.take_token(path, message)

    def take_token(self, path: str, message: bytes) -> None:
        """Charges one request to the rate limit. Above it, releases wait and get the next tokens."""
        rate, is_prepaid, self._is_prepaid = self._request_rate, self._is_prepaid, False
        if rate.limit is None or is_prepaid or path in (paths.HEALTH_CHECK, paths.HEALTH_WATCH):
            return
        if self._release_pacer.waiting or not rate.take():
            if is_release(path, message):
                raise AdmissionPending(self._delay_release)
            # Releases can take the whole rate for long, and no stream reopens without a login.
            watch_rate = self.rates[RateReport.NEW_WATCHES]
            if path == paths.AUTHENTICATE and not self.create_pacer.waiting and watch_rate.take():
                return
            # Clients log in before they reopen a stream, and give up its watches unless the error is UNAVAILABLE.
            code = Code.UNAVAILABLE if path == paths.AUTHENTICATE else Code.RESOURCE_EXHAUSTED
            raise self._limit_error("requests_per_second", f"{rate.limit:g}", code)

    def _delay_release(self, resume: Resume, call: ServerCall | None) -> None:
        """Queues a release for its turn. It waits for a while after its client has left, as it still frees a lock."""
        assert call is not None
        call_later, pop = asyncio.get_running_loop().call_later, self._release_pacer.waiting.pop

        def start() -> None:
            self._is_prepaid = True  # the pacer has charged it, and its admission now starts again
            resume(None)

        def on_abandon() -> None:
            call_later(RETRY_TIMEOUT_S, lambda: resume(reject(Reason.QUEUE_TIMEOUT)) if pop(call, None) else None)

        call.on_abandon(on_abandon)
        if self._release_pacer.take(call, start, call_later):
            start()

    def read_rate_error(self, path: str, message: bytes = b"") -> Status | None:
        """Rejects a call that returns keys while the tenant is over its rate. A queued call is checked again."""
        if path in READS and self.read_rate.is_exceeded and not is_release(path, message):
            return self._limit_error("read_bytes_per_second", self.read_rate.limit).status
        return None

    def _limit_error(self, limit: str, maximum: object, code: Code = Code.RESOURCE_EXHAUSTED) -> ApiError:
        self.rejections[limit] += 1
        if limit in _RATE_OF_LIMIT and isinstance(rate := self.rates[_RATE_OF_LIMIT[limit]], SharedRate):
            rate.rejected_calls += 1
        return ApiError(Status(code, over_limit_text(self.name, limit, maximum)))

    # Watches and other streams.

    def open_watch(self) -> None:
        """Counts a new watch. Raises ApiError at the limit."""
        self.requests += 1
        maximum = self.limits.watches
        if maximum is not None and self._all_watches.total() >= maximum:
            raise self._limit_error("watches", maximum)
        self.watches += 1
        self._all_watches.add(1)

    def close_watches(self, count: int) -> None:
        self.watches -= count
        self._all_watches.add(-count)

    def end_streams(self, status: Status) -> None:
        for end in list(self.streams.values()):
            end(status)

    def end_streams_after_move(self) -> None:
        """Closes the streams because the tenant now has another prefix or keyspace."""
        self.end_streams(Status(Code.UNAVAILABLE, f'the namespace of tenant "{self.name}" has changed'))
