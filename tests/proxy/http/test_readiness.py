"""What a proxy waits for when it starts."""

import asyncio

import pytest

from kvorum import errors
from kvorum.proxy.metrics.workers import READY_WORKERS, WorkerMetrics
from tests import virtual_time
from tests.proxy.fake_member import with_members

pytestmark = pytest.mark.slow


@with_members(2)
async def test_first_endpoint_is_the_active_one_even_if_it_is_slow(upstream, standby, active):
    standby.on_call = lambda call, *_: call.fail(*errors.IS_REPLICA)
    active.on_call = lambda *call: asyncio.get_running_loop().call_later(3, active.reply, *call)
    await upstream.search.choose_first_endpoint()
    assert upstream.endpoints.current == active.endpoint


@with_members(2)
async def test_unresponsive_first_endpoint_is_skipped(upstream, silent, healthy):
    silent.on_call = silent.hold
    await asyncio.wait_for(upstream.search.choose_first_endpoint(), 1)
    assert upstream.endpoints.current == healthy.endpoint


def test_proxy_is_ready_only_when_all_workers_are():
    values = {READY_WORKERS: 1}

    async def metrics():
        return values

    async def scenario():
        workers = WorkerMetrics(None, 0, 2, dict)
        workers.metrics = metrics
        assert not await workers.wait_until_ready()
        asyncio.get_running_loop().call_later(0.5, values.update, {READY_WORKERS: 2})
        assert await workers.wait_until_ready()

    virtual_time.run(scenario, "uvloop")
