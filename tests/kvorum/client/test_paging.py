"""Paged reads against a tenant's read rate, on virtual time."""

import asyncio
import random
from contextlib import closing
from types import SimpleNamespace

import pytest

from kvorum import Busy
from kvorum.base.tenancy.limit_errors import over_limit_text
from kvorum.client import interfaces
from kvorum.client.calls.kv import iter_pages
from kvorum.errors import Code
from kvorum.pb import mvcc_pb2 as mvcc
from kvorum.pb import rpc_pb2 as rpc
from tests.kvorum.tools.replication.simulated_loop import SimulatedLoop

RATE = 100_000
TIMEOUT_S = 5.0


class Tenant:
    """A core whose reads are charged afterwards, with a burst of one second, as at a proxy."""

    def __init__(self, keys, value_bytes, *, rate=RATE, round_trip_s=0.01, seed=0):
        self.items = [mvcc.KeyValue(key=b"%06d" % number, value=bytes(value_bytes)) for number in range(keys)]
        self.rate, self.round_trip_s, self.random = rate, round_trip_s, random.Random(seed)
        self.paid_at = 0.0
        self.requests = 0

    def resolve_timeout(self, timeout):
        return TIMEOUT_S if timeout is ... else timeout

    async def sleep_with_jitter(self, seconds):
        await asyncio.sleep(seconds * self.random.uniform(0.5, 1.0))

    async def call(self, _method, request, timeout):
        assert 0 < timeout <= TIMEOUT_S
        self.requests += 1
        now = asyncio.get_running_loop().time()
        is_exceeded = self.paid_at >= now + 1
        await asyncio.sleep(self.round_trip_s / 2)
        if not is_exceeded:
            start = int(request.key[:6]) + 1 if request.key else 0
            end = start + request.limit
            reply = rpc.RangeResponse(kvs=self.items[start:end], more=end < len(self.items))
            self.paid_at = max(self.paid_at, now) + reply.ByteSize() / self.rate
        await asyncio.sleep(self.round_trip_s / 2)
        if is_exceeded:
            raise Busy(over_limit_text("a", "read_bytes_per_second", self.rate), Code.RESOURCE_EXHAUSTED)
        return reply


@pytest.fixture
def loop(monkeypatch):
    with closing(SimulatedLoop()) as loop:
        monkeypatch.setattr(interfaces, "time", SimpleNamespace(monotonic=loop.time))
        yield loop


def scan(loop, tenant, readers=1, timeout=...):
    async def read_all():
        keys = [item.key async for page in iter_pages(tenant, (b"", b"\0"), timeout=timeout) for item in page.items]
        assert keys == [item.key for item in tenant.items]

    async def main():
        await asyncio.gather(*(read_all() for _ in range(readers)))

    loop.run_until_complete(main())


@pytest.mark.parametrize("round_trip_s", [0.01, 0.4])
@pytest.mark.parametrize(("keys", "value_bytes"), [(1200, 800), (1001, 700), (1001, 5000), (10_000, 100)])
def test_only_reader_completes_at_about_the_rate(loop, keys, value_bytes, round_trip_s):
    scan(loop, Tenant(keys, value_bytes, round_trip_s=round_trip_s))
    assert loop.time() < 1.5 * keys * value_bytes / RATE


@pytest.mark.parametrize("seed", range(5))
def test_concurrent_readers_all_complete(loop, seed):
    scan(loop, Tenant(3000, 90, seed=seed), readers=4)


@pytest.mark.parametrize(("keys", "requests"), [(0, 1), (500, 1), (10_000, 11)])
def test_requests_below_the_rate(loop, keys, requests):
    tenant = Tenant(keys, 10, rate=10**9)
    scan(loop, tenant)
    assert tenant.requests == requests


def test_debt_of_other_readers_raises_busy_within_the_timeout(loop):
    tenant = Tenant(1000, 10)
    tenant.paid_at = 60.0
    with pytest.raises(Busy):
        scan(loop, tenant)
    assert TIMEOUT_S - 1 < loop.time() <= TIMEOUT_S


def test_timeout_of_the_scan_itself_is_not_extended(loop):
    with pytest.raises(Busy):
        scan(loop, Tenant(1001, 5000), timeout=2.0)
    assert loop.time() < 2.1
