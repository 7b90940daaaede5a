"""Admits the calls of a tenant that has a key prefix: adds the prefix, and enforces limits on keys, bytes and leases.

The members know nothing of such a tenant, so the proxy counts its keys and bytes itself (`usage.py`). A write that
seems to exceed a limit is not rejected at once. It waits for a *refresh* of the counts, which
`operator/usage_tracking.py` makes, and is then admitted or rejected.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from kvorum.base.protocol import methods as paths
from kvorum.base.upstream.replies import header_revision
from kvorum.base.wire.admission.wait_queue import Resume
from kvorum.errors import ApiError, Code, Status
from kvorum.pb.election_pb2 import CampaignResponse
from kvorum.pb.lock_pb2 import LockResponse
from kvorum.pb.rpc_pb2 import AlarmRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest
from kvorum.proxy.namespaces import kv
from kvorum.proxy.namespaces.calls import REWRITES, StripReply, parse_request
from kvorum.proxy.namespaces.namespace import Namespace
from kvorum.proxy.namespaces.response_filter import AdmissionPending, ResponseFilter
from kvorum.proxy.settings.namespaces_file import TenantEntry
from kvorum.proxy.tenants.prefix.leases import TenantLeases
from kvorum.proxy.tenants.prefix.usage import NOT_APPLIED_CODES, Growth, Usage
from kvorum.proxy.tenants.rate import Rate
from kvorum.proxy.tenants.shared_usage import UsageRow
from kvorum.proxy.tenants.tenant import PUBLIC_METHODS, UNKNOWN_VALUE_BYTES, WRITES, Tenant, written_bytes
from kvorum.proxy.tenants.txn_cost import Cost, measure_txn
from kvorum.proxy.tenants.walks import Walk, Walks

ALLOWED: Final = frozenset(
    {
        *REWRITES,
        *PUBLIC_METHODS,
        paths.WATCH,
        paths.LEASE_GRANT,
        paths.KEEP_ALIVE,
        paths.LEASE_REVOKE,  # only leases without keys outside the namespace
        paths.MEMBER_LIST,
        paths.STATUS,
        paths.ALARM,  # listing only
        paths.AUTH_STATUS,
    }
) - {paths.ROLE_GET, *paths.PERMISSION_CHANGES}
"""Methods that prefix tenants may call. The others affect the whole cluster: compaction, membership, users and roles,
whole-store operations, defragmentation and listing leases."""

_LEASE_OF_REPLY: Final[dict[str, Callable[[bytes], int]]] = {
    paths.LOCK: lambda reply: int(LockResponse.FromString(reply).key.rpartition(b"/")[2], 16),
    paths.CAMPAIGN: lambda reply: CampaignResponse.FromString(reply).leader.lease,
}
"""The calls that grant a lease if they name none (LE2)."""


def _growth_of(usage: Usage, path: str, request: Any) -> Growth:
    """`path` is one of WRITES."""
    if path == paths.PUT:
        return usage.growth_of_put(request)
    if path == paths.TXN:
        return usage.growth_of_txn(request)
    key = request.leader.key if path == paths.PROCLAIM else b"%s/%x" % (request.name, request.lease)
    return usage.growth_of_key(key, 0 if path == paths.LOCK else len(request.value))


def _strip_and_report_lease(
    path: str, report: Callable[[int], None], strip: StripReply, namespace: Namespace, reply: bytes
) -> bytes:
    report(_LEASE_OF_REPLY[path](reply))
    return strip(namespace, reply)


class _WalkedTxn(NamedTuple):
    upstream_request: bytes
    cost: Cost
    growth: Growth | None
    refreshed: bool | None
    """The result of the refresh for which it has waited, if any."""
    basis: tuple[object, ...]


class PrefixTenant(Tenant):
    namespace: Namespace
    walks: Walks[_WalkedTxn]
    allowed_methods = ALLOWED

    def __init__(
        self,
        entry: TenantEntry,
        now: Callable[[], float],
        usage_row: UsageRow | None = None,
        rates: Mapping[int, Rate] | None = None,
    ) -> None:
        self.namespace = Namespace(entry.namespace)
        self.usage: Usage | None = None
        """Tracked only if keys, bytes or the write rate are limited."""
        self._waiting: list[Resume] = []
        self._refreshed: bool | None = None  # the result of the refresh, while its waiting calls are retried
        self.on_waiting: Callable[[], None] | None = None
        """Called when calls start to wait. It must refresh the usage and then call `resume`."""
        super().__init__(entry, now, usage_row, rates)
        self.leases = TenantLeases(self.usage_row, now)

    def update(self, entry: TenantEntry) -> None:
        assert entry.namespace
        super().update(entry)
        has_moved = entry.namespace != self.namespace.prefix
        if has_moved:
            self.namespace = Namespace(entry.namespace)
        self._limits_storage = entry.limits.keys is not None or entry.limits.bytes is not None
        if not self._limits_storage and self.write_rate.limit is None:
            self.usage = None
        elif self.usage is None or has_moved:
            self.usage = Usage(len(entry.namespace))

    def admit(self, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        if (walked := self.walks.take_result()) is not None:
            return self._admit_walked(message, walked)
        if self._refreshed is None:  # otherwise the call was counted before it waited
            self.count_request(path, message)
        namespace = self.namespace
        if path == paths.ALARM and parse_request(AlarmRequest, message).action != AlarmRequest.GET:
            raise ApiError(Status(Code.PERMISSION_DENIED, "a tenant may not raise or disarm alarms"))
        rewrite = REWRITES.get(path)
        if rewrite is None:
            return self._admit_keyless(namespace, path, message)
        request = parse_request(rewrite.request_type, message)
        if path == paths.TXN and kv.is_deeply_nested(request, len(message)):
            raise self.walks.before_admission(message, self._walk_txn(message, self._refreshed))
        rewrite.prefix(namespace, request)
        strip = rewrite.strip_for(request)
        if strip is not None and (error := self.read_rate_error(path, message)):
            raise ApiError(error)
        lease_limit = self.limits.leases if path in _LEASE_OF_REPLY and not request.lease else None
        if lease_limit is not None and not self.leases.admits(lease_limit):
            raise self._limit_error("leases", lease_limit)
        growth = None
        if path in WRITES:
            charged_bytes = written_bytes(request, None if self.usage is None else self._stored_bytes)
            if (usage := self._usage_limiting(charged_bytes)) is not None:
                growth = _growth_of(usage, path, request)
            self._admit_write(charged_bytes, growth, self._refreshed)
        if lease_limit is not None:
            assert strip is not None
            strip = partial(_strip_and_report_lease, path, self.leases.grant_implicit(), strip)
        return request.SerializeToString(), self._filter_for(strip, growth)

    def _walk_txn(self, message: bytes, refreshed: bool | None) -> Walk[_WalkedTxn]:
        """The work of `admit` for each operation. It parses the request again, so that only its bytes wait."""
        basis = self._basis
        request = parse_request(TxnRequest, message)
        yield from kv.prefix_txn_in_steps(self.namespace, request)
        cost = yield from measure_txn(request, None if self.usage is None else self._stored_bytes)
        growth = None
        if (usage := self._usage_limiting(cost.written_bytes)) is not None:
            growth = Growth()
            yield from usage.add_txn(growth, request)
        return _WalkedTxn(request.SerializeToString(), cost, growth, refreshed, basis)

    @property
    def _basis(self) -> tuple[object, ...]:
        """The state on which a walk's result depends, apart from the sizes of keys."""
        return self.namespace, self.usage, self._limits_storage, self.usage and self.usage.revision is None

    def _admit_walked(self, message: bytes, walked: _WalkedTxn) -> tuple[bytes, ResponseFilter | None]:
        if walked.basis != self._basis:
            raise self.walks.before_admission(message, self._walk_txn(message, walked.refreshed))
        strip = REWRITES[paths.TXN].strip if walked.cost.may_return_keys else None
        if strip is not None and (error := self.read_rate_error(paths.TXN, message)):
            raise ApiError(error)
        self._admit_write(walked.cost.written_bytes, walked.growth, walked.refreshed)
        return walked.upstream_request, self._filter_for(strip, walked.growth)

    def _filter_for(self, strip: StripReply | None, growth: Growth | None) -> ResponseFilter | None:
        if growth is not None:
            assert self.usage is not None
            return UsageFilter(self.namespace, strip, self.read_rate.charge, self.usage, growth, self._now)
        return None if strip is None else ResponseFilter(self.namespace, strip, self.read_rate.charge)

    def _usage_limiting(self, charged_bytes: int) -> Usage | None:
        """The usage, if it limits such a write. A release must not wait for it."""
        return self.usage if self._limits_storage and charged_bytes else None

    def _admit_write(self, charged_bytes: int, growth: Growth | None, refreshed: bool | None) -> None:
        """Charges a write to the limits, or raises as `admit`. It has a growth where storage is limited."""
        if charged_bytes and self.write_rate.is_exceeded:
            raise self._limit_error("write_bytes_per_second", self.write_rate.limit)
        if growth is not None:
            assert self.usage is not None
            self._check_growth(self.usage, growth, refreshed)
            self.usage.reserve(growth)
        self.write_rate.charge(charged_bytes)

    def _stored_bytes(self, key: bytes) -> int:
        usage = self.usage
        return usage.size_of(key) if usage is not None and usage.is_watched else UNKNOWN_VALUE_BYTES

    def _admit_keyless(self, namespace: Namespace, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        limit = self.limits.leases
        if path == paths.LEASE_GRANT and limit is not None:
            request = parse_request(LeaseGrantRequest, message)
            on_end = self.leases.grant(request, limit)
            if on_end is None:
                raise self._limit_error("leases", limit)
            return request.SerializeToString(), LeaseFilter(namespace, on_end)
        if path == paths.LEASE_REVOKE and self.leases:
            lease_id = parse_request(LeaseRevokeRequest, message).ID
            return message, LeaseFilter(namespace, self.leases.revoke(lease_id))
        return message, None

    # Keys and bytes.

    def _check_growth(self, usage: Usage, growth: Growth, refreshed: bool | None) -> None:
        is_final = refreshed is not None
        if usage.revision is None or not (usage.is_watched or refreshed):
            if is_final:
                text = f'the storage usage of tenant "{self.name}" is temporarily unknown'
                raise ApiError(Status(Code.UNAVAILABLE, text))
            raise AdmissionPending(self._enqueue)
        limit = usage.exceeded_limit(growth, self.limits.keys, self.limits.bytes)
        if limit is None:
            return
        if is_final:
            raise self._limit_error(limit, getattr(self.limits, limit))
        # Recent deletes may not be counted yet, so refresh before rejecting.
        raise AdmissionPending(self._enqueue)

    def _enqueue(self, retry: Resume, _release: object = None) -> None:
        self._waiting.append(retry)
        if self.on_waiting is not None:
            self.on_waiting()

    def take_waiting(self) -> list[Resume]:
        """Takes the waiting calls, for a refresh that starts now."""
        waiting, self._waiting = self._waiting, []
        return waiting

    def resume(self, waiting: list[Resume], *, is_current: bool) -> None:
        """Retries or fails calls after a refresh. `is_current` means that the usage is current as of the refresh's
        start."""
        self._refreshed = is_current
        try:
            for retry in waiting:
                retry(None)
        finally:
            self._refreshed = None

    def fail_waiting(self, status: Status) -> None:
        for retry in self.take_waiting():
            retry(status)


class LeaseFilter(ResponseFilter):
    __slots__ = ("_on_end",)

    def __init__(self, namespace: Namespace, on_end: Callable[[int], None]) -> None:
        super().__init__(namespace, None)
        self._on_end = on_end

    def end(self, code: int) -> None:
        self._on_end(code)


class UsageFilter(ResponseFilter):
    __slots__ = ("_growth", "_now", "_revision", "_usage")

    def __init__(
        self,
        namespace: Namespace,
        strip: StripReply | None,
        charge: Callable[[int], None],
        usage: Usage,
        growth: Growth,
        now: Callable[[], float],
    ) -> None:
        super().__init__(namespace, strip, charge)
        self._usage = usage
        self._growth = growth
        self._now = now
        self._revision: int | None = None

    def reply(self, message: bytes) -> bytes:
        if self._revision is None:  # otherwise this is a later piece
            self._revision = header_revision(message) or None
        return super().reply(message)

    def end(self, code: int) -> None:
        if code in NOT_APPLIED_CODES:
            self._usage.release(self._growth)
        elif code == 0 and self._revision is not None:
            self._usage.on_acknowledged(self._growth, self._revision)
        else:
            self._usage.on_unknown(self._growth, self._now())
