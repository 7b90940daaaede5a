"""Admission control for one proxy tenant: allowed methods, rate limits, quotas and namespace rewriting."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum import keyspaces
from kvorum import methods as paths
from kvorum.errors import ApiError, Code, Status, unmarshal_error
from kvorum.methods import ALARM
from kvorum.pb.election_pb2 import CampaignRequest, CampaignResponse, ProclaimRequest
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from kvorum.pb.rpc_pb2 import (
    AlarmRequest,
    CompactionResponse,
    DeleteRangeRequest,
    LeaseGrantRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    RangeRequest,
    SnapshotRequest,
    TxnRequest,
)
from kvorum.proxy.namespaces import kv
from kvorum.proxy.namespaces.calls import StripReply, parse_request
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import OUTWARDS, AdmissionPending, ResponseFilter, Retry
from kvorum.proxy.tenants.leases import TenantLeases
from kvorum.proxy.tenants.namespaces_file import LIMIT_NAMES, TenantEntry
from kvorum.proxy.tenants.rate import ByteRate, Pacer, TokenBucket
from kvorum.proxy.tenants.shared_usage import Field, LocalRow, UsageRow
from kvorum.proxy.tenants.usage import SURELY_NOT_MADE, Growth, Usage

OPEN: Final = frozenset({paths.HEALTH_CHECK, paths.HEALTH_WATCH, paths.AUTHENTICATE})
"""Methods open to all clients, including those without a tenant."""

ALLOWED: Final = frozenset(
    {
        *OUTWARDS,
        *OPEN,
        paths.WATCH,
        paths.LEASE_GRANT,
        paths.KEEP_ALIVE,
        paths.LEASE_REVOKE,  # only leases without keys outside the namespace
        paths.MEMBER_LIST,
        paths.STATUS,
        ALARM,  # listing only
        paths.AUTH_STATUS,
    }
) - {paths.ROLE_GET, paths.ROLE_GRANT_PERMISSION, paths.ROLE_REVOKE_PERMISSION}
"""Methods that tenants may call. The others affect the whole cluster: compaction, membership, users and roles,
whole-store operations, defragmentation and listing leases."""

ALLOWED_IN_KEYSPACE: Final = keyspaces.METHODS | OPEN

MOST_WAITING_BYTES: Final = 16 << 20
WAITING_OVERHEAD_BYTES: Final = 1024
"""Bounds a tenant's calls that wait for a usage refresh, each counted as its message plus the overhead. Further calls
are decided on the current counts."""

READS: Final = frozenset({paths.RANGE, paths.RANGE_STREAM, paths.TXN, paths.SNAPSHOT})
"""Methods subject to `read_bytes_per_second`, if the response may contain keys."""

UNKNOWN_VALUE_BYTES: Final = 3 << 19
"""What `ignore_value` is charged while the stored sizes are unknown: a member's default request limit."""

_LEASE_OF_REPLY: Final[dict[str, Callable[[bytes], int]]] = {
    paths.LOCK: lambda reply: int(LockResponse.FromString(reply).key.rpartition(b"/")[2], 16),
    paths.CAMPAIGN: lambda reply: CampaignResponse.FromString(reply).leader.lease,
}
"""The calls that grant a lease if they name none (LE2)."""


def _growth_of_lock(usage: Usage, request: LockRequest) -> Growth:
    return usage.growth_of_key(b"%s/%x" % (request.name, request.lease), 0)


def _growth_of_campaign(usage: Usage, request: CampaignRequest) -> Growth:
    return usage.growth_of_key(b"%s/%x" % (request.name, request.lease), len(request.value))


def _growth_of_proclaim(usage: Usage, request: ProclaimRequest) -> Growth:
    return usage.growth_of_key(request.leader.key, len(request.value))


_GROWTH: Final[dict[str, Callable[[Usage, Any], Growth]]] = {
    paths.PUT: Usage.growth_of_put,
    paths.TXN: Usage.growth_of_txn,
    paths.LOCK: _growth_of_lock,
    paths.CAMPAIGN: _growth_of_campaign,
    paths.PROCLAIM: _growth_of_proclaim,
}
"""Computes the storage growth of a write, by gRPC path."""

