"""A tenant's limits delay its releases instead of rejecting them: a lock would otherwise stay held."""

from types import SimpleNamespace

import pytest

from kvorum import errors
from kvorum.base.protocol import methods
from kvorum.base.upstream.upstream import RETRY_TIMEOUT_S
from kvorum.errors import Code
from kvorum.pb.election_pb2 import ResignRequest
from kvorum.pb.lock_pb2 import UnlockRequest
from kvorum.pb.rpc_pb2 import DeleteRangeRequest, LeaseRevokeRequest, PutRequest, TxnRequest
from kvorum.proxy.callers.resolver import Caller
from kvorum.proxy.forward.calls import with_admission
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants import tenant as tenant_module
from kvorum.proxy.tenants.keyspace_tenant import KeyspaceTenant
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from kvorum.proxy.tenants.shares import SharedRate, SharePool
from tests.fakes import Clock, Responses

RATE = 10
DELETE = (methods.DELETE_RANGE, DeleteRangeRequest(key=b"k"))
TXN = (methods.TXN, TxnRequest(success=[{"request_delete_range": {"key": b"k", "prev_kv": True}}]))
PUT = (methods.PUT, PutRequest(key=b"k"))
RELEASES = [
    DELETE,
    TXN,
    (methods.LEASE_REVOKE, LeaseRevokeRequest(ID=1)),
    (methods.UNLOCK, UnlockRequest(key=b"k")),
    (methods.RESIGN, ResignRequest(leader={"key": b"k"})),
]


class Proxy:
    """Admits one tenant's calls on virtual time."""

    def __init__(self, kind):
        self.clock, self.served, self.kind = Clock(100.0), 0, kind
        entry = self.entry(requests_per_second=RATE)
        pool = SharePool(1, self.clock.time, lambda: None)
        shared = {rate: SharedRate(rate, pool, 1) for rate in tenant_module.RATE_KINDS} if kind == "catalog" else None
        self.tenant = (PrefixTenant if kind == "prefix" else KeyspaceTenant)(entry, self.clock.time, None, shared)

    def entry(self, **limits):
        scope = {"namespace": b"a/"} if self.kind == "prefix" else {"keyspace": "a"}
        return TenantEntry(name="a", limits=Limits(**limits), **scope)

    def resolve_or_wait(self, _peer, _head):
        return Caller("", False, (), self.tenant.namespace, self.tenant)

    def serve(self, *_):
        self.served += 1

    def call(self, path, request):
        client = Responses()
        head = SimpleNamespace(path=path)
        with_admission(self, path, self.serve)(client(), head, request.SerializeToString())
        return client

    def exceed_rate(self):
        while not self.call(*PUT).responses:
            pass
        self.served = 0


@pytest.fixture(params=["prefix", "keyspace", "catalog"])
def proxy(request, monkeypatch):
    proxy = Proxy(request.param)
    monkeypatch.setattr(tenant_module, "asyncio", SimpleNamespace(get_running_loop=lambda: proxy.clock))
    return proxy


@pytest.mark.parametrize(("path", "request_"), RELEASES)
def test_releases_over_the_rate_are_served_at_the_rate(proxy, path, request_):
    clients = [proxy.call(path, request_) for _ in range(10 * RATE)]
    assert RATE <= proxy.served <= RATE + 1
    proxy.clock.advance(4)
    assert 5 * RATE - 1 <= proxy.served <= 5 * RATE + 1
    proxy.clock.advance(6)
    assert proxy.served == proxy.tenant.requests == 10 * RATE
    assert not any(client.responses for client in clients) and not any(proxy.tenant.rejections.values())
    assert not proxy.clock.running


@pytest.mark.parametrize(
    ("path", "request_"),
    [
        (methods.DELETE_RANGE, DeleteRangeRequest(key=b"a", range_end=b"b")),
        (methods.TXN, TxnRequest(success=[*TXN[1].success, {"request_put": {"key": b"k"}}])),
    ],
)
def test_other_deletes_over_the_rate_are_rejected(proxy, path, request_):
    proxy.exceed_rate()
    assert proxy.call(path, request_).responses[0][1] == Code.RESOURCE_EXHAUSTED


def test_waiting_release_is_not_starved_by_other_calls(proxy):
    proxy.exceed_rate()
    for _ in range(3):
        proxy.call(*DELETE)
    while proxy.call(*PUT).responses:
        proxy.clock.advance(0.001)
    assert proxy.served == 4 and proxy.clock.now < 100.6


def test_logins_are_served_at_the_rate_while_releases_wait(proxy):
    for _ in range(10 * RATE):
        proxy.call(*DELETE)
    proxy.clock.advance(1)
    for _ in range(RATE):
        proxy.tenant.count_request(methods.AUTHENTICATE)
    with pytest.raises(errors.ApiError) as rejected:
        proxy.tenant.count_request(methods.AUTHENTICATE)
    assert rejected.value.status.code == Code.UNAVAILABLE


@pytest.mark.parametrize("proxy", ["catalog"], indirect=True)
def test_reports_to_the_leader_count_rejected_calls_and_not_waiting_releases(proxy):
    for _ in range(10 * RATE):
        proxy.call(*DELETE)
    proxy.clock.advance(5)
    assert all(proxy.call(*PUT).responses for _ in range(3))
    for expected in (3, 0):
        ((request, _),) = proxy.tenant.read_rate.pool.take_requests(only_urgent=False)
        assert sum(report.rejected_calls for report in request.reports) == expected


def test_login_over_the_rate_does_not_take_the_token_of_a_waiting_watch(proxy):
    proxy.exceed_rate()
    proxy.tenant.create_pacer.waiting[object()] = lambda: None
    with pytest.raises(errors.ApiError) as rejected:
        proxy.tenant.count_request(methods.AUTHENTICATE)
    assert rejected.value.status.code == Code.UNAVAILABLE


def test_abandoned_releases_are_served_late_but_do_not_accumulate(proxy):
    proxy.exceed_rate()
    clients = [proxy.call(*DELETE) for _ in range(100 * RATE)]
    for client in clients:
        client.close()
    proxy.clock.advance(RETRY_TIMEOUT_S + 1)
    assert proxy.served == pytest.approx(RETRY_TIMEOUT_S * RATE, abs=2)
    assert clients[-1].responses == [(0, *errors.REQUEST_TOO_MANY_REQUESTS)]
    assert not proxy.call(*PUT).responses and not proxy.clock.running


def test_removing_the_rate_serves_waiting_releases(proxy):
    for _ in range(10 * RATE):
        proxy.call(*DELETE)
    proxy.tenant.update(proxy.entry())
    proxy.clock.advance(1 / RATE + 0.01)
    assert proxy.served == 10 * RATE


def test_health_check_over_the_rate_is_served(proxy):
    proxy.exceed_rate()
    proxy.call(methods.HEALTH_CHECK, PutRequest())
    assert proxy.served == 1


def test_release_ignores_the_read_rate_and_unknown_storage_usage(proxy):
    proxy.tenant.update(proxy.entry(read_bytes_per_second=1, keys=1))
    proxy.tenant.read_rate.charge(1000)
    proxy.call(*TXN)
    assert proxy.served == 1
    read = TxnRequest(success=[{"request_range": {"key": b"k"}}])
    assert "read_bytes_per_second" in proxy.call(methods.TXN, read).responses[0][2]
