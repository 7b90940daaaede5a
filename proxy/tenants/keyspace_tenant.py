"""Admits the calls of a tenant that has a keyspace. They are forwarded unchanged, and the members enforce its quota."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from kvorum.base.protocol import keyspaces
from kvorum.base.protocol import methods as paths
from kvorum.errors import ApiError
from kvorum.pb.rpc_pb2 import SnapshotRequest, TxnRequest
from kvorum.pb.usage_pb2 import TenantStatus, UsageRequest, UsageResponse
from kvorum.proxy.namespaces import kv
from kvorum.proxy.namespaces.calls import REWRITES, parse_request
from kvorum.proxy.namespaces.response_filter import ResponseFilter
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.rate import Rate
from kvorum.proxy.tenants.shares import SharedRate
from kvorum.proxy.tenants.tenant import PUBLIC_METHODS, READS, UNKNOWN_VALUE_BYTES, WRITES, Tenant, written_bytes
from kvorum.proxy.tenants.txn_cost import Cost, measure_txn
from kvorum.proxy.tenants.walks import Walk, Walks

_LOCKING: Final = WRITES - {paths.PUT, paths.TXN}
_MAY_RETURN_KEYS: Final = (READS & REWRITES.keys()) | {paths.TIME_TO_LIVE, paths.PUT, paths.DELETE_RANGE}

_METERED: Final[dict[str, tuple[Any, Callable[[Any], bool]]]] = {
    **{path: (REWRITES[path].request_type, REWRITES[path].may_return_keys) for path in _MAY_RETURN_KEYS},
    **{path: (REWRITES[path].request_type, lambda _request: False) for path in _LOCKING},
    paths.SNAPSHOT: (SnapshotRequest, lambda _request: True),
}
"""The calls that count toward a keyspace's byte rates: the request type, and whether the response may contain keys."""

_STATUS_REQUEST: Final = UsageRequest(key=b"\0", status=True)


def _unknown_value_bytes(_key: bytes) -> int:
    """The proxy does not track the sizes of a keyspace's values."""
    return UNKNOWN_VALUE_BYTES


class KeyspaceTenant(Tenant):
    """A tenant from the namespaces file or a catalog. The rates of one from a catalog hold across all proxies."""

    allowed_methods = keyspaces.METHODS | PUBLIC_METHODS

    walks: Walks[Cost]

    @property
    def shared_rates(self) -> list[SharedRate]:
        return [rate for rate in self.rates.values() if isinstance(rate, SharedRate)]

    def update(self, entry: TenantEntry) -> None:
        assert entry.keyspace
        super().update(entry)
        self.keyspace = entry.keyspace

    def admit(self, path: str, message: bytes) -> tuple[bytes, ResponseFilter | None]:
        if (cost := self.walks.take_result()) is not None:  # The call was counted before it was measured.
            return message, self._charge(path, message, cost)
        self.count_request(path, message)
        metering = _METERED.get(path)
        if metering is None:
            return message, None
        request = parse_request(metering[0], message)
        if path == paths.USAGE and request == _STATUS_REQUEST:  # It reads no keys, so it works beyond the read limit.
            return message, LimitsReport(self.limits)
        if path == paths.TXN and kv.is_deeply_nested(request, len(message)):
            if self.read_rate.limit is None and self.write_rate.limit is None:  # an estimate will do
                return message, self._charge(path, message, Cost(len(message), may_return_keys=True))
            raise self.walks.before_admission(message, self._measure(message))
        size_bytes = written_bytes(request, self._stored_bytes) if path in WRITES else 0
        return message, self._charge(path, message, Cost(size_bytes, metering[1](request)))

    def _measure(self, message: bytes) -> Walk[Cost]:
        """It parses the request again, so that only its bytes wait."""
        return (yield from measure_txn(TxnRequest.FromString(message), self._stored_bytes))

    @property
    def _stored_bytes(self) -> Callable[[bytes], int] | None:
        return _unknown_value_bytes if self.write_rate.limit else None

    def _charge(self, path: str, message: bytes, cost: Cost) -> ResponseFilter | None:
        """Charges a call to the byte rates, and returns the filter that charges its response. Raises ApiError."""
        if cost.may_return_keys and (error := self.read_rate_error(path, message)):
            raise ApiError(error)
        if cost.written_bytes:
            if self.write_rate.is_exceeded:
                raise self._limit_error("write_bytes_per_second", self.write_rate.limit)
            self.write_rate.charge(cost.written_bytes)
        return ReadMeter(self.read_rate) if cost.may_return_keys else None


class ReadMeter(ResponseFilter):
    """Charges each response to the read rate."""

    __slots__ = ("_rate",)

    def __init__(self, rate: Rate) -> None:
        self._strip = None
        self._rate = rate

    def reply(self, message: bytes) -> bytes:
        self._rate.charge(len(message))
        return message


class LimitsReport(ResponseFilter):
    """Adds the limits that this proxy enforces to a tenant's status. The namespaces file may have set them."""

    __slots__ = ("_limits",)

    def __init__(self, limits: Limits) -> None:
        self._strip = None
        self._limits = limits

    def reply(self, message: bytes) -> bytes:
        response, limits = UsageResponse.FromString(message), self._limits
        if response.HasField("status"):
            response.status.limits.CopyFrom(
                TenantStatus.Limits(
                    requests_per_second=limits.requests_per_second,
                    write_bytes_per_second=limits.write_bytes_per_second,
                    read_bytes_per_second=limits.read_bytes_per_second,
                    watches=limits.watches,
                )
            )
        return response.SerializeToString()