_METERED: Final[dict[str, tuple[Any, Callable[[Any], bool]]]] = {
    paths.RANGE: (RangeRequest, lambda request: not request.count_only),
    paths.RANGE_STREAM: (RangeRequest, lambda _request: True),
    paths.SNAPSHOT: (SnapshotRequest, lambda _request: True),
    paths.TIME_TO_LIVE: (LeaseTimeToLiveRequest, lambda request: request.keys),
    paths.PUT: (PutRequest, lambda request: request.prev_kv),
    paths.DELETE_RANGE: (DeleteRangeRequest, lambda request: request.prev_kv),
    paths.TXN: (TxnRequest, kv.shows_keys),
    paths.LOCK: (LockRequest, lambda _request: False),
    paths.CAMPAIGN: (CampaignRequest, lambda _request: False),
    paths.PROCLAIM: (ProclaimRequest, lambda _request: False),
}
"""The calls that count toward a keyspace's byte rates: the request type, and whether the response may contain keys."""

_UNTRACKED: Final = Usage(0)
"""The proxy does not track the sizes of a keyspace's values."""


def _written_bytes(request: Any, usage: Usage | None) -> int:
    """Bytes that a request adds to the history; for a transaction, the larger branch. Deletes are free."""
    if isinstance(request, TxnRequest):
        return max(
            sum(
                _written_bytes(getattr(operation, kind), usage)
                for operation in branch
                if (kind := operation.WhichOneof("request")) in ("request_put", "request_txn")
            )
            for branch in (request.success, request.failure)
        )
    size_bytes: int = request.ByteSize()
    if usage is not None and isinstance(request, PutRequest) and request.ignore_value:
        # The old value is stored again.
        size_bytes += usage.size_of(request.key) if usage.is_followed else UNKNOWN_VALUE_BYTES
    return size_bytes


def _metered(rate: ByteRate, strip: StripReply, namespace: Namespace, reply: bytes) -> bytes:
    reply = strip(namespace, reply)
    rate.charge(len(reply))
    return reply


def _reporting_lease(
    path: str, report: Callable[[int], None], strip: StripReply, namespace: Namespace, reply: bytes
) -> bytes:
    report(_LEASE_OF_REPLY[path](reply))
    return strip(namespace, reply)


