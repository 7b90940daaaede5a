"""The unary calls and lease renewals of clients."""

from __future__ import annotations

import asyncio
from math import inf

from kvorum.base.protocol import methods
from kvorum.base.wire.client import RpcError
from kvorum.client import api
from kvorum.errors import Status
from kvorum.pb import rpc_pb2 as rpc
from kvorum.pb.lock_pb2 import LockRequest, LockResponse, UnlockRequest, UnlockResponse
from tests.linearizability.history import Operation, Session
from tests.linearizability.replay import Replay
from tests.sim.proxy.clients import SECRET, Client

BUSY, QUIET, BULK = b"k", b"q", b"b"
"""Prefixes of keys: written often, never, and in large revisions."""

GRANT_S = 1.5
LOCK_NAME = b"lock"
LOCK = api.Method(methods.LOCK, LockRequest, LockResponse)
UNLOCK = api.Method(methods.UNLOCK, UnlockRequest, UnlockResponse)


def end_of(prefix: bytes) -> bytes:
    return bytes((prefix[0] + 1,))


async def read_and_write(client: Client) -> None:
    random = client.random
    while True:
        await client.think(0.5)
        prefix = random.choice((BUSY, BUSY, BUSY, SECRET))
        key, draw = b"%s%d" % (prefix, random.randrange(3)), random.random()
        if draw < 0.45:
            kind, method, request = "put", api.PUT, rpc.PutRequest(key=key, value=client.unique_value())
        elif draw < 0.55:
            kind, method, request = "delete", api.DELETE_RANGE, rpc.DeleteRangeRequest(key=key)
        elif draw < 0.65:
            kind, method, request = "get", api.RANGE, rpc.RangeRequest(key=key, serializable=random.random() < 0.5)
        else:
            key = random.choice((prefix, prefix, QUIET, BULK))
            kind, method, request = "list", api.RANGE, rpc.RangeRequest(key=key, range_end=end_of(key))
        if isinstance(await client.call(method, request, key=key), method.reply):
            client.world.counts[kind] += 1


async def write_without_waiting(client: Client, seconds: float) -> None:
    """So that the proxy holds some of these writes when an outage ends."""
    async with asyncio.TaskGroup() as tasks:
        for _ in range(10):
            tasks.create_task(client.call(api.PUT, rpc.PutRequest(key=BUSY, value=client.unique_value()), key=BUSY))
            await asyncio.sleep(seconds / 10)


async def hold_leases(client: Client) -> None:
    """Attaches a key or a lock to each lease, renews it for a while, and then revokes or abandons it."""
    random = client.random
    while True:
        await client.think(0.5)
        lease = await client.call(api.LEASE_GRANT, rpc.LeaseGrantRequest(TTL=random.randint(2, 4)))
        if not isinstance(lease, rpc.LeaseGrantResponse):
            continue
        async with asyncio.TaskGroup() as tasks:
            renewals = tasks.create_task(_renew(client, lease))
            if random.random() < 0.6:
                await _lock(client, lease.ID)
            else:
                key = b"%s-%s" % (BUSY, client.name.encode())
                await client.call(
                    api.PUT, rpc.PutRequest(key=key, value=client.unique_value(), lease=lease.ID), key=key
                )
                await asyncio.sleep(random.uniform(0, 2 * lease.TTL))
            renewals.cancel()
        if random.random() < 0.5:
            await client.call(api.LEASE_REVOKE, rpc.LeaseRevokeRequest(ID=lease.ID))


async def _renew(client: Client, lease: rpc.LeaseGrantResponse) -> None:
    world, request, stream = client.world, rpc.LeaseKeepAliveRequest(ID=lease.ID), None
    try:
        while True:
            await asyncio.sleep(lease.TTL / 4)
            began_s = world.now_s
            if stream is None:
                route, opened_s = client.route(), began_s
                stream = route.channel.stream(methods.KEEP_ALIVE, client.metadata)
            try:
                await stream.send(request.SerializeToString())
                message = await stream.read(client.loop.time() + lease.TTL / 2)
            except RpcError as error:
                client.check_failure("a renewal", Status(error.code, error.text), b"", opened_s)
                stream = None
            except TimeoutError:
                if client.is_undisturbed(began_s):
                    world.fail(client.name, "a renewal has no response")
                stream.cancel()
                stream = None
            else:
                response = rpc.LeaseKeepAliveResponse.FromString(message)
                world.count(client.name, "renewal", f"of {lease.ID:x}: {response.TTL} s")
                client.check_success("a renewal", b"", began_s, route)
                operation = Operation(began_s, world.now_s, Session(0, 0), request, response)
                client.keyspace.history.operations.append(operation)
    finally:
        if stream is not None:
            stream.cancel()


async def _lock(client: Client, lease: int) -> None:
    """The checker learns of the key's creation and deletion as writes with an unknown outcome."""
    keyspace, key = client.keyspace, b"%s/%x" % (LOCK_NAME, lease)
    # A proxy may retry the call after each of two moves. Each attempt writes the key, and may delete it.
    for write in (rpc.PutRequest(key=key, lease=lease), rpc.DeleteRangeRequest(key=key)) * 3:
        keyspace.history.operations.append(Operation(client.world.now_s, inf, Session(0, 0), write, None))
    request = LockRequest(name=LOCK_NAME, lease=lease)
    async with asyncio.TaskGroup() as tasks:
        watchdog = tasks.create_task(_require_grant(client, key))
        outcome = await client.call(LOCK, request, recorded=False, timeout_s=60)
        watchdog.cancel()
    if isinstance(outcome, LockResponse):
        client.world.counts["lock"] += 1
        keyspace.locks.append((key, keyspace.revision))
        await client.think(0.3)
        await client.call(UNLOCK, UnlockRequest(key=key), recorded=False)


async def _require_grant(client: Client, key: bytes) -> None:
    """Fails the run if the call still waits although its key has been first for a while."""
    was_first = False
    while True:
        since_s = client.world.now_s
        await asyncio.sleep(GRANT_S)
        is_first = lock_holder(Replay(client.keyspace.history.revisions), client.keyspace.revision) == key
        if was_first and is_first and client.is_undisturbed(since_s):
            client.world.fail(client.name, f"{key!r} is first, but has not acquired the lock")
        was_first = is_first


def lock_holder(replay: Replay, revision: int) -> bytes | None:
    contenders = replay.range_at(LOCK_NAME, end_of(LOCK_NAME), revision)
    return min(contenders, key=lambda kv: kv.create_revision).key if contenders else None
