"""Limits on bytes per second and on leases, across two workers."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from google.protobuf.message import Message

from kvorum.base.protocol.methods import (
    CAMPAIGN,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    LOCK,
    PUT,
    RANGE,
    RANGE_STREAM,
    TXN,
)
from kvorum.client.exceptions import error_from_status
from kvorum.client.recipes.protocol import SESSION_TTL_S
from kvorum.errors import ApiError, Code
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.election_pb2 import CampaignRequest, CampaignResponse
from kvorum.pb.lock_pb2 import LockRequest, LockResponse
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.leases import POLL_INTERVAL_S, check_leases_forever
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.prefix.usage import UNKNOWN_OUTCOME_S
from kvorum.proxy.tenants.shared_usage import SharedUsage
from tests.fakes import Clock
from tests.node.apply.fakes import LogCapture
from tests.proxy.fakes import running_upstream

Workers = Callable[..., list[PrefixTenant]]
LARGE_PUT = rpc.PutRequest(key=b"k", value=bytes(10_000))
GRANT = rpc.LeaseGrantRequest(TTL=60)


def entry(**limits: int) -> TenantEntry:
    return TenantEntry(name="a", namespace=b"a/", default=True, limits=Limits(**limits))


@pytest.fixture
def clock() -> Iterator[Clock]:
    with running_upstream(Clock(100.0)) as upstream:
        yield upstream.clock


@pytest.fixture
def workers(tmp_path: Path, clock: Clock) -> Iterator[Workers]:
    opened = [SharedUsage(str(tmp_path / "tenants"), index, 2) for index in range(2)]
    yield lambda **limits: [PrefixTenant(entry(**limits), clock.time, shares.row("a")) for shares in opened]
    for shares in opened:
        shares.close()


def admits(tenant: PrefixTenant, path: str, request: Message, reply: bytes = b"", code: int = 0) -> bool:
    try:
        _, response_filter = tenant.admit(path, request.SerializeToString())
    except ApiError as error:
        assert error.status.code == Code.RESOURCE_EXHAUSTED
        return False
    if response_filter is not None:
        response_filter.filter_unary(code, "", reply)
    return True


@pytest.mark.parametrize(
    ("path", "write"),
    [(PUT, LARGE_PUT), (TXN, rpc.TxnRequest(failure=[{"request_txn": {"success": [{"request_put": LARGE_PUT}]}}]))],
)
def test_rewriting_one_key_is_limited_by_write_rate(workers: Workers, clock: Clock, path: str, write: Message) -> None:
    tenants = workers(write_bytes_per_second=5000)
    for step in range(1000):
        admits(tenants[step % 2], path, write)
        clock.advance(0.1)
    assert 500_000 <= sum(tenant.write_rate.total_bytes for tenant in tenants) <= 500_000 + 5000 + 10_010


def test_a_tenant_over_its_write_rate_may_read_and_delete(workers: Workers) -> None:
    tenant, _ = workers(write_bytes_per_second=10)
    assert [admits(tenant, PUT, LARGE_PUT) for _ in range(2)] == [True, False]
    assert tenant.rejections["write_bytes_per_second"] == 1
    assert admits(tenant, RANGE, rpc.RangeRequest(key=b"k"))
    assert admits(tenant, DELETE_RANGE, rpc.DeleteRangeRequest(key=b"k"))
    assert admits(tenant, TXN, rpc.TxnRequest(success=[{"request_delete_range": {"key": b"k"}}]))
    tenant.update(entry(write_bytes_per_second=20))
    assert admits(tenant, PUT, LARGE_PUT), "a new limit clears the debt"


@pytest.mark.parametrize("keys", [None, 5])
def test_ignore_value_put_is_charged_for_existing_value(workers: Workers, keys: int | None) -> None:
    tenant, _ = workers(write_bytes_per_second=5000, keys=keys)
    assert tenant.usage is not None
    tenant.usage.begin_listing()
    tenant.usage.on_page([KeyValue(key=b"a/k", value=bytes(10_000))])
    tenant.usage.end_listing(2)
    tenant.usage.is_watched = True
    assert [admits(tenant, PUT, rpc.PutRequest(key=b"k", ignore_value=True)) for _ in range(2)] == [True, False]


def test_reads_are_rejected_until_large_reply_is_paid_off(workers: Workers, clock: Clock) -> None:
    first, second = workers(read_bytes_per_second=1000)
    get = rpc.RangeRequest(key=b"k")
    assert admits(
        first, RANGE, get, rpc.RangeResponse(kvs=[{"key": b"a/k", "value": bytes(10_000)}]).SerializeToString()
    )
    clock.advance(8.9)
    assert not admits(second, RANGE, get)
    assert not admits(second, RANGE_STREAM, get)
    assert not admits(second, TXN, rpc.TxnRequest(success=[{"request_range": get}]))
    assert admits(second, PUT, LARGE_PUT)
    clock.advance(0.2)
    assert admits(second, RANGE, get)


class FakeCluster:
    """Responds to the lease checks: every lease has `ttl_s` left."""

    def __init__(self, tenants: list[PrefixTenant], clock: Clock, ttl_s: int) -> None:
        self.ttl_s = ttl_s
        self.status = (0, "")
        self.checked_leases: list[int] = []
        leases = [tenant.leases for tenant in tenants]
        self._task = asyncio.create_task(check_leases_forever(lambda: leases, self, LogCapture().logger))
        clock.advance(0)

    async def call(self, _method: object, request: rpc.LeaseTimeToLiveRequest) -> rpc.LeaseTimeToLiveResponse:
        self.checked_leases.append(request.ID)
        await asyncio.sleep(0)
        if self.status[0]:
            raise error_from_status(*self.status)
        return rpc.LeaseTimeToLiveResponse(TTL=self.ttl_s)


def test_lease_limit_counts_in_flight_grants_but_not_failed_or_revoked(workers: Workers) -> None:
    first, second = workers(leases=2)
    first.admit(LEASE_GRANT, GRANT.SerializeToString())
    assert admits(second, LEASE_GRANT, GRANT, code=Code.OUT_OF_RANGE)
    assert admits(second, LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=60))
    assert not admits(first, LEASE_GRANT, GRANT)
    assert admits(second, LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=7))
    assert admits(first, LEASE_GRANT, GRANT)


def test_failed_duplicate_grant_keeps_lease_counted(workers: Workers) -> None:
    tenant, _ = workers(leases=1)
    for code in (0, Code.FAILED_PRECONDITION):
        assert admits(tenant, LEASE_GRANT, rpc.LeaseGrantRequest(ID=7, TTL=60), code=code)
    assert not admits(tenant, LEASE_GRANT, GRANT)


def test_lease_counts_until_cluster_reports_it_expired(workers: Workers, clock: Clock) -> None:
    tenant, _ = tenants = workers(leases=1)
    cluster = FakeCluster(tenants, clock, 60)
    assert admits(tenant, LEASE_GRANT, GRANT)
    clock.advance(150)
    assert (len(tenant.leases), len(cluster.checked_leases)) == (1, 2)
    cluster.ttl_s, cluster.status = -1, (Code.UNAVAILABLE, "no member")
    clock.advance(60)
    assert len(tenant.leases) == 1
    cluster.status = (0, "")
    clock.advance(POLL_INTERVAL_S)
    assert admits(tenant, LEASE_GRANT, GRANT)


def test_rejected_grant_makes_all_workers_recheck_their_leases(workers: Workers, clock: Clock) -> None:
    first, second = tenants = workers(leases=1)
    FakeCluster(tenants, clock, -1)
    assert admits(first, LEASE_GRANT, GRANT)
    assert not admits(second, LEASE_GRANT, GRANT)
    clock.advance(POLL_INTERVAL_S)
    assert admits(second, LEASE_GRANT, GRANT)


def test_a_grant_with_an_unknown_outcome_counts_while_it_may_be_applied(workers: Workers, clock: Clock) -> None:
    tenant, _ = tenants = workers(leases=1)
    cluster = FakeCluster(tenants, clock, -1)
    assert admits(tenant, LEASE_GRANT, GRANT, code=Code.DEADLINE_EXCEEDED)
    for _ in range(int(UNKNOWN_OUTCOME_S)):
        assert not admits(tenant, LEASE_GRANT, GRANT)
        clock.advance(1)
    assert admits(tenant, LEASE_GRANT, GRANT)
    assert len(cluster.checked_leases) == 1 and cluster.checked_leases[0] > 0


def test_ignore_value_put_of_unknown_size_is_charged_as_large(workers: Workers) -> None:
    tenant, _ = workers(write_bytes_per_second=1_000_000)
    assert [admits(tenant, PUT, rpc.PutRequest(key=b"k", ignore_value=True)) for _ in range(2)] == [True, False]


@pytest.mark.parametrize(
    ("path", "request_type", "reply"),
    [
        (LOCK, LockRequest, LockResponse(key=b"a/x/1f")),
        (CAMPAIGN, CampaignRequest, CampaignResponse(leader={"name": b"a/x", "key": b"a/x/1f", "lease": 31})),
    ],
)
def test_implicit_lock_and_campaign_leases_count_toward_limit(
    workers: Workers, clock: Clock, path: str, request_type: type[Message], reply: Message
) -> None:
    first, second = tenants = workers(leases=1)
    FakeCluster(tenants, clock, -1)
    assert admits(first, path, request_type(name=b"x"), reply.SerializeToString())
    assert not admits(second, path, request_type(name=b"x"))
    assert admits(second, path, request_type(name=b"x", lease=31), reply.SerializeToString())
    assert admits(first, LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=31))
    assert admits(first, path, request_type(name=b"x"), code=Code.CANCELLED)
    clock.advance(SESSION_TTL_S - POLL_INTERVAL_S)
    assert not admits(first, LEASE_GRANT, GRANT)
    clock.advance(2 * POLL_INTERVAL_S)
    assert admits(first, LEASE_GRANT, GRANT)