class Tenant:
    """One worker's state for a tenant. `now` returns monotonic seconds."""

    def __init__(self, entry: TenantEntry, now: Callable[[], float], share: UsageRow | None = None) -> None:
        self._now = now
        self._share: UsageRow = LocalRow() if share is None else share
        self.name: Final = entry.name
        self.namespace: Namespace | None = None
        self.keyspace = ""
        """A tenant has either a namespace or a keyspace."""
        self.limits = entry.limits
        self.usage: Usage | None = None
        """Tracked only if keys, bytes or the write rate are limited."""
        self._bucket: TokenBucket | None = None
        self.written = ByteRate(self._share.column(Field.WRITES_PAID_AT), now)
        self.read = ByteRate(self._share.column(Field.READS_PAID_AT), now)
        self.creates = Pacer(self._share.column(Field.CREATES_PAID_AT), now)
        """New watches have an allowance of their own: after a reconnect, they would use up that of all calls."""
        self.leases = TenantLeases(self._share, now)
        self.watches = 0
        """Open now, in this worker."""
        self.streams: dict[object, Callable[[Status], None]] = {}
        """Open streams, with callbacks that close them if the tenant is removed or changed."""
        self.requests = 0
        self.refused = dict.fromkeys(LIMIT_NAMES, 0)
        """Rejected calls, by limit name."""
        self._waiting: list[Retry] = []
        self._waiting_bytes = 0
        self._refreshed: bool | None = None  # the result of the refresh, while its waiting calls are retried
        self.on_waiting: Callable[[Tenant], None] | None = None
        """Called when calls start to wait. It must refresh the usage and then call `resume`."""
        self.update(entry)

    def update(self, entry: TenantEntry) -> None:
        """Applies a new configuration."""
        assert entry.name == self.name
        self.limits = entry.limits
        self.written.set_limit(entry.limits.write_bytes_per_second)
        self.read.set_limit(entry.limits.read_bytes_per_second)
        rate = entry.limits.requests_per_second
        self.creates.set_limit(rate)
        if rate is None:
            self._bucket = None
        elif self._bucket is None:
            self._bucket = TokenBucket(rate, self._now())
        else:
            self._bucket.set_rate(rate)
        moved = (entry.namespace, entry.keyspace) != (self.namespace.prefix if self.namespace else b"", self.keyspace)
        if moved:
            self.namespace, self.keyspace = Namespace(entry.namespace) if entry.namespace else None, entry.keyspace
            self.end_streams(Status(Code.UNAVAILABLE, f'the namespace of tenant "{self.name}" has changed'))
        self._limits_storage = entry.limits.keys is not None or entry.limits.bytes is not None
        if self.keyspace or (not self._limits_storage and self.written.limit is None):
            self.usage = None
        elif self.usage is None or moved:
            self.usage = Usage(len(entry.namespace))

    def enter(self, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        """Admits a call. Returns the upstream request and an optional response filter.

        Raises ApiError if the call is denied, and AdmissionPending if the usage must be refreshed first.
        """
        if self._refreshed is None:
            self.count_request(path)
        namespace = self.namespace
        if namespace is None:
            return message, self._enter_keyspace(path, message)
        if path == ALARM:
            _check_alarm(message)
        outwards = OUTWARDS.get(path)
        if outwards is None:
            return self._enter_without_keys(namespace, path, message)
        requests: list[Any] = []
        sent, strip = outwards(namespace, message, requests.append)
        if strip is not None:
            if error := self.read_rate_error(path):
                raise error
            strip = partial(_metered, self.read, strip)
        lease_limit = self.limits.leases if path in _LEASE_OF_REPLY and not requests[0].lease else None
        if lease_limit is not None and not self.leases.admits(lease_limit):
            raise self._over("leases", lease_limit)
        growth = self._admit_write(path, requests[0], len(message)) if path in _GROWTH else None
        if lease_limit is not None:
            assert strip is not None
            strip = partial(_reporting_lease, path, self.leases.grant_implicit(), strip)
        if growth is not None:
            assert self.usage is not None
            return sent, UsageFilter(namespace, strip, self.usage, growth, self._now)
        return sent, None if strip is None else ResponseFilter(namespace, strip)

    def _enter_keyspace(self, path: str, message: bytes) -> ResponseFilter | None:
        """Applies the byte rates. Requests stay unchanged, and the member enforces the quota."""
        kind = _METERED.get(path)
        if kind is None:
            return None
        request = parse_request(kind[0], message)
        shows_keys = kind[1](request)
        if shows_keys and (error := self.read_rate_error(path)):
            raise error
        if path in _GROWTH:
            self._admit_write(path, request, len(message))
        return ReadMeter(self.read) if shows_keys else None

    def read_rate_error(self, path: str) -> ApiError | None:
        """Rejects a call that returns keys while the tenant is over its rate. A queued call is checked again."""
        if self.read.is_exceeded and path in READS:
            return self._over("read_bytes_per_second", self.read.limit)
        return None

    def _admit_write(self, path: str, request: Any, size_bytes: int) -> Growth | None:
        """Charges a write to the limits, or raises as `enter`. Returns its growth where storage is limited."""
        usage, growth = self.usage, None
        written_bytes = _written_bytes(request, _UNTRACKED if self.keyspace and self.written.limit else usage)
        if written_bytes and self.written.is_exceeded:
            raise self._over("write_bytes_per_second", self.written.limit)
        if usage is not None and self._limits_storage:
            growth = _GROWTH[path](usage, request)
            self._check_growth(usage, growth, size_bytes)
            usage.hold(growth)
        self.written.charge(written_bytes)
        return growth

    def _enter_without_keys(
        self, namespace: Namespace, path: str, message: bytes
    ) -> tuple[bytes, ResponseFilter | None]:
        limit = self.limits.leases
        if path == paths.LEASE_GRANT and limit is not None:
            request = parse_request(LeaseGrantRequest, message)
            on_end = self.leases.grant(request, limit)
            if on_end is None:
                raise self._over("leases", limit)
            return request.SerializeToString(), LeaseFilter(namespace, on_end)
        if path == paths.LEASE_REVOKE and self.leases:
            lease_id = parse_request(LeaseRevokeRequest, message).ID
            return message, LeaseFilter(namespace, self.leases.revoke(lease_id))
        return message, None

    def count_request(self, path: str) -> None:
        """Counts a call. Raises ApiError if it is forbidden or over the rate limit."""
        self.requests += 1
        if path not in (ALLOWED_IN_KEYSPACE if self.keyspace else ALLOWED):
            text = f'tenant "{self.name}" may not call {path}: it concerns the whole cluster'
            raise ApiError(Status(Code.PERMISSION_DENIED, text))
        self.take_token(path)

    def take_token(self, path: str = "") -> None:
        """Charges one request to the rate limit. Raises ApiError if it is exceeded."""
        bucket = self._bucket
        if bucket is None:
            return
        share = self._share
        others = share.take_others()
        if others:
            bucket.spend(others)
        if not bucket.take(self._now()):
            # Clients log in before they reopen a stream, and give up its watches unless the error is UNAVAILABLE.
            code = Code.UNAVAILABLE if path == paths.AUTHENTICATE else Code.RESOURCE_EXHAUSTED
            raise self._over("requests_per_second", f"{bucket.rate:g}", code)
        share.add_request()

    def _over(self, limit: str, most: object, code: Code = Code.RESOURCE_EXHAUSTED) -> ApiError:
        self.refused[limit] += 1
        text = f'tenant "{self.name}" is over its limit: {limit} is {most}'
        return ApiError(Status(code, text))

    # Watches.

    def open_watch(self) -> None:
        """Counts a new watch. Raises ApiError at the limit."""
        self.requests += 1
        most = self.limits.watches
        if most is not None and self._share.watches >= most:
            raise self._over("watches", most)
        self.watches += 1
        self._share.add_watches(1)

    def close_watches(self, count: int) -> None:
        """Deducts closed watches."""
        self.watches -= count
        self._share.add_watches(-count)

    def end_streams(self, status: Status) -> None:
        """Closes all of the tenant's streams."""
        for end in list(self.streams.values()):
            end(status)

    # Keys and bytes.

    def _check_growth(self, usage: Usage, growth: Growth, size_bytes: int) -> None:
        is_final = self._refreshed is not None or self._waiting_bytes + size_bytes > MOST_WAITING_BYTES
        if usage.revision is None or not (usage.is_followed or self._refreshed):
            if is_final:
                text = f'the storage usage of tenant "{self.name}" is temporarily unknown'
                raise ApiError(Status(Code.UNAVAILABLE, text))
            raise AdmissionPending(self._join)
        limit = usage.fits(growth, self.limits.keys, self.limits.bytes)
        if limit is None:
            return
        if is_final:
            raise self._over(limit, getattr(self.limits, limit))
        # Recent deletes may not be counted yet, so refresh before rejecting.
        raise AdmissionPending(self._join)

    def _join(self, retry: Retry, size_bytes: int) -> None:
        self._waiting.append(retry)
        self._waiting_bytes += size_bytes + WAITING_OVERHEAD_BYTES
        if self.on_waiting is not None:
            self.on_waiting(self)

    def take_waiting(self) -> list[Retry]:
        """Takes the waiting calls, for a refresh that starts now."""
        waiting, self._waiting = self._waiting, []
        self._waiting_bytes = 0
        return waiting

    def resume(self, waiting: list[Retry], *, found: bool) -> None:
        """Retries or fails calls after a refresh. `found` means that the usage is current as of the refresh's start."""
        self._refreshed = found
        try:
            for retry in waiting:
                retry(None)
        finally:
            self._refreshed = None

    def end_waiting(self, status: Status) -> None:
        """Fails waiting calls when the tenant is removed or the proxy stops."""
        for retry in self.take_waiting():
            retry(status)


class ReadMeter(ResponseFilter):
    """A response filter that only charges the read rate."""

    __slots__ = ("_rate",)

    def __init__(self, rate: ByteRate) -> None:
        self._rate = rate

    def reply(self, message: bytes) -> bytes:
        self._rate.charge(len(message))
        return message


class LeaseFilter(ResponseFilter):
    """A response filter that reports the status code of a lease grant or revoke."""

    __slots__ = ("_on_end",)

    def __init__(self, namespace: Namespace, on_end: Callable[[int], None]) -> None:
        super().__init__(namespace, None)
        self._on_end = on_end

    def end(self, code: int) -> None:
        self._on_end(code)


class UsageFilter(ResponseFilter):
    """The response filter for a write that counts against a storage limit."""

    __slots__ = ("_growth", "_now", "_revision", "_usage")

    def __init__(
        self, namespace: Namespace, strip: StripReply | None, usage: Usage, growth: Growth, now: Callable[[], float]
    ) -> None:
        super().__init__(namespace, strip)
        self._usage = usage
        self._growth = growth
        self._now = now
        self._revision: int | None = None

    def reply(self, message: bytes) -> bytes:
        try:
            # Every response starts with a header, which is this message type's only field.
            self._revision = CompactionResponse.FromString(message).header.revision
        except DecodeError:
            self._revision = None
        return super().reply(message)

    def end(self, code: int) -> None:
        if code in SURELY_NOT_MADE:
            self._usage.on_refused(self._growth)
        elif code == 0 and self._revision is not None:
            self._usage.on_acknowledged(self._growth, self._revision)
        else:
            self._usage.on_unknown(self._growth, self._now())


def _check_alarm(message: bytes) -> None:
    """Tenants may list alarms, but not raise or disarm them."""
    try:
        request = AlarmRequest.FromString(message)
    except DecodeError as error:
        raise ApiError(unmarshal_error(error)) from None
    if request.action != AlarmRequest.GET:
        raise ApiError(Status(Code.PERMISSION_DENIED, "a tenant may not raise or disarm alarms"))
