"""Calls that an inactive cluster rejects, through a transport and a proxy's relays, with scripted members."""

import asyncio
from unittest.mock import patch

import pytest

from kvorum.base.protocol.methods import LOCK, PUT, RANGE, WATCH
from kvorum.base.upstream import standby
from kvorum.base.wire.admission.accounts import CALL_BYTES
from kvorum.errors import IS_FROZEN, IS_REPLICA, Code
from kvorum.pb.lock_pb2 import LockRequest
from tests.proxy.fake_member import StreamResult, call_upstream, with_members
from tests.proxy.harness import running_front
from tests.waiting import poll_until


def reject(member, status):
    member.on_call = lambda call, path, message: call.fail(*status)


@with_members(2)
async def test_write_rejected_by_frozen_cluster_is_resent_once_after_replica_promotion(upstream, source, replica):
    reject(source, IS_FROZEN)
    reject(replica, IS_REPLICA)
    watch = StreamResult()
    upstream.open(WATCH, watch)
    write = asyncio.create_task(call_upstream(upstream, PUT))
    await poll_until(lambda: replica.calls.count(RANGE) > 1)
    with patch.object(standby, "DRAIN_S", 0.01):
        replica.on_call = replica.reply
        assert await write == (0, replica.address.encode() + b" x")
    assert (source.calls.count(PUT), replica.calls.count(PUT)) == (1, 1)
    assert await watch.end == (Code.UNAVAILABLE, "another cluster is active")


@pytest.mark.slow
@with_members(1)
async def test_write_to_unpromoted_replica_returns_the_rejection_before_its_deadline(upstream, replica):
    await call_upstream(upstream, RANGE)
    reject(replica, IS_REPLICA)
    assert await call_upstream(upstream, PUT, timeout_s=1) == (Code.UNAVAILABLE, IS_REPLICA.message.encode())


@pytest.mark.slow
@with_members(1)
async def test_burst_of_large_writes_outlasts_a_frozen_cluster(upstream, source):
    reject(source, IS_FROZEN)
    writes = [asyncio.create_task(call_upstream(upstream, PUT, bytes(1 << 20))) for _ in range(40)]
    await poll_until(lambda: len(upstream.search._held) == 40 or any(write.done() for write in writes))
    source.on_call = lambda call, path, message: call.reply(b"")
    assert [code for code, _ in await asyncio.gather(*writes)] == [Code.OK] * 40


@with_members(1)
async def test_client_is_charged_for_its_held_write_even_after_it_has_left_the_proxy(upstream, source):
    for size_bytes in (10, 10_000, 1 << 20):
        reject(source, IS_FROZEN)
        async with running_front(upstream) as front:
            call = front.channel.open(PUT, StreamResult())
            call.send(bytes(size_bytes))
            call.half_close()
            await poll_until(lambda: upstream.search._held)
            account = front.server.clients[0].connection.gate.account
        assert account.size_bytes >= max(size_bytes, CALL_BYTES)
        source.on_call = lambda call, path, message: call.reply(b"")
        await poll_until(lambda account=account: not account.size_bytes)


@with_members(1)
async def test_cancelled_write_to_frozen_cluster_is_not_retried(upstream, source):
    async def write():
        await upstream.call_awaitable(PUT, b"", (), upstream.now(), None)

    reject(source, IS_FROZEN)
    cancelled, other = asyncio.create_task(write()), asyncio.create_task(write())
    await poll_until(lambda: RANGE in source.calls)
    await poll_until(lambda: len(upstream.search._held) == 2)
    cancelled.cancel()
    await poll_until(lambda: len(upstream.search._held) == 1)
    source.on_call = source.reply
    await other
    assert cancelled.cancelled()
    assert source.calls.count(PUT) == 3


@with_members(3)
async def test_member_list_update_keeps_endpoints_of_the_standby_cluster(upstream, source, removed, replica):
    reject(replica, IS_REPLICA)
    results = asyncio.Queue()
    upstream.search.merge_with_standby([source.endpoint], results.put_nowait)
    assert await results.get() == (source.endpoint, replica.endpoint)
    upstream.search.merge_with_standby([replica.endpoint], results.put_nowait)
    assert await results.get() == (source.endpoint, removed.endpoint, replica.endpoint)


async def rejected_lock(front, source, lease):
    observer = StreamResult()
    call = front.channel.open(LOCK, observer)
    call.send(LockRequest(name=b"a", lease=lease).SerializeToString())
    call.half_close()
    await poll_until(lambda: source.recorders and source.recorders[0].messages)
    source.streams[0].end(*IS_FROZEN)
    return observer


@with_members(1)
async def test_lock_without_lease_is_not_retried_after_frozen_rejection(upstream, source):
    async with running_front(upstream) as front:
        assert await (await rejected_lock(front, source, 0)).end == IS_FROZEN


@with_members(1)
async def test_lock_with_lease_is_retried_after_frozen_rejection(upstream, source):
    async with running_front(upstream) as front:
        await rejected_lock(front, source, 7)
        await poll_until(lambda: len(source.recorders) == 2 and source.recorders[1].messages)
        assert source.recorders[1].messages == source.recorders[0].messages
