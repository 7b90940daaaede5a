"""Watch creates over a tenant's request rate are delayed, because clients treat a rejected create as final."""

import pytest

from kvorum.base.protocol.methods import AUTHENTICATE, RANGE
from kvorum.errors import ApiError, Code
from kvorum.proxy.settings.namespaces_file import Limits, TenantEntry
from kvorum.proxy.tenants.prefix.tenant import PrefixTenant
from tests.proxy.watch.assembly import ProxyWorld


def entry(rate):
    return TenantEntry(name="acme", namespace=b"acme/", limits=Limits(requests_per_second=rate))


@pytest.fixture
def world():
    world = ProxyWorld(prefix=b"acme/")
    world.tenant = PrefixTenant(entry(10), world.clock.time)
    return world


def with_creates(world, count):
    client = world.open()
    for _ in range(count):
        client.create()
    world.settle()
    return client


def test_creates_over_the_rate_are_delayed_in_order(world):
    client = with_creates(world, 40)
    client.cancel(39)
    replies = client.take()
    assert len(replies) == 10 and not client.reading
    world.pass_time(1)
    replies += client.take()
    assert 18 <= len(replies) <= 21
    world.pass_time(3)
    replies += client.take()
    assert [(reply.watch_id, reply.canceled) for reply in replies] == [*((id_, False) for id_ in range(40)), (39, True)]
    assert client.reading and world.tenant.watches == 39


def test_delayed_creates_do_not_consume_unary_request_rate(world):
    with_creates(world, 40)
    for _ in range(10):
        world.tenant.admit(RANGE, b"")


def test_delayed_creates_are_served_round_robin_skipping_closed_streams(world):
    busy, closed, quiet = with_creates(world, 100), with_creates(world, 100), with_creates(world, 1)
    closed.handler.on_cancel(None)
    world.pass_time(0.5)
    assert [reply.canceled for reply in quiet.take()] == [False]
    assert not closed.take() and world.tenant.watches == len(busy.take()) + 1


def test_removing_the_limit_releases_delayed_creates(world):
    world.tenant.update(entry(0.001))
    client = with_creates(world, 40)
    world.tenant.update(entry(None))
    world.pass_time(1.1)
    assert [reply.canceled for reply in client.take()] == [False] * 40


def test_login_over_the_rate_is_retriable(world):
    """clientv3 logs in before it reopens a stream, and ends all its watches unless that fails with UNAVAILABLE."""
    for _ in range(20):  # the allowances of requests and of new watches
        world.tenant.count_request(AUTHENTICATE)
    with pytest.raises(ApiError, match="requests_per_second is 10") as rejected:
        world.tenant.count_request(AUTHENTICATE)
    assert rejected.value.status.code == Code.UNAVAILABLE
