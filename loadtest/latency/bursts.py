"""Bursts on three members with mTLS and authentication, and the latency of a client's puts during them.

leases COUNT    leases that expire within one second
delete COUNT    one delete of that many keys, under 21 watches of different ranges
"""

import argparse
import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager

from kvorum import AsyncClient
from kvorum.client import api
from kvorum.pb.rpc_pb2 import PutRequest, RequestOp, TxnRequest, WatchCreateRequest
from loadtest import options
from loadtest.harness.launcher import Kind
from loadtest.harness.secure_cluster import PASSWORD, SecureCluster, running_secure_cluster
from loadtest.latency.case import Case, Latencies, Row, Rows

TIMEOUT_S = 600
WATCHES = 21
TXN_PUTS = 100


def key(number: int) -> bytes:
    return b"burst/%08d" % number


async def for_each(numbers: Iterable[int], call: Callable[[int], Awaitable[object]], in_flight: int) -> None:
    remaining = iter(numbers)

    async def work() -> None:
        for number in remaining:
            await call(number)

    await asyncio.gather(*(work() for _ in range(in_flight)))


@asynccontextmanager
async def timed_puts(client: AsyncClient) -> AsyncIterator[Latencies]:
    """Writes one key at a time during the block, and collects the latencies."""
    latencies = Latencies()
    done = asyncio.Event()

    async def write() -> None:
        while not (latencies.samples_s and done.is_set()):
            started = time.monotonic()
            await client.put("probe", "")
            latencies.samples_s.append(time.monotonic() - started)
            await asyncio.sleep(0.01)

    writer = asyncio.create_task(write())
    yield latencies
    done.set()
    await writer


async def expire_leases(client: AsyncClient, count: int) -> list[Row]:
    expiry = time.monotonic() + 8 + count / 2000

    async def grant(number: int) -> None:
        ttl_s = round(expiry - time.monotonic())
        if ttl_s < 2:
            raise TimeoutError("the leases could not be granted before their common expiry")
        await client.put(key(number), "", lease=await client.grant_lease(ttl_s))

    await for_each(range(count), grant, 128)
    while await client.count(prefix="burst/") == count:
        await asyncio.sleep(0.02)
    started = time.monotonic()
    async with timed_puts(client) as puts:
        while await client.count(prefix="burst/"):
            await asyncio.sleep(0.1)
    elapsed_s = time.monotonic() - started
    revoked = f"{elapsed_s:.1f} s: {count / elapsed_s:.0f} a second"
    return [(f"{count} leases revoked", revoked), ("put meanwhile", puts)]


async def delete_range(client: AsyncClient, count: int) -> list[Row]:
    async def fill(first: int) -> None:
        puts = [PutRequest(key=key(number), value=b"value") for number in range(first, min(count, first + TXN_PUTS))]
        await client.call(api.TXN, TxnRequest(success=[RequestOp(request_put=put) for put in puts]))

    async def receive(first: int) -> None:
        events = 0
        while events < count - first:
            events += len((await streams[first].next()).events)

    await for_each(range(0, count, TXN_PUTS), fill, 8)
    streams = [client.watch_replies(WatchCreateRequest(key=key(n), range_end=key(count))) for n in range(WATCHES)]
    await asyncio.gather(*(stream.open() for stream in streams))
    watches = asyncio.gather(*map(receive, range(WATCHES)))
    started = time.monotonic()
    (outcome,) = await asyncio.gather(client.delete(prefix="burst/"), return_exceptions=True)
    response = f"after {time.monotonic() - started:.1f} s: {outcome!r}"  # it may outlast the member's request timeout
    await watches
    return [("delete", response), (f"all events at {WATCHES} watches", f"after {time.monotonic() - started:.1f} s")]


BURSTS = {"leases": expire_leases, "delete": delete_range}


async def run(cluster: SecureCluster, burst: str, count: int) -> list[Row]:
    client = AsyncClient(cluster.addresses, tls=cluster.tls, user="root", password=PASSWORD, timeout=TIMEOUT_S)
    async with client, asyncio.timeout(TIMEOUT_S):
        return await BURSTS[burst](client, count)


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("burst", choices=BURSTS)
    parser.add_argument("count", type=options.bounded_int(1))
    options.add_kind(parser)


def measure(kind: Kind, args: argparse.Namespace) -> Rows:
    with running_secure_cluster({}, kind=kind) as cluster:
        yield from asyncio.run(run(cluster, args.burst, args.count))
        yield "member restarts", str(sum(member.ready_count() - 1 for member in cluster.members))


CASE = Case(__doc__, add_options, measure)
